"""Long-polling routers are counted, receive updates and reconnect when their node fails."""

import asyncio

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from bench.fanout.command import ROUTERS, Change, rows_of
from bench.fanout.routers import Fleet, Watch, connect
from tests.ports import free_port

WAIT_S = 20.0


def test_rows_compare_the_size_of_a_change_in_a_small_and_a_large_namespace():
    small, large = [Change(0.1, 0.05, 400.0, 1.0)], [Change(0.6, 0.05, 800.0, 1.0)]
    rows = {row.name: row for row in rows_of(ROUTERS, small, large, 2.0)}
    assert rows["last_router_knows"].value == 0.6
    assert rows["bytes_per_change"].ratio == 0.5


@pytest.fixture
async def node():
    revision, changed = [1], asyncio.Event()

    async def routing(request):
        if request.query["after"] == f"c:{revision[0]}":
            await changed.wait()
        return web.json_response({"kind": "delta", "cursor": f"c:{revision[0]}"}, dumps=_compact)

    def change():
        nonlocal changed
        revision[0] += 1
        former, changed = changed, asyncio.Event()
        former.set()

    app = web.Application()
    app.router.add_get("/routing", routing)
    server = TestServer(app)
    await server.start_server()
    yield str(server.make_url("")), change
    changed.set()
    await server.close()


def _compact(fields):
    return "{" + ",".join(f'"{key}":"{value}"' for key, value in fields.items()) + "}"


async def until(condition):
    async with asyncio.timeout(WAIT_S):
        while True:
            if condition():
                return
            await asyncio.sleep(0.01)


async def all_notified(fleet, revision):
    await until(lambda: revision in fleet.seen and fleet.seen[revision].routers == 5)
    await until(lambda: fleet.waiting == 5)


async def test_every_router_receives_each_change_once_and_polls_again(node):
    url, change = node
    fleet = Fleet(Watch([url], "/routing", "c:1", routers=5))
    await asyncio.gather(*[connect(fleet, number, "c:1") for number in range(5)])
    await until(lambda: fleet.waiting == 5)
    for revision in (2, 3):
        change()
        await all_notified(fleet, revision)
        assert fleet.seen[revision].last_at >= fleet.seen[revision].first_at
        assert fleet.seen[revision].bytes > 5 * 100
    assert (fleet.refused, fleet.reconnects) == (0, 0)


async def test_a_router_of_a_node_that_is_gone_asks_the_next_one(node):
    url, change = node
    fleet = Fleet(Watch([f"http://127.0.0.1:{free_port()}", url], "/routing", "c:1", routers=1))
    await connect(fleet, 0, "c:1")
    await until(lambda: fleet.waiting == 1)
    change()
    await until(lambda: 2 in fleet.seen)
