"""Real nodes with TLS on the Raft port: serving, certificate renewal and rejection of strangers.

`nodes.create_namespace_with_retries(name)` creates a namespace of that name, retries until it
commits, and returns the seconds that this took.
"""

import asyncio
import shutil
import signal

import pytest

from tests.rig.nodes import Nodes, make_certificates
from tests.rig.processes import Processes
from tests.waiting import until

pytestmark = pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl command")


class SecuredNodes(Nodes):
    """Nodes whose Raft ports have certificates from a folder."""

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
    tmp_path,
):
    make_certificates(tmp_path / "certs", "n1", "n2", "n3")
    async with Processes(tmp_path) as processes:
        nodes = SecuredNodes(tmp_path, processes)
        try:
            await nodes.start_all()
            await nodes.create_namespace_with_retries("before")
            # A peer without TLS, here sending the start of a pickle, is disconnected unanswered.
            for address in nodes.raft_addresses.values():
                assert await response_to(address, b"\x80\x04\x95" + b"x" * 200) == b""
            make_certificates(tmp_path / "certs", "n1", "n2", "n3")  # renews them
            for name in nodes.names:
                processes.send_signal(name, signal.SIGHUP)
                log = tmp_path / f"{name}.log"
                await until(lambda log=log: "certificates_read" in log.read_text())
            # The restarted node connects using only the renewed certificates.
            await nodes.kill("n3")
            await nodes.create_namespace_with_retries("meanwhile")
            await nodes.start("n3")
            await nodes.wait_until_ready(["n3"])
            await nodes.create_namespace_with_retries("after")
        finally:
            await nodes.close_connections()


async def test_node_refuses_to_start_if_others_can_read_its_key(tmp_path):
    make_certificates(tmp_path / "certs", "n1")
    (tmp_path / "certs" / "n1.key").chmod(0o644)
    async with Processes(tmp_path) as processes:
        nodes = SecuredNodes(tmp_path, processes, size=1)
        await nodes.start("n1")
        assert (
            await processes.close_stdin_and_wait("n1", timeout_s=20.0) == 2
        )  # the exit status for bad settings
        assert "can be read by others (mode 0644): chmod 600" in (tmp_path / "n1.log").read_text()
