"""A cluster with TLS works where every process begins with `truststore`, as by pip-system-certs."""

import asyncio
import re
import ssl

import pytest

from tests.docs.pages import ROOT
from tests.rig.processes import Processes
from tests.system.secured import SecuredNodes, run_coordinator_command
from tests.waiting import PATIENCE_S


@pytest.fixture
def _truststore_everywhere(tmp_path, certificates, monkeypatch):
    """The server's libraries are imported too, as an agent for tracing would do."""
    (site := tmp_path / "site").mkdir()
    program = "import truststore; truststore.inject_into_ssl(); import aiohttp, uvloop"
    (site / "sitecustomize.py").write_text(program)
    monkeypatch.setenv("PYTHONPATH", str(site))
    monkeypatch.setenv("SSL_CERT_FILE", str(certificates / "public/ca.pem"))


async def rejection_of(certificate, address):
    """Present the certificate to a port, and return the error of the first read."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    tls.load_cert_chain(certificate.with_suffix(".pem"), certificate.with_suffix(".key"))
    reader, writer = await asyncio.open_connection(*address.split(":"), ssl=tls)
    try:
        await asyncio.wait_for(reader.read(1), PATIENCE_S)
    except ssl.SSLError as error:
        return error.reason
    finally:
        writer.transport.abort()


@pytest.mark.long
@pytest.mark.usefixtures("_truststore_everywhere")
async def test_nodes_run_and_trust_only_their_own_ca(tmp_path, certificates):
    created = run_coordinator_command("init", "localhost", "--out", str(tmp_path / "cluster"))
    assert created.returncode == 0, created.stderr
    async with Processes(tmp_path) as processes, SecuredNodes(tmp_path, processes) as nodes:
        for option in ("--check", "--ping"):
            result = run_coordinator_command("--config", str(nodes.write_config("n1")), option)
            assert result.returncode == 0, result.stderr
        _, (follower, _) = await nodes.leader_and_followers()
        status, _ = await nodes.request_node(follower, "PUT", "/v1/namespaces/n", {"kind": "open"})
        assert status == 201
        reason = await rejection_of(certificates / "public/localhost", nodes.raft_addresses["n1"])
        assert reason == "TLSV1_ALERT_UNKNOWN_CA"


def test_every_context_that_verifies_or_serves_comes_from_one_module():
    creators = [
        path.name
        for package in ("client", "coordinator")
        for path in (ROOT / package).rglob("*.py")
        if re.search(r"\b(SSLContext|create_default_context)\(", path.read_text())
    ]
    assert creators == ["tls_contexts.py", "healthcheck.py"]  # `--ping` verifies and sends nothing
