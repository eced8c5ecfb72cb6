"""A client that closes its WebSocket while its handler has messages left."""

import asyncio
import contextlib
import time

import pytest
from fastapi import WebSocket, WebSocketDisconnect

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.executor.deadlines import MESSAGE_S
from shard_coordinator.link import channels
from tests.asgi.rooms import open_rooms
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.waiting import until

TEXTS = [str(number) for number in range(100)]


async def close_after(client, seconds):
    """Return for how long the handler goes on."""
    await asyncio.sleep(seconds)
    client.has_left, closed_at = True, lease_now_s()
    client._unread.put_nowait({"type": "websocket.disconnect", "code": 1000})
    await asyncio.wait({client.task}, timeout=600)
    with contextlib.suppress(WebSocketDisconnect):
        client.task.result()
    return lease_now_s() - closed_at


@pytest.mark.parametrize("message_s", [0.01, 2])
async def test_responses_to_a_closed_socket_do_not_cut_its_backlog(message_s):
    handled = []

    async def handler(socket):
        async for text in socket.iter_text():
            await asyncio.sleep(message_s)
            await socket.send_text("working")
            handled.append(text)

    async with open_rooms() as rooms:
        await close_after(rooms.connect(handler, *TEXTS), 0.3)
    assert handled == TEXTS


async def test_a_writer_fails_after_the_backlog_and_keeps_its_item():
    handled, outbox = [], list(range(1000))

    async def write(socket):
        while True:
            await socket.send_text(str(outbox[0]))
            del outbox[0]
            await asyncio.sleep(0.1)

    async def handler(socket):
        writer, reader = asyncio.create_task(write(socket)), asyncio.current_task()
        writer.add_done_callback(lambda _: (writer.exception(), reader.cancel()))
        with contextlib.suppress(asyncio.CancelledError):
            async for text in socket.iter_text():
                handled.append(text)
                await asyncio.sleep(0.01)
            await asyncio.sleep(1)

    async with open_rooms() as rooms:
        await close_after(client := rooms.connect(handler, *TEXTS), 0.35)
    assert handled == TEXTS
    assert len(client.received) + len(outbox) == 1000


@pytest.mark.parametrize(
    ("sent", "received", "within_s"), [(0, 0, 0.2), (2, 0, 0.2), (1, 1, 0.2), (2, 1, MESSAGE_S)]
)
async def test_an_endless_stream_still_ends_by_its_error(sent, received, within_s):
    async def handler(socket):
        for _ in range(received):
            await socket.receive_text()
        while True:
            await socket.send_text("news")
            await asyncio.sleep(0.1)

    async with open_rooms() as rooms:
        assert await close_after(rooms.connect(handler, *TEXTS[:sent]), 0.35) < within_s


@pytest.mark.long
@pytest.mark.parametrize("window_bytes", [channels.WINDOW_BYTES, 5000])
async def test_a_forwarded_backlog_outlasts_the_close(
    workers: WebWorkers, monkeypatch, window_bytes
):
    monkeypatch.setattr(channels, "WINDOW_BYTES", window_bytes)
    monkeypatch.setattr(channels.Channel, "_window", window_bytes)
    handled = []
    await workers.operator.change_policy(NAMESPACE, {"balancer": {"mode": "off"}})
    for name in "ab":
        app = workers.build_app(name)

        @app.websocket("/k/x/upload")
        async def upload(socket: WebSocket):
            await socket.accept()
            try:
                async for text in socket.iter_text():
                    time.sleep(0.025)  # noqa: ASYNC251 - it holds the loop
                    await socket.send_text("progress")
                    handled.append(text)
            finally:
                workers.events.append("upload ended")

        app.add_middleware(ShardMiddleware, **workers.join_options(name), key="/k/{key}")
        await workers.serve(name, app)
        await workers.who_serves("/k/x", via=name)
    async with workers.open_websocket("/k/x/upload", via="b") as socket:
        for text in TEXTS:
            await socket.send_str(text)
    await until(lambda: "upload ended" in workers.events)
    assert handled == TEXTS
