"""No secret is in the `repr` of an error, or of a variable in its frames, which trackers upload."""

import asyncio
import contextlib
import secrets
import sys
import traceback

import pytest
from aiohttp.test_utils import make_mocked_request

from coordinator.api.http.forward import Forwarder
from coordinator.api.http.problems import ApiError
from shard_coordinator import Operator, TlsFiles, errors
from shard_coordinator._support.secret_values import HiddenFrames
from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.command.runner import run_command
from shard_coordinator.network import calls, tls_files
from shard_coordinator.network.connection import Connection
from shard_coordinator.network.token_file import TokenFile, TokenFileError
from shard_coordinator.stored.database.databases import connect
from shard_coordinator.stored.database.urls import find_database
from tests.client.stored.database.sql_counters import shard_at
from tests.waiting import PATIENCE_S

SECRET = secrets.token_hex()
RESPONSES = {
    "hangs up": b"",
    "rejects": b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n",
    "is not HTTP": b"SSH-2.0\r\n\r\n",
    "is silent": None,
}


def places_of(secret, error):
    """Name the errors and variables that show the secret, except those of this file."""
    places, pending, seen = [], [error], set()
    while pending:
        if (one := pending.pop()) is None or id(one) in seen:
            continue
        seen.add(id(one))
        pending += one.__cause__, one.__context__
        shown = {type(one).__name__: f"{one} {one!r}"}
        for frame, _ in traceback.walk_tb(one.__traceback__):
            if frame.f_code.co_filename != __file__:
                function = frame.f_code.co_qualname
                shown |= {f"{function}: {name}": repr(v) for name, v in frame.f_locals.items()}
        places += [place for place, text in shown.items() if secret in text]
    return places


@contextlib.asynccontextmanager
async def failing_server(how):
    """Yield the address of a server, and the requests that it has got."""
    heads, writers = [], []

    async def serve(reader, writer):
        writers.append(writer)
        with contextlib.suppress(OSError, EOFError):
            heads.append(await reader.readuntil(b"\r\n\r\n"))
        if RESPONSES[how] is not None:
            writer.write(RESPONSES[how])
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", heads
        for writer in writers:
            writer.close()


@pytest.fixture
def token_file(tmp_path):
    path = tmp_path / "token"
    path.write_text(SECRET)
    path.chmod(0o600)
    return path


async def failure_of(connection, timeout_s=PATIENCE_S):
    async with connection:
        with pytest.raises(errors.ShardCoordinatorError) as raised:
            await connection.once(calls.holds(), timeout_s=timeout_s)
    return raised.value


@pytest.mark.parametrize("how", ["hangs up", "rejects", "is not HTTP"])
@pytest.mark.parametrize("source", ["argument", "file", "environment"])
async def test_a_failed_request_does_not_show_the_token(how, source, token_file, monkeypatch):
    async with failing_server(how) as (address, heads):
        monkeypatch.setenv("SHARDCTL_ENDPOINTS", address)
        monkeypatch.setenv("SHARDCTL_TOKEN", SECRET)
        access = {"argument": {"token": SECRET}, "file": {"token_file": token_file}}
        error = await failure_of(Connection(**access.get(source, {})))
    assert places_of(SECRET, error) == []
    assert f"Authorization: Bearer {SECRET}\r\n".encode() in heads[0]


async def test_a_timeout_or_cancellation_does_not_show_the_token():
    async with failing_server("is silent") as (address, _):
        assert places_of(SECRET, await failure_of(Connection(address, SECRET), 0.2)) == []
        async with Operator(address, token=SECRET) as operator:
            with pytest.raises(TimeoutError) as raised:
                async with asyncio.timeout(0.2):
                    await operator.holds()
    assert places_of(SECRET, raised.value) == []


async def test_a_failed_write_does_not_show_the_encoded_request(monkeypatch):
    def refuse(_socket, *_):
        raise BrokenPipeError

    async with failing_server("is silent") as (address, _):
        with monkeypatch.context() as patch:
            patch.setattr("asyncio.selector_events._SelectorSocketTransport.write", refuse)
            error = await failure_of(Connection(address, SECRET))
    assert places_of(SECRET, error) == []


def test_an_error_that_the_program_is_handling_keeps_its_traceback():
    try:
        int("own")
    except ValueError as own:
        with contextlib.suppress(ValueError), HiddenFrames():
            int("a library's")
        has_traceback = own.__traceback__ is not None
    assert has_traceback


def test_invalid_settings_do_not_show_the_token(token_file, monkeypatch):
    monkeypatch.setenv("SHARDCTL_TOKEN", SECRET)
    monkeypatch.setenv("SHARDCTL_CA_FILE", "missing")
    with pytest.raises(ValueError, match="missing") as raised:
        Connection()
    assert places_of(SECRET, raised.value) == []
    token_file.write_text(f"{SECRET}\n{SECRET}")
    with pytest.raises(TokenFileError) as raised:
        TokenFile(token_file)
    assert places_of(SECRET, raised.value) == []


async def test_a_key_in_the_certificates_file_is_not_shown(
    certificates, tmp_path, refusing_address
):
    key, both = (certificates / "ours/client.key").read_text(), tmp_path / "both.pem"
    both.write_text((certificates / "ours/client.pem").read_text() + key)
    files, line = TlsFiles(both, both), key.splitlines()[1]
    assert places_of(line, await failure_of(Connection(refusing_address, tls=files))) == []
    both.write_text(key[:-20])
    with pytest.raises(ValueError, match="incomplete") as raised:
        tls_files._load_changed(files._paths)
    assert places_of(line, raised.value) == []


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://app:{secret}@{address}/app",
        "postgresql://{address}/app?password={secret}&sslpassword={secret}",
        "mariadb://app:{secret}@{address}/app",
    ],
)
def test_a_failed_login_does_not_show_the_password(url, refusing_address):
    database = find_database(url.format(secret=SECRET, address=refusing_address))
    with pytest.raises(Exception, match="refused") as raised:
        connect(database, timeout_s=PATIENCE_S)
    assert places_of(SECRET, raised.value) == []
    assert SECRET not in repr(database.options)


async def test_a_command_that_cannot_start_does_not_show_the_environment(monkeypatch):
    monkeypatch.setenv("SHARDCTL_TOKEN", SECRET)
    with pytest.raises(FileNotFoundError) as raised:
        await run_command(shard_at(1), [sys.executable], cwd="/missing")
    assert places_of(SECRET, raised.value) == []


def test_the_middlewares_settings_do_not_show_the_token():
    middleware = ShardMiddleware(print, namespace="n", key="/{key}", token=SECRET)
    assert SECRET not in repr(vars(middleware))
    assert middleware._settings.executor_options["token"] == SECRET


async def test_a_failed_forwarding_does_not_show_the_callers_token(refusing_address):
    forwarder, url = Forwarder("n1"), f"http://{refusing_address}"
    request = make_mocked_request("GET", "/", {"Authorization": f"Bearer {SECRET}"})
    with pytest.raises(ApiError) as raised:
        await forwarder.forward(request, url, b"", request_id="r", wait_s=0.0, prepare=print)
    await forwarder.close()
    assert places_of(SECRET, raised.value) == []


@pytest.mark.long
async def test_sentry_gets_no_token_and_no_handled_error(
    run_program, servers, refusing_address, token_file
):
    urls = [f"https://{refusing_address}", servers.urls["stranger"]]
    async with contextlib.AsyncExitStack() as stack:
        for how in RESPONSES:
            address, _ = await stack.enter_async_context(failing_server(how))
            urls.append(f"http://{address}")
        events = await run_program("sentry", "none:never", *urls, TOKEN_FILE=str(token_file))
    assert ["'vars'" in event for event in events["reported"]] == [True] * len(urls)
    assert SECRET not in str(events)
    assert events["others"] == []
