"""TLS on the API port of real nodes: handshakes, client certificates, renewal and forwarding.

The nodes take their certificate and tokens file from `folder`, and declare the namespace `jobs`.
`write_tokens_file(folder, boss=...)` replaces that file by one with a token labelled `boss`. A
node's `_listener.count` is its number of open connections. Tests that take `run` use both event
loops, because each has its own TLS code.

`tls_session` is an HTTP client that trusts the folder's CA, and can present one of its
certificates. `node.reload()` reads the certificate and the tokens again.
"""

import asyncio
import itertools
import logging
import shutil
import socket
import ssl
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import uvloop

from coordinator.api.auth.tls import read_tls
from coordinator.api.server import listener, throttle
from coordinator.api.server.throttle import HANDSHAKES_MAX
from coordinator.node import Node, StartError
from shard_coordinator import Operator, TlsFiles, errors
from shard_coordinator.network.transport import AiohttpTransport, TransportFailed
from tests.api.nodes import running_nodes
from tests.api.raw_http import send_and_read_until_closed
from tests.api.scraping import Metrics
from tests.api.tls import tls_cluster_settings, tls_session, wait_for_jobs_namespace
from tests.api.tokens_file import write_tokens_file
from tests.clock import idle_time
from tests.consensus.certs import copy_certificates
from tests.rig.nodes import make_certificates
from tests.waiting import PATIENCE_S, until

pytestmark = pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl command")

BOTH_LOOPS = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
Runner = Callable[[Any], None]
START_OF_TLS_RECORD = b"\x16\x03\x01"
"""A client that sends only this stalls in its handshake."""
LIVEZ_REQUEST = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"


@pytest.fixture(scope="module")
def certificate_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a CA, its server and client certificates, and one certificate from an unknown CA."""
    folder = tmp_path_factory.mktemp("certs")
    make_certificates(folder, "localhost", "router.example", "nobody.example", "boss.example")
    make_certificates(folder / "foreign", "router.example")
    return folder


@pytest.fixture
def folder(certificate_dir: Path, tmp_path: Path) -> Path:
    """A copy of the certificates, with a tokens file that has no entries."""
    folder = copy_certificates(certificate_dir, tmp_path)
    write_tokens_file(folder)
    return folder


def client_context(folder: Path, certificate: str = "") -> ssl.SSLContext:
    """Trust the folder's CA, and present the named certificate of that folder, if any."""
    context = ssl.create_default_context(cafile=folder / "ca.pem")
    if certificate:
        context.load_cert_chain(folder / f"{certificate}.pem", folder / f"{certificate}.key")
    return context


def get_certificate_serial(folder: Path, port: int) -> str:
    with (
        socket.create_connection(("127.0.0.1", port), timeout=PATIENCE_S) as plain,
        client_context(folder).wrap_socket(plain, server_hostname="localhost") as tls_socket,
    ):
        assert tls_socket.version() == "TLSv1.3"
        return str(tls_socket.getpeercert()["serialNumber"])


@pytest.mark.heavy
@BOTH_LOOPS
def test_port_requires_tls_and_serves_a_renewed_certificate(folder: Path, run: Runner):
    tokens = write_tokens_file(folder, boss={"role": "operator"})

    async def get_status_on_a_new_connection(node: Node) -> int:
        url = f"{node.settings.api_url}/v1/namespaces"
        async with (
            tls_session(folder) as session,
            session.get(url, headers=tokens.bearer("boss")) as response,
        ):
            return response.status

    async def scenario() -> None:
        async with running_nodes(*tls_cluster_settings(folder)) as (node,):
            await wait_for_jobs_namespace(node)
            assert await get_status_on_a_new_connection(node) == 200
            assert b"HTTP" not in await send_and_read_until_closed(node, LIVEZ_REQUEST)  # no TLS

            # Open a TLS connection and use it once.
            _, port = node.settings.api_address
            reader, writer = await asyncio.open_connection(
                "localhost", port, ssl=client_context(folder)
            )
            writer.write(LIVEZ_REQUEST)
            await reader.readuntil(b"ok\n")

            # Renew the certificate. New connections get it, and the open one survives.
            old_serial = await asyncio.to_thread(get_certificate_serial, folder, port)
            make_certificates(folder, "localhost")
            node.reload()

            async def is_renewed() -> bool:
                return await asyncio.to_thread(get_certificate_serial, folder, port) != old_serial

            await until(is_renewed)
            assert await get_status_on_a_new_connection(node) == 200
            writer.write(LIVEZ_REQUEST)
            assert (await reader.readuntil(b"ok\n")).startswith(b"HTTP/1.1 200")
            writer.close()

    run(scenario())


def test_slow_handshake_is_aborted(folder: Path):
    settings = tls_cluster_settings(folder, extra_toml="[limits]\nheader_timeout_s = 0.1")

    async def scenario() -> None:
        async with running_nodes(*settings) as (node,):
            for data in (b"", START_OF_TLS_RECORD):
                assert await send_and_read_until_closed(node, data) == b""

    uvloop.run(scenario())


@BOTH_LOOPS
def test_stalled_handshakes_count_toward_the_connection_limit_and_yield_to_a_new_client(
    folder: Path, run: Runner
):
    async def scenario() -> None:
        limits = "[limits]\nconnections = 8\nconnections_per_address = 8"
        async with running_nodes(*tls_cluster_settings(folder, extra_toml=limits)) as (node,):
            _, port = node.settings.api_address

            # Twenty clients compete for eight connections. Half begin a handshake, half send
            # nothing.
            slow_clients = [socket.create_connection(("127.0.0.1", port)) for _ in range(20)]
            for slow_client in slow_clients[::2]:
                slow_client.sendall(START_OF_TLS_RECORD)
            await until(lambda: node._listener.count > 0)
            other_address = "127.0.0.2"  # the first address is at its limit
            reader, writer = await asyncio.open_connection(
                "localhost",
                port,
                local_addr=(other_address, 0),
                ssl=client_context(folder),
            )
            writer.write(LIVEZ_REQUEST)
            async with asyncio.timeout(PATIENCE_S):
                assert (await reader.readline()).startswith(b"HTTP/1.1 200 ")
            assert node._listener.count <= 8
            writer.close()
            for slow_client in slow_clients:
                slow_client.close()
            await until(lambda: node._listener.count == 0)

    run(scenario())


@BOTH_LOOPS
def test_clients_that_send_nothing_do_not_block_handshakes(
    folder: Path, run: Runner, monkeypatch: pytest.MonkeyPatch
):
    # A handshake is aborted after this time if others wait. At first, let them all pile up.
    monkeypatch.setattr(throttle, "HANDSHAKE_GRACE_S", 60.0)
    # The header timeout outlasts the test, so it cannot be what makes room.
    settings = tls_cluster_settings(folder, extra_toml="[limits]\nheader_timeout_s = 60")

    async def scenario() -> None:
        async with running_nodes(*settings) as (node,):
            _, port = node.settings.api_address

            # Silent clients take every handshake slot, and nearly as many wait for one.
            silent_count = 2 * HANDSHAKES_MAX - 1
            silent = [socket.create_connection(("127.0.0.1", port)) for _ in range(silent_count)]
            await until(lambda: node._listener.count == silent_count)
            # Once the running handshakes are overdue, a real client gets its turn.
            monkeypatch.setattr(throttle, "HANDSHAKE_GRACE_S", 0.05)
            async with asyncio.timeout(PATIENCE_S):
                _, writer = await asyncio.open_connection(
                    "localhost", port, ssl=client_context(folder)
                )
            writer.close()
            for silent_client in silent:
                silent_client.close()
            await until(lambda: node._listener.count == 0)

    run(scenario())


@BOTH_LOOPS
def test_failed_handshakes_throttle_the_address(
    folder: Path, run: Runner, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(throttle, "STRIKES_MAX", 3)

    async def scenario() -> None:
        # `suspects_per_s` is the rate at which connections of throttled addresses are accepted.
        limits = "[limits]\nsuspects_per_s = 20\nheader_timeout_s = 5"
        async with running_nodes(*tls_cluster_settings(folder, extra_toml=limits)) as (node,):
            _, port = node.settings.api_address
            # Five plaintext requests fail their handshakes, which exceeds the three strikes.
            for _ in range(5):
                assert b"HTTP" not in await send_and_read_until_closed(node, LIVEZ_REQUEST)
            context = client_context(folder)
            # New connections of the address are now queued (`held_back`), and admitted at 20 per
            # second. The queue's clock stands still until that has been seen.
            with monkeypatch.context() as patch:
                patch.setattr(listener, "_now", itertools.repeat(listener._now()).__next__)
                tasks = [
                    asyncio.ensure_future(asyncio.open_connection("localhost", port, ssl=context))
                    for _ in range(4)
                ]
                await until(lambda: node._listener.held_back >= 3)
            for _, writer in await asyncio.gather(*tasks):  # no queued data is lost
                writer.close()
            await until(lambda: node._listener.count == 0)

    run(scenario())


def test_listed_client_certificate_needs_no_token(folder: Path):
    tokens = write_tokens_file(folder)
    tokens.path.write_text('[certificates]\n"router.example" = { role = "router" }\n')

    async def get_status(url: str, certificate: str) -> int:
        async with tls_session(folder, certificate) as session, session.get(url) as response:
            return response.status

    async def scenario() -> None:
        settings = tls_cluster_settings(folder, extra_toml=f'api_client_ca = "{folder}/ca.pem"')
        async with running_nodes(*settings) as (node,):
            await wait_for_jobs_namespace(node)
            url = f"{node.settings.api_url}/v1/namespaces/jobs"
            routing = f"{url}/routing"
            # Authorized: the 503 only means that the namespace's claim window is still open.
            assert await get_status(routing, certificate="router.example") == 503
            # A router may not view the namespace, and an unlisted certificate is no credential.
            assert await get_status(url, certificate="router.example") == 403
            assert await get_status(routing, certificate="nobody.example") == 401
            assert await get_status(routing, certificate="") == 401
            # A listed name that another CA signed fails the handshake.
            with pytest.raises(aiohttp.ClientError):
                await get_status(routing, certificate="foreign/router.example")

    uvloop.run(scenario())


@pytest.mark.heavy
def test_tokens_are_forwarded_but_certificates_are_not(folder: Path):
    tokens = write_tokens_file(folder, boss={"role": "operator"})
    tokens.path.write_text(
        tokens.path.read_text() + '[certificates]\n"boss.example" = { role = "operator" }\n'
    )

    async def scenario() -> None:
        settings = tls_cluster_settings(
            folder, count=3, extra_toml=f'api_client_ca = "{folder}/ca.pem"'
        )
        async with (
            running_nodes(*settings) as nodes,
            tls_session(folder, certificate="boss.example") as session,
        ):
            await wait_for_jobs_namespace(*nodes)
            (leader,) = [node for node in nodes if node.leader.is_leading]
            follower = next(node for node in nodes if node is not leader)
            path = "/v1/namespaces/jobs/balance/pause"

            async def pause_balancer(node: Node, **headers: str) -> aiohttp.ClientResponse:
                async with session.post(
                    node.settings.api_url + path, json={}, headers=headers
                ) as response:
                    await response.read()
                    return response

            def paused_by() -> str:
                return leader.store.state.namespaces["jobs"].info.pause.by  # type: ignore[union-attr]

            assert (await pause_balancer(follower, **tokens.bearer("boss"))).status == 200
            assert paused_by() == "boss"
            # With only a certificate, the follower refers the client to the leader.
            referral = await pause_balancer(follower)
            assert referral.status == 503
            assert referral.headers["X-Leader"] == leader.settings.api_url
            assert (await pause_balancer(leader)).status == 200
            assert paused_by() == "boss.example"
            # The kit follows X-Leader.
            context = client_context(folder, certificate="boss.example")
            async with Operator([follower.settings.api_url], tls=context) as operator:
                await operator.resume_balance("jobs")
            assert leader.store.state.namespaces["jobs"].info.pause is None

    uvloop.run(scenario())


@pytest.mark.heavy
@pytest.mark.parametrize("reaches_leader", [True, False])
async def test_a_read_with_a_certificate_has_the_leaders_data_or_a_warning(folder, reaches_leader):
    class Firewall(AiohttpTransport):
        async def request(self, method, url, **options):
            if not (reaches_leader or url.startswith(follower)):
                raise TransportFailed("no route", was_sent=False)
            return await super().request(method, url, **options)

    (folder / "tokens.toml").write_text('[certificates]\n"boss.example" = { role = "operator" }\n')
    settings = tls_cluster_settings(folder, 3, f'api_client_ca = "{folder}/ca.pem"')
    tls, warnings = client_context(folder, "boss.example"), []
    async with running_nodes(*settings) as nodes:
        await wait_for_jobs_namespace(*nodes)
        follower = next(node for node in nodes if not node.leader.is_leading).settings.api_url
        async with Operator(follower, tls=tls) as operator:
            await operator.create_namespace("one", kind="fixed", shard_count=1)
        await until(lambda: all("one" in node.store.state.namespaces for node in nodes))
        async with Operator(follower, tls=tls, transport=Firewall(tls)) as operator:
            operator.connection.on_partial_read = warnings.extend
            with idle_time():
                shard = await operator.shard("one", 0)
    assert bool(shard.why_here) == reaches_leader
    assert len(warnings) == (not reaches_leader)


def make_intermediate_ca(folder: Path, root: Path) -> None:
    """Write `ca.pem` and `ca.key` into `folder`. The root CA is created at its first use."""
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -out ca.pem"
    options = "-keyout ca.key -addext keyUsage=critical,keyCertSign"
    signed = ["-CA", root / "ca.pem", "-CAkey", root / "ca.key"]
    for path, issuer in ((root, []), (folder, signed)):
        if not path.exists():
            path.mkdir()
            command = [*request.split(), *options.split(), "-subj", f"/CN={path.name}", *issuer]
            subprocess.run(command, cwd=path, check=True, capture_output=True)


async def test_an_intermediate_ca_is_trusted_without_its_root_or_its_siblings(tmp_path):
    ours, sibling = tmp_path / "ours", tmp_path / "sibling"
    for one in (ours, sibling):
        make_intermediate_ca(one, tmp_path / "root")
        make_certificates(one, "localhost", "boss.example")
        with (one / "boss.example.pem").open("a") as chain:
            chain.write((one / "ca.pem").read_text())
    tokens = write_tokens_file(ours, boss={"role": "operator"})
    with tokens.path.open("a") as file:
        file.write('[certificates]\n"boss.example" = { role = "operator" }\n')

    async def get_status(node, issuer, **headers):
        pair = (issuer / "boss.example.pem", issuer / "boss.example.key")
        transport = AiohttpTransport(TlsFiles(ours / "ca.pem", *pair))
        url = f"{node.settings.api_url}/v1/namespaces/jobs/balance"
        try:
            sent = transport.request("GET", url, headers=headers, body=None, timeout_s=PATIENCE_S)
            return (await sent).status
        except TransportFailed:
            return None
        finally:
            await transport.close()

    settings = tls_cluster_settings(ours, 3, f'api_client_ca = "{ours}/ca.pem"')
    async with running_nodes(*settings) as nodes:
        await wait_for_jobs_namespace(*nodes)
        follower, _, leader = sorted(nodes, key=lambda node: node.leader.is_leading)
        assert await get_status(leader, ours) == 200
        assert await get_status(leader, sibling) is None
        # The follower verifies the leader against `api_ca`.
        assert await get_status(follower, ours, **tokens.bearer("boss")) == 200


@pytest.mark.parametrize(("days", "is_near_expiry"), [(30, False), (3, True)])
async def test_certificate_lifetime_is_a_metric_and_a_near_expiry_is_logged(
    folder: Path, caplog: pytest.LogCaptureFixture, *, days: int, is_near_expiry: bool
):
    make_certificates(folder, "localhost", days=days)
    tokens = write_tokens_file(folder, prometheus={"role": "metrics"})
    async with (
        running_nodes(*tls_cluster_settings(folder)) as (node,),
        tls_session(folder) as session,
    ):
        url = f"{node.settings.api_url}/metrics"
        async with session.get(url, headers=tokens.bearer("prometheus")) as response:
            metrics = Metrics(await response.text())
        left_days = metrics.value("api_certificate_left_seconds") / 86_400
        assert left_days == pytest.approx(days, abs=0.1)
        # A reload checks the expiry first, and then logs that it has read the tokens.
        caplog.set_level(logging.INFO)
        node.reload()
        await until(lambda: "tokens_read" in caplog.text)
        assert ("api_certificate_ends" in caplog.text) == is_near_expiry


def test_an_expired_certificate_is_read_with_its_end_time(folder: Path):
    make_certificates(folder, "localhost", days=0)
    (settings,) = tls_cluster_settings(folder)
    ends_at_s = read_tls(settings).ends_at_s
    assert ends_at_s is not None
    assert ends_at_s <= time.time()


@pytest.mark.parametrize(
    ("file_name", "corrupt", "explanation"),
    [
        ("localhost.key", lambda path: path.chmod(0o640), "mode 0640"),
        ("localhost.pem", lambda path: path.write_text(""), "localhost.pem with"),  # and its key
        ("ca.pem", lambda path: path.write_text(""), "it must contain a CA"),
        ("localhost.key", Path.unlink, "cannot be read: No such file"),
    ],
)
async def test_errors_name_the_invalid_file(
    folder: Path, file_name: str, corrupt: Callable[[Path], object], explanation: str
):
    corrupt(folder / file_name)
    with pytest.raises(StartError, match=explanation) as failed:
        Node(*tls_cluster_settings(folder))
    assert file_name in str(failed.value)


async def test_kit_reports_an_untrusted_certificate(folder: Path):
    async with (
        running_nodes(*tls_cluster_settings(folder)) as (node,),
        Operator([node.settings.api_url], timeout_s=1.0) as operator,  # without the folder's CA
    ):
        with (
            idle_time(),
            pytest.raises(errors.Unavailable, match=r"is not trusted: .*SHARDCTL_CA_FILE"),
        ):
            await operator.namespaces()


async def test_kit_does_not_describe_a_tls_error_as_an_os_error(folder: Path):
    async with running_nodes(*tls_cluster_settings(folder)) as (node,):
        raft = node.settings.node.peers["n1"]  # this port does not speak TLS
        async with Operator([f"https://{raft}"], timeout_s=1.0) as operator:
            with idle_time(), pytest.raises(errors.Unavailable) as failed:
                await operator.namespaces()
        # The TLS error has the number 1, which as an OS error would have this text.
        assert "Operation not permitted" not in str(failed.value)
