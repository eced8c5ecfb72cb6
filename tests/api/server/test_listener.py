"""`Listener`, which accepts, limits and closes the API's TCP connections.

The tests serve a trivial aiohttp application on loopback. A *turn* is one iteration of the event
loop, and a *slot* is the listener's record of one connection.
"""

import asyncio
import contextlib
import gc
import resource
import socket
import ssl
import time

import pytest
import uvloop
from aiohttp import web

from coordinator.api.server import acceptor
from coordinator.api.server.acceptor import ACCEPTS_PER_TURN
from coordinator.api.server.listener import Listener
from coordinator.config.settings import LimitSettings
from tests.ports import free_port
from tests.waiting import PATIENCE_S, until

CLIENT_COUNT = 8 * ACCEPTS_PER_TURN


@contextlib.asynccontextmanager
async def run_listener(limits: LimitSettings | None = None):
    """Run a listener that responds with an empty 200, and yield its port."""

    async def respond(_request):
        return web.Response()

    app = web.Application()
    app.router.add_get("/", respond)
    port = free_port()
    listener = Listener(app, limits or LimitSettings())
    await listener.start("127.0.0.1", port)
    try:
        yield port
    finally:
        await listener.stop()


def test_many_connections_are_accepted_in_few_loop_iterations():
    async def count_turns_until_all_have_a_response():
        # A pause of this process must not make the listener close the connections.
        async with run_listener(LimitSettings(header_timeout_s=60)) as port:
            clients = [socket.create_connection(("127.0.0.1", port)) for _ in range(CLIENT_COUNT)]
            waiting = set(clients)
            turns = 0
            for client in clients:
                client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
                client.setblocking(False)
            while waiting:
                turns += 1
                await asyncio.sleep(0)
                for client in list(waiting):
                    with contextlib.suppress(BlockingIOError):
                        assert client.recv(1000).startswith(b"HTTP/1.1 200 ")
                        waiting.discard(client)
            for client in clients:
                client.close()
            return turns

    # Accepting one connection per turn, as uvloop does, would take at least `CLIENT_COUNT` turns.
    assert uvloop.run(count_turns_until_all_have_a_response()) < CLIENT_COUNT / 2


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_partial_header_does_not_count_as_a_request(run):
    """Connections with half a header fill the limit, but are evicted or time out like idle ones.

    The partial header is already buffered on accept. uvloop reads it before aiohttp's task starts.
    """

    async def scenario():
        limits = LimitSettings(header_timeout_s=0.3, connections=CLIENT_COUNT)
        async with run_listener(limits) as port:
            clients = [socket.create_connection(("127.0.0.1", port)) for _ in range(CLIENT_COUNT)]
            for client in clients:
                client.sendall(b"GET / HT")
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            async with asyncio.timeout(PATIENCE_S):
                # One of the others is evicted to make room for this connection.
                assert (await reader.readline()).startswith(b"HTTP/1.1 200 ")
                for client in clients:
                    client_reader, client_writer = await asyncio.open_connection(sock=client)
                    with contextlib.suppress(ConnectionResetError):
                        assert await client_reader.read() == b"", "closed without a response"
                    client_writer.close()
            writer.close()

    run(scenario())


def test_the_port_is_free_again_once_it_has_stopped():
    async def rebind():
        async with run_listener() as port:
            pass
        with socket.socket() as other:
            other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            other.bind(("127.0.0.1", port))
        with pytest.raises(OSError, match="refused"):
            socket.create_connection(("127.0.0.1", port), timeout=1)

    uvloop.run(rebind())


def test_accepting_pauses_while_descriptors_are_exhausted(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    monkeypatch.setattr(acceptor, "PAUSE_S", 0.05)

    async def scenario():
        async with run_listener() as port:
            waiting = socket.socket()
            waiting.setblocking(False)

            # Lower the descriptor limit, so that the listener cannot accept the connection.
            soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (waiting.fileno() + 1, hard))
            try:
                with contextlib.suppress(BlockingIOError):
                    waiting.connect(("127.0.0.1", port))
                started_at = time.monotonic()
                await until(lambda: caplog.text.count("accept_failed") >= 4)
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))

            # With the limit restored, the waiting connection is accepted and served.
            reader, writer = await asyncio.open_connection(sock=waiting)
            writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            async with asyncio.timeout(PATIENCE_S):
                assert (await reader.readline()).startswith(b"HTTP/1.1 200 ")
            writer.close()
        # It logs each failed attempt, and pauses after it instead of spinning. So there is one
        # record per pause, with a margin of two.
        assert len(caplog.records) <= 2 + (time.monotonic() - started_at) / acceptor.PAUSE_S

    uvloop.run(scenario())


def test_an_address_that_cannot_be_bound_is_named():
    async def bind_twice():
        async with run_listener() as port:
            listener = Listener(web.Application(), LimitSettings())
            with pytest.raises(
                OSError, match=f"cannot listen on 127.0.0.1:{port}: Address already"
            ):
                await listener.start("127.0.0.1", port)
            await listener.stop()

    uvloop.run(bind_twice())


@pytest.mark.heavy
@pytest.mark.parametrize(
    "new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
@pytest.mark.parametrize("turns", [0, 1, 2, 3, 5])
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
def test_connection_can_be_aborted_at_every_stage(new_loop, turns, has_tls):
    """`turns` varies the stage: queued, before the TLS handshake, during it, or serving."""

    async def abort_connection():
        port = free_port()
        listener = Listener(web.Application(), LimitSettings())
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER) if has_tls else None
        await listener.start("127.0.0.1", port, tls)
        client = socket.create_connection(("127.0.0.1", port))
        client.setblocking(False)
        await until(lambda: listener.count == 1)
        for _ in range(turns):
            await asyncio.sleep(0)
        (slot,) = listener._slots
        # These two calls are how the listener itself aborts a connection.
        slot.abort()
        listener.on_closed(slot)
        assert listener.count == 0
        assert await asyncio.wait_for(receive_or_empty_on_reset(client), PATIENCE_S) == b""
        client.close()
        await listener.stop()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(abort_connection())
    gc.collect()  # a leaked socket warns, which fails the test


async def receive_or_empty_on_reset(client: socket.socket) -> bytes:
    try:
        return await asyncio.get_running_loop().sock_recv(client, 1000)
    except ConnectionResetError:
        return b""


@pytest.mark.parametrize("turns", range(6))
@pytest.mark.parametrize("connections", [CLIENT_COUNT, 8], ids=["with room", "full"])
def test_a_stop_while_clients_connect_closes_them_without_an_error(turns, connections, caplog):
    async def stop_after_some_turns(clients):
        async with run_listener(LimitSettings(connections=connections)) as port:
            for client in clients:
                client.connect(("127.0.0.1", port))
                client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            for _ in range(turns):
                await asyncio.sleep(0)

    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(socket.socket()) for _ in range(ACCEPTS_PER_TURN + 8)]
        uvloop.run(stop_after_some_turns(clients))
        for client in clients:
            client.settimeout(PATIENCE_S)
            with contextlib.suppress(ConnectionResetError):
                while client.recv(1000):
                    pass
    assert [record.message for record in caplog.records if record.exc_info] == []
