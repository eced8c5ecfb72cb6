"""A node whose kept connections are all in use still serves new clients, one request each."""

import asyncio
import contextlib

import aiohttp
from aiohttp import web

from coordinator.api.app import APP_CONTEXT
from coordinator.api.server import listener
from tests.api.client import ready_node_and_client
from tests.api.server.polls import create_poll_urls
from tests.hostile.raw_clients import GET, running_listener
from tests.waiting import until

TOTAL, KEPT = 32, 30


async def open_kept_connections(clients, count):
    opened = []
    for _ in range(count):
        opened.append(await clients.connect())
        assert b"Connection: close" not in await opened[-1].request()
    return opened


async def test_new_clients_are_served_and_displace_no_connection_in_use(monkeypatch):
    monkeypatch.setattr(listener, "UNUSED_MIN_S", 600.0)
    async with running_listener(connections=TOTAL) as (_, clients):
        kept = await open_kept_connections(clients, KEPT)
        for _ in range(TOTAL):
            client = await clients.connect()
            assert (await client.request()).startswith(b"HTTP/1.1 200 ")
            assert await client.read() == b""
        for client in kept:
            assert (await client.request()).startswith(b"HTTP/1.1 200 ")


async def test_a_burst_takes_turns_in_the_reserve(monkeypatch):
    monkeypatch.setattr(listener, "UNUSED_MIN_S", 600.0)

    async def request():
        with contextlib.suppress(ConnectionError):
            return (await (await clients.connect()).request())[:12]

    async with running_listener(connections=TOTAL) as (_, clients):
        await open_kept_connections(clients, KEPT)
        assert set(await asyncio.gather(*(request() for _ in range(50)))) == {b"HTTP/1.1 200"}


async def test_an_unused_connection_makes_room_but_one_with_a_request_does_not(monkeypatch):
    monkeypatch.setattr(listener, "UNUSED_MIN_S", 0.0)
    is_waiting, may_respond = asyncio.Event(), asyncio.Event()

    async def handle(request):
        if request.method == "DELETE":
            is_waiting.set()
            await may_respond.wait()
        return web.Response()

    async with running_listener(handle, connections=TOTAL) as (_, clients):
        waiting, longest_idle, *_ = await open_kept_connections(clients, KEPT)
        await waiting.send(GET.replace(b"GET", b"DELETE"))
        await is_waiting.wait()
        await open_kept_connections(clients, 1)
        may_respond.set()
        assert (await waiting.read()).startswith(b"HTTP/1.1 200 ")
        assert await longest_idle.read() == b""


async def test_polls_and_the_fleet_leave_the_reserve_to_operators(monkeypatch):
    monkeypatch.setattr("coordinator.node.unused_after_s", lambda _: 600.0)
    async with ready_node_and_client(extra_toml=f"[limits]\nconnections = {TOTAL}") as (node, api):
        urls, budget = await create_poll_urls(api), node.app[APP_CONTEXT].polls.budget

        async def status_of(path):
            async with aiohttp.request("GET", node.settings.api_url + path) as response:
                return response.status

        free = KEPT - budget.kept
        polls = [asyncio.create_task(status_of(f"{urls.routing}&wait=60s")) for _ in range(free)]
        await until(lambda: budget.polls == free)
        assert await status_of(f"{urls.routing}&wait=1s") == 429
        table = urls.routing.partition("?")[0]
        assert await status_of(table) == 200
        budget.fleet_in_reserve += 1  # as while a heartbeat waits there
        assert await status_of(table) == 503
        assert await status_of("/v1/cluster") == 200
        for poll in polls:
            poll.cancel()
        await until(lambda: budget.polls == 0)
