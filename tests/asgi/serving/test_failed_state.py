"""A key's connections end when its `state` generator fails, because they have the old state."""

import asyncio
import contextlib

import aiohttp
import pytest

from tests.waiting import until

pytestmark = pytest.mark.heavy


async def test_a_socket_and_a_stream_end_and_their_clients_reach_the_new_state(workers):
    loads, is_lost = [], asyncio.Event()

    async def keep_connection():
        await is_lost.wait()
        is_lost.clear()
        raise ConnectionResetError("the broker has gone")

    async def state(shard):
        loads.append(shard.key)
        async with asyncio.TaskGroup() as tasks:
            connection = tasks.create_task(keep_connection())
            yield f"load {len(loads)}"
            connection.cancel()

    await workers.start("a", state=state, owning_key="x")
    async with (
        workers.open_websocket("/k/x/ws", via="a") as socket,
        workers.open_response("/k/x/stream", via="a") as stream,
    ):
        await stream.content.readline()
        is_lost.set()
        closing = await socket.receive(timeout=20)
        assert (closing.type, closing.data) == (aiohttp.WSMsgType.CLOSE, 1012)
        with contextlib.suppress(aiohttp.ClientPayloadError):
            await asyncio.wait_for(stream.read(), 20)

    await until(lambda: len(loads) == 2)
    assert (await workers.get_json("/k/x", via="a"))["state"] == "load 2"
    async with workers.open_websocket("/k/x/ws", via="a") as socket:
        await socket.send_str("again")
        assert await socket.receive_bytes() == b"a:again"
