"""Clients reload their CA file and certificate.

`old` and `new` are folders, each with a CA and its certificates. `Server` responds with the name in
the client's certificate. `put` writes a file that looks as if its writer had finished long ago.
"""

import asyncio
import contextlib
import itertools
import os
import re
import shutil
import ssl
from pathlib import Path

import pytest
import uvloop
from aiohttp import web

from shard_coordinator import Executor, Operator, Router, TlsFiles, blocking, errors
from shard_coordinator.cli.invocation import Settings
from shard_coordinator.cli.session import credentials
from shard_coordinator.network import tls_files
from shard_coordinator.network.tls_files import TlsReloader
from shard_coordinator.network.transport import AiohttpTransport, TransportFailed
from tests.rig.nodes import make_certificates
from tests.waiting import PATIENCE_S, until

pytestmark = pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl command")
FILE_TIMES = itertools.count()
BOTH_LOOPS = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return make_certificates(tmp_path_factory.mktemp("old"), "localhost", "a", "b", "unlisted")


@pytest.fixture(scope="module")
def new(tmp_path_factory):
    return make_certificates(tmp_path_factory.mktemp("new"), "localhost", "foreign")


@pytest.fixture(autouse=True)
def _client_files(old, tmp_path, monkeypatch):
    monkeypatch.setattr(tls_files, "CHECK_INTERVAL_S", 0.0)
    monkeypatch.setattr(tls_files, "SETTLE_S", 1000.0)
    monkeypatch.setattr(tls_files, "RETRY_S", 1000.0)
    monkeypatch.chdir(tmp_path)
    put("ca", old / "ca.pem")
    put_pair(old / "a")


def put(name, *sources, length=None):
    Path(name).write_bytes(b"".join(source.read_bytes() for source in sources)[:length])
    seconds = next(FILE_TIMES)
    os.utime(name, (seconds, seconds))


def put_pair(stem):
    put("cert", stem.with_suffix(".pem"))
    put("key", stem.with_suffix(".key"))


class Server:
    def __init__(self, folder):
        self.context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=folder / "ca.pem")
        self.context.verify_mode = ssl.CERT_OPTIONAL
        self.statuses = {"unlisted": 401}
        self.present(folder)

    def present(self, folder):
        self.context.load_cert_chain(folder / "localhost.pem", folder / "localhost.key")

    async def handle(self, request):
        if request.path == "/livez":
            return web.Response()
        certificate = request.get_extra_info("peercert")
        name = certificate["subjectAltName"][0][1] if certificate else "nobody"
        status = self.statuses.get(name, 200)
        return web.Response(text=name, status=status, headers={"X-Cluster-Id": "c"})

    async def ask(self, *, reconnect=False):
        """Return the response's text, or the error's."""
        if reconnect:
            await self.client.close()
        try:
            response = await self.client.request(
                "GET", self.url, headers={}, body=None, timeout_s=PATIENCE_S
            )
        except TransportFailed as failure:
            return str(failure)
        return response.body.decode()


@contextlib.asynccontextmanager
async def serving(folder, tls=None):
    server = Server(folder)
    runner = web.ServerRunner(web.Server(server.handle))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=server.context).start()
    server.url, server.client = f"https://localhost:{runner.addresses[0][1]}", AiohttpTransport(tls)
    try:
        yield server
    finally:
        await server.client.close()
        await runner.cleanup()


@pytest.mark.heavy
@BOTH_LOOPS
@pytest.mark.parametrize("is_system_file", [False, True])
def test_an_added_ca_is_trusted_and_a_removed_one_is_not(
    old, new, run, is_system_file, monkeypatch
):
    monkeypatch.setenv(
        "SSL_CERT_FILE", str(Path("ca").absolute() if is_system_file else new / "ca.pem")
    )

    async def scenario():
        async with serving(old, None if is_system_file else TlsFiles("ca")) as server:
            for before, after in [(old, new), (new, old)]:
                server.present(after)
                assert "not trusted" in await server.ask(reconnect=True)
                put("ca", before / "ca.pem", after / "ca.pem")
                assert await server.ask() == "nobody"
                put("ca", after / "ca.pem")
                server.present(before)
                assert "not trusted" in await server.ask(reconnect=True)
            server.present(old)
            server.url = server.url.replace("localhost", "127.0.0.1")
            assert "cert renew --name" in await server.ask()

    run(scenario())


@pytest.mark.parametrize("source", ["environment", "argument", "shardctl"])
async def test_every_client_follows_its_file(old, new, source, monkeypatch):
    def use_blocking_operator():
        with blocking_operator:
            blocking_operator.namespaces()

    async with serving(new) as server:
        server.statuses["nobody"] = 403  # shows that a client has connected
        monkeypatch.setenv("SHARDCTL_ENDPOINTS", server.url)
        monkeypatch.setenv("SHARDCTL_CA_FILE", "ca")
        flags = credentials(Settings((), ca_file="ca"))
        access = {
            "environment": {},
            "argument": {"endpoints": server.url, "tls": TlsFiles(Path("ca"))},
            "shardctl": {"endpoints": server.url, **flags},
        }[source]
        executor = Executor(namespace="n", on_start=print, on_stop=print, **access)
        router, operator = Router(namespace="n", **access), Operator(**access)
        blocking_operator = blocking.Operator(**access)
        put("ca", new / "ca.pem")
        monkeypatch.chdir(old)
        with pytest.raises(errors.Forbidden):
            async with executor:
                pass
        async with router, operator:
            for call in (
                router.lookup("k"),
                operator.namespaces(),
                asyncio.to_thread(use_blocking_operator),
            ):
                with pytest.raises(errors.Forbidden):
                    await call


def test_a_bundle_that_is_cut_inside_a_certificate_or_missing_changes_nothing(old, new):
    reloader = TlsReloader(TlsFiles("ca"))
    before = reloader.current()
    first, second = (len((folder / "ca.pem").read_bytes()) for folder in (new, old))
    for length in (0, 3, 100, first - 3, first + 3, first + 100, first + second - 3):
        put("ca", new / "ca.pem", old / "ca.pem", length=length)
        assert reloader.current() is before, length
    Path("ca").unlink()
    assert reloader.current() is before


async def test_a_bundle_that_is_cut_between_certificates_does_no_harm(old, new):
    async with serving(old, TlsFiles("ca")) as server:
        shutil.copyfile(new / "ca.pem", "ca")
        assert await server.ask() == "nobody"  # the file is too recent to be read
        put("ca", new / "ca.pem")
        assert await server.ask() == "nobody"  # the open connection stays
        put("ca", new / "ca.pem", old / "ca.pem")
        os.utime("ca")
        await server.ask(reconnect=True)  # after this failure, even a recent file is read
        assert await server.ask() == "nobody"


def test_a_replaced_link_is_followed(old, new):
    Path("data").symlink_to(old)
    reloader = TlsReloader(TlsFiles("data/ca.pem"))
    Path("data").unlink()
    Path("data").symlink_to(new)
    reloader.reload()
    assert reloader.current().context.get_ca_certs(binary_form=True) == [
        ssl.PEM_cert_to_DER_cert((new / "ca.pem").read_text())
    ]


async def test_a_pipe_is_read_once(old):
    reader, writer = os.pipe()
    os.write(writer, (old / "ca.pem").read_bytes())
    os.close(writer)
    async with serving(old, TlsFiles(f"/dev/fd/{reader}")) as server:
        os.close(reader)
        assert await server.ask() == "nobody"


@BOTH_LOOPS
def test_a_renewed_certificate_replaces_connections_once_both_files_are_there(old, run, caplog):
    async def scenario():
        async with serving(old, TlsFiles("ca", "cert", "key")) as server:
            put("cert", old / "b.pem")
            assert [await server.ask(), await server.ask()] == ["a", "a"]
            assert caplog.text.count("tls_files_kept") == 1
            put("key", old / "b.key")
            assert await server.ask() == "b"
            put("key", old / "a.key")
            assert await server.ask(reconnect=True) == "b"
            put("cert", old / "a.pem")
            assert await server.ask() == "a"

    run(scenario())


@BOTH_LOOPS
def test_a_rejected_certificate_gives_way_to_the_previous_one(old, new, run):
    async def scenario():
        async with serving(old, TlsFiles("ca", "cert", "key")) as server:
            assert await server.ask() == "a"
            put_pair(new / "foreign")  # the server closes such a connection
            assert await server.ask() == "a"
            put_pair(old / "unlisted")
            assert await server.ask() == "a"
            server.statuses = {"a": 401}
            assert await server.ask() == "unlisted"

    run(scenario())


@pytest.mark.parametrize(
    "rewrite",
    [
        pytest.param(lambda text: text, id="appended"),
        pytest.param(lambda text: "\ufeff" + text.replace("\n", "\r\n"), id="Windows"),
        pytest.param(lambda text: f"# Zürich\n{text}\n{text}", id="comment and duplicates"),
        pytest.param(lambda text: re.sub(r"([\w+/]{32})(?=.)", "\\1\n", text), id="shorter lines"),
    ],
)
async def test_the_previous_certificate_stays_when_a_ca_is_added(old, new, rewrite, tmp_path):
    async with serving(old, TlsFiles("ca", "cert", "key")) as server:
        assert await server.ask() == "a"
        both = (old / "ca.pem").read_text() + (new / "ca.pem").read_text()
        (tmp_path / "bundle").write_bytes(rewrite(both).encode())
        put("ca", tmp_path / "bundle")
        put_pair(new / "foreign")
        assert await server.ask() == "a"
        server.present(new)
        assert await server.ask(reconnect=True) == "a"

        put("ca", old / "ca.pem")
        assert "not trusted" in await server.ask(reconnect=True)


async def test_the_previous_certificate_does_not_bring_back_a_removed_ca(old, new):
    async with serving(old, TlsFiles("ca", "cert", "key")) as server:
        assert await server.ask() == "a"
        put_pair(old / "unlisted")
        put("ca", new / "ca.pem")
        server.present(new)
        await server.ask()
        server.present(old)
        assert "not trusted" in await server.ask(reconnect=True)


async def test_an_expired_certificate_gets_advice_on_renewal(old, tmp_path):
    folder = make_certificates(shutil.copytree(old, tmp_path / "expired"), "localhost", days=0)
    async with serving(folder, TlsFiles("ca")) as server:

        async def is_refused():
            return "has expired (renew the node's" in await server.ask(reconnect=True)

        await until(is_refused)
