"""Real nodes with TLS on the Raft port: serving, certificate renewal and plaintext peers."""

import asyncio
import shutil
import signal

import pytest

from tests.rig.nodes import make_certificates
from tests.rig.processes import Processes
from tests.system.cluster import NodeProcesses

pytestmark = pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl command")


class NodesWithRaftTls(NodeProcesses):
    """Nodes whose Raft ports have the certificates in the folder `certs`, beside their settings."""

    def write_config(self, name):
        path = super().write_config(name)
        certs = path.parent / "certs"
        with path.open("a") as file:
            file.write(
                f'[security]\npeer_ca = "{certs}/ca.pem"\n'
                f'peer_certificate = "{certs}/{name}.pem"\npeer_key = "{certs}/{name}.key"\n'
            )
        return path


async def response_to(address, data):
    """Send bytes to a port and return its whole response."""
    host, port = address.split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(data)
    try:
        async with asyncio.timeout(5.0):
            return await reader.read(-1)
    except ConnectionResetError:
        return b""
    finally:
        writer.close()


async def test_tls_cluster_serves_ignores_plaintext_peers_and_renews_certificates(
    tmp_path, processes: Processes
):
    make_certificates(tmp_path / "certs", "n1", "n2", "n3")
    async with NodesWithRaftTls(tmp_path, processes) as nodes:
        await nodes.create_namespace_with_retries("before-renewal")
        # A peer without TLS is disconnected without a response.
        plaintext = b"\x80\x04\x95" + b"x" * 200  # the start of a Python pickle
        for address in nodes.raft_addresses.values():
            assert await response_to(address, plaintext) == b""

        make_certificates(tmp_path / "certs", "n1", "n2", "n3")  # renews them
        for name in nodes.names:
            nodes.send_signal(name, signal.SIGHUP)
            await nodes.wait_for_log(name, "certificates_read")
        # The restarted node connects using only the renewed certificates.
        await nodes.kill("n3")
        await nodes.create_namespace_with_retries("while-n3-is-down")
        await nodes.start("n3")
        await nodes.wait_until_ready(["n3"])
        await nodes.create_namespace_with_retries("after-renewal")


async def test_node_refuses_to_start_if_others_can_read_its_key(tmp_path, processes: Processes):
    make_certificates(tmp_path / "certs", "n1")
    (tmp_path / "certs" / "n1.key").chmod(0o644)
    nodes = NodesWithRaftTls(tmp_path, processes, size=1)
    await nodes.start("n1")
    exit_status = await processes.close_stdin_and_wait("n1", timeout_s=20.0)
    assert exit_status == 2  # invalid settings
    assert "can be read by others (mode 0644): chmod 600" in nodes.read_log("n1")
