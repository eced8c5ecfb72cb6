"""Balancing of real uvicorn workers that use the ASGI middleware with its defaults.

Worker a starts with 24 shards: 12 chat rooms with an open WebSocket each, and 12 shards that are no
longer used. When worker b joins, shard counts must even out by moving only unused shards, because
moving a room would close its WebSocket.

The `servers` fixture runs a coordinator and the web servers as separate processes. The
application in `counters.py` uses the path segment after `/k/` as the shard key.
"""

import asyncio
import contextlib

import aiohttp
import pytest

from shard_coordinator import Operator
from tests.ports import free_port
from tests.rig.web_servers import Servers

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]


async def test_a_second_idle_worker_gets_unused_shards_and_no_websocket_is_closed(servers: Servers):
    async def start_worker(name):
        app = "tests.asgi.counters:create_app"
        await servers.start_uvicorn(name, free_port(), app, "--factory", NAMESPACE="rooms")

    (servers.folder / "journal").touch()  # the application's storage
    await servers.start_dev_node()
    await start_worker("a")
    async with contextlib.AsyncExitStack() as stack:
        http = await stack.enter_async_context(aiohttp.ClientSession(raise_for_status=True))
        operator = await stack.enter_async_context(Operator(servers.endpoints, timeout_s=60))
        url, rooms = servers.urls["a"], []
        for number in range(12):
            socket = http.ws_connect(f"{url}/k/room{number}/websocket")
            rooms.append(await stack.enter_async_context(socket))
            await (await http.get(f"{url}/k/unused{number}/count")).read()
        await start_worker("b")

        # Wait for even shard counts, checking all along that every WebSocket still responds.
        async with asyncio.timeout(180):
            while True:
                for room in rooms:
                    await room.send_str("hello")
                    assert (await room.receive()).type is aiohttp.WSMsgType.TEXT
                workers = await operator.executors("rooms")
                holds = {hold.reason for hold in await operator.holds()}
                # The hold "quiet" means that the load is too low for any further balancing.
                if [worker.shards for worker in workers] == [12, 12] and "quiet" in holds:
                    break
                await asyncio.sleep(0.5)
    # Both have the default capacity of 1, and are below the 25 % up to which a worker is quiet.
    assert [worker.capacity for worker in workers] == [1.0, 1.0]
    assert all(worker.utilisation < 0.25 for worker in workers)
