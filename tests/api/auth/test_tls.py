"""TLS on the API port of real nodes: handshakes, client certificates, renewal and forwarding.

`folder` holds a CA and the certificates that it signed. `write_tokens_file(folder)` writes the
tokens file that the nodes need to start. The bytes `16 03 01` begin a TLS record, so a client that
sends only those stalls in its handshake.

In `write_tokens_file(folder, boss=...)`, `boss` is the label of a token, and `tokens.bearer(label)`
is its `Authorization` header. `running_nodes` starts nodes and stops them on exit. A node's
`_listener.count` is its number of open connections, and `held_back` the number that throttling has
queued.
"""

import asyncio
import contextlib
import shutil
import socket
import ssl
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import uvloop

from coordinator.api import read_tls
from coordinator.api.server import throttle
from coordinator.api.server.throttle import HANDSHAKE_GRACE_S, HANDSHAKES_MAX
from coordinator.node import Node, StartError
from shard_coordinator import Operator, errors
from tests.api.nodes import running_nodes
from tests.api.tls import tls_cluster_settings, tls_session, wait_for_jobs_namespace
from tests.api.tokens_file import write_tokens_file
from tests.consensus.certs import copy_certificates
from tests.rig.nodes import make_certificates
from tests.waiting import PATIENCE_S, until

pytestmark = pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl command")

BOTH_LOOPS = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
Runner = Callable[[Any], None]


@pytest.fixture(scope="module")
def certificate_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a CA, its server and client certificates, and one certificate from an unknown CA."""
    folder = tmp_path_factory.mktemp("certs")
    make_certificates(folder, "localhost", "router.example", "nobody.example", "boss.example")
    make_certificates(folder / "foreign", "router.example")
    return folder


@pytest.fixture
def folder(certificate_dir: Path, tmp_path: Path) -> Path:
    return copy_certificates(certificate_dir, tmp_path)


@BOTH_LOOPS
def test_port_requires_tls_and_serves_a_renewed_certificate(folder: Path, run: Runner):
    tokens = write_tokens_file(folder, boss={"role": "operator"})

    async def get_status(node: Node, session: aiohttp.ClientSession) -> int:
        headers = tokens.bearer("boss")
        async with session.get(
            f"{node.settings.api_url}/v1/namespaces", headers=headers
        ) as response:
            return response.status

    async def scenario() -> None:
        async with (
            running_nodes(*tls_cluster_settings(folder)) as (node,),
            tls_session(folder) as session,
        ):
            await wait_for_jobs_namespace(node)
            assert await get_status(node, session) == 200
            port = node.settings.api_address[1]
            # A plaintext request gets no HTTP response.
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
            with contextlib.suppress(ConnectionResetError):
                assert b"HTTP" not in await reader.read()
            writer.close()

            # Open a TLS connection and use it once.
            open_reader, open_writer = await asyncio.open_connection(
                "localhost", port, ssl=ssl.create_default_context(cafile=folder / "ca.pem")
            )
            request_head = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n"
            open_writer.write(request_head + b"\r\n")
            await open_reader.readuntil(b"ok\n")
            before = await asyncio.to_thread(get_certificate_serial, port)
            # Renew the certificate while that connection is open.
            make_certificates(folder, "localhost")
            node.reload()
            await until(lambda: asyncio.to_thread(lambda: get_certificate_serial(port) != before))
            assert await get_status(node, session) == 200
            open_writer.write(request_head + b"Connection: close\r\n\r\n")
            assert (await open_reader.read()).startswith(b"HTTP/1.1 200"), (
                "open connections survive"
            )
            open_writer.close()

    def get_certificate_serial(port: int) -> str:
        context = ssl.create_default_context(cafile=folder / "ca.pem")
        with (
            socket.create_connection(("127.0.0.1", port), timeout=20) as plain,
            context.wrap_socket(plain, server_hostname="localhost") as tls_socket,
        ):
            assert tls_socket.version() == "TLSv1.3"
            return str((tls_socket.getpeercert() or {})["serialNumber"])

    run(scenario())


def test_slow_handshake_is_aborted(folder: Path):
    write_tokens_file(folder)

    async def scenario() -> None:
        async with running_nodes(
            *tls_cluster_settings(folder, extra_toml="[limits]\nheader_timeout_s = 0.3")
        ) as (node,):
            port = node.settings.api_address[1]
            for prefix in (b"", b"\x16\x03\x01"):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(prefix)
                async with asyncio.timeout(PATIENCE_S):
                    with contextlib.suppress(ConnectionResetError):
                        assert await reader.read() == b""
                writer.close()

    uvloop.run(scenario())


@BOTH_LOOPS
def test_stalled_handshakes_count_toward_the_connection_limit_and_yield_to_a_new_client(
    folder: Path, run: Runner
):
    write_tokens_file(folder)

    async def scenario() -> None:
        limits = "[limits]\nconnections = 8\nconnections_per_address = 8"
        async with running_nodes(*tls_cluster_settings(folder, extra_toml=limits)) as (node,):
            port = node.settings.api_address[1]

            # Twenty clients compete for eight connections. Half begin a handshake, half send
            # nothing.
            slow_clients = [socket.create_connection(("127.0.0.1", port)) for _ in range(20)]
            for slow_client in slow_clients[::2]:
                slow_client.sendall(b"\x16\x03\x01")
            await until(lambda: node._listener.count > 0)
            honest = "127.0.0.2"  # the first address is at its limit
            reader, writer = await asyncio.open_connection(
                "localhost",
                port,
                local_addr=(honest, 0),
                ssl=ssl.create_default_context(cafile=folder / "ca.pem"),
            )
            writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
            async with asyncio.timeout(PATIENCE_S):
                assert (await reader.readline()).startswith(b"HTTP/1.1 200 ")
            assert node._listener.count <= 8
            writer.close()
            for slow_client in slow_clients:
                slow_client.close()
            await until(lambda: node._listener.count == 0)

    run(scenario())


@BOTH_LOOPS
def test_clients_that_send_nothing_do_not_block_handshakes(folder: Path, run: Runner):
    write_tokens_file(folder)

    async def scenario() -> None:
        async with running_nodes(*tls_cluster_settings(folder)) as (node,):
            port = node.settings.api_address[1]

            # More clients than may handshake at once connect and send nothing.
            silent = [
                socket.create_connection(("127.0.0.1", port)) for _ in range(2 * HANDSHAKES_MAX)
            ]
            await until(lambda: node._listener.count == len(silent))
            context = ssl.create_default_context(cafile=folder / "ca.pem")
            async with asyncio.timeout(4 * HANDSHAKE_GRACE_S):  # less than `header_timeout_s`
                _, writer = await asyncio.open_connection("localhost", port, ssl=context)
            writer.close()
            for item in silent:
                item.close()
            await until(lambda: node._listener.count == 0)

    run(scenario())


@BOTH_LOOPS
def test_failed_handshakes_throttle_the_address(
    folder: Path, run: Runner, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(throttle, "STRIKES_MAX", 3)
    write_tokens_file(folder)

    async def scenario() -> None:
        # `suspects_per_s` is the rate at which connections of throttled addresses are accepted.
        limits = "[limits]\nsuspects_per_s = 20\nheader_timeout_s = 5"
        async with running_nodes(*tls_cluster_settings(folder, extra_toml=limits)) as (node,):
            port = node.settings.api_address[1]
            # Five plaintext requests fail their handshakes, which exceeds the three strikes.
            for _ in range(5):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(b"GET / HTTP/1.1\r\n\r\n")
                async with asyncio.timeout(PATIENCE_S):
                    with contextlib.suppress(ConnectionResetError):
                        assert b"HTTP" not in await reader.read()
                writer.close()
            context = ssl.create_default_context(cafile=folder / "ca.pem")
            tasks = [
                asyncio.ensure_future(asyncio.open_connection("localhost", port, ssl=context))
                for _ in range(4)
            ]
            # New connections of the address are now queued, and admitted at 20 per second.
            await until(lambda: node._listener.held_back >= 2)
            for _, writer in await asyncio.gather(*tasks):  # no queued data is lost
                writer.close()
            await until(lambda: node._listener.count == 0)

    run(scenario())


def test_listed_client_certificate_needs_no_token(folder: Path):
    tokens = write_tokens_file(folder)
    tokens.path.write_text('[certificates]\n"router.example" = { role = "router" }\n')

    async def status(url: str, certificate: str, ca_folder: Path, method: str = "GET") -> int:
        context = ssl.create_default_context(cafile=folder / "ca.pem")
        if certificate:
            context.load_cert_chain(
                ca_folder / f"{certificate}.pem", ca_folder / f"{certificate}.key"
            )
        async with (
            aiohttp.ClientSession() as session,
            session.request(method, url, ssl=context) as response,
        ):
            return response.status

    async def scenario() -> None:
        settings = tls_cluster_settings(folder, extra_toml=f'api_client_ca = "{folder}/ca.pem"')
        async with running_nodes(*settings) as (node,):
            await wait_for_jobs_namespace(node)
            url = f"{node.settings.api_url}/v1/namespaces/jobs"
            routing = f"{url}/routing"
            # Authorized: the 503 only means that the namespace's claim window is still open.
            assert await status(routing, "router.example", folder) == 503
            # A router may not view the namespace, and an unlisted certificate is no credential.
            assert await status(url, "router.example", folder) == 403
            assert await status(routing, "nobody.example", folder) == 401
            assert await status(routing, "", folder) == 401
            with pytest.raises(aiohttp.ClientError):
                await status(routing, "router.example", folder / "foreign")

    uvloop.run(scenario())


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
            tls_session(folder, "boss.example") as session,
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
            reply = await pause_balancer(follower)
            assert reply.status == 503
            assert reply.headers["X-Leader"] == leader.settings.api_url
            assert (await pause_balancer(leader)).status == 200
            assert paused_by() == "boss.example"
            # The kit follows X-Leader.
            context = ssl.create_default_context(cafile=folder / "ca.pem")
            context.load_cert_chain(folder / "boss.example.pem", folder / "boss.example.key")
            async with Operator([follower.settings.api_url], tls=context) as operator:
                await operator.resume_balance("jobs")
            assert leader.store.state.namespaces["jobs"].info.pause is None

    uvloop.run(scenario())


@pytest.mark.parametrize(("days", "left_days"), [(30, 30.0), (3, 3.0)])
async def test_certificate_lifetime_is_a_metric_and_a_near_expiry_is_logged(
    folder: Path, caplog: pytest.LogCaptureFixture, days: int, left_days: float
):
    make_certificates(folder, "localhost", days=days)
    tokens = write_tokens_file(folder, eye={"role": "metrics"})
    async with (
        running_nodes(*tls_cluster_settings(folder)) as (node,),
        tls_session(folder) as session,
    ):
        url = f"{node.settings.api_url}/metrics"
        async with session.get(url, headers=tokens.bearer("eye")) as response:
            text = await response.text()
        name = "shard_coordinator_api_certificate_left_seconds "
        (left,) = [line.removeprefix(name) for line in text.splitlines() if line.startswith(name)]
        assert float(left) / 86_400 == pytest.approx(left_days, abs=0.1)
        node.reload()
        if days == 3:
            await until(lambda: "api_certificate_ends" in caplog.text)
        else:
            await asyncio.sleep(0.1)
            assert "api_certificate_ends" not in caplog.text


def test_expired_certificate_is_reported(folder: Path):
    make_certificates(folder, "localhost", days=0)
    (settings,) = tls_cluster_settings(folder)
    ends_at_s = read_tls(settings).ends_at_s
    assert ends_at_s is not None
    assert ends_at_s <= time.time()


@pytest.mark.parametrize(
    ("corrupt", "expected"),
    [
        (lambda folder: (folder / "localhost.key").chmod(0o640), "mode 0640"),
        (lambda folder: (folder / "localhost.pem").write_text(""), "localhost.pem with"),
        (lambda folder: (folder / "ca.pem").write_text(""), "it must contain a CA"),
        (lambda folder: (folder / "localhost.key").unlink(), "cannot be read: No such file"),
    ],
)
async def test_errors_name_the_invalid_file(
    folder: Path, corrupt: Callable[[Path], object], expected: str
):
    write_tokens_file(folder)
    corrupt(folder)
    with pytest.raises(StartError, match=expected):
        Node(*tls_cluster_settings(folder))


async def test_kit_reports_an_untrusted_certificate(folder: Path):
    make_certificates(folder, "localhost")
    write_tokens_file(folder, eye={"role": "viewer"})
    async with running_nodes(*tls_cluster_settings(folder)) as (node,):
        async with Operator([node.settings.api_url], timeout_s=1.0) as operator:
            with pytest.raises(errors.Unavailable, match="its certificate is not trusted: "):
                await operator.namespaces()
        raft = node.settings.node.peers["n1"]  # wrong protocol
        async with Operator([f"https://{raft}"], timeout_s=1.0) as operator:
            with pytest.raises(errors.Unavailable) as failed:
                await operator.namespaces()
        # A TLS error's number must not be described as if it were an OS error number.
        assert "Operation not permitted" not in str(failed.value)
