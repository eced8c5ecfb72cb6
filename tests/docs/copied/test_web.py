"""The web guides' services lose nothing that they have confirmed, or only what their page says."""

import asyncio
import contextlib
import json
import sys
import types

import pytest
from fastapi import HTTPException

from shard_coordinator import shard_for
from tests.docs.copied.servers import Servers
from tests.docs.copied.site import KEY

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


async def test_the_counter(site):
    servers = Servers(site, "docs/web/web.md", "app.py")
    await site.open("counts", shard_count=256)
    ledger = await site.live_through_faults(
        ["counts"],
        servers.start,
        lambda _: servers.write("POST", f"/count/{KEY}"),
        shard=shard_for(KEY, 256),
    )
    ledger.check_count(site.saved()["count"])


async def test_the_carts(site):
    servers = Servers(site, "docs/web/stored.md", "carts.py")
    await site.open("carts", shard_count=256)
    ledger = await site.live_through_faults(
        ["carts"],
        servers.start,
        lambda number: servers.write("POST", f"/carts/{KEY}/items/{number}"),
        shard=shard_for(KEY, 256),
    )
    ledger.check_items(site.saved()["items"])


async def test_the_chat(site):
    async def is_answered(number):
        socket = servers.connect(type="websocket", path=f"/rooms/{KEY}", query_string=b"user=ann")
        async with socket.serving:
            if (await socket.exchange("websocket.connect"))["type"] != "websocket.accept":
                return False
            message = json.dumps({"id": str(number), "text": "hello"})
            answer = await socket.exchange("websocket.receive", text=message)
            socket.to_app.put_nowait({"type": "websocket.disconnect", "code": 1000})
            await asyncio.sleep(0.1)
            return answer["type"] == "websocket.send"

    async def write(number):
        while True:  # the guide tells clients to resend
            with contextlib.suppress(TimeoutError):
                if await is_answered(number):
                    return
            await asyncio.sleep(1)

    servers = Servers(site, "docs/web/web.md", "chat.py")
    await site.open("chat")
    ledger = await site.live_through_faults(["chat"], servers.start, write)
    ledger.check_items(site.saved()["messages"])


async def test_the_shop_keeps_each_ticket_and_refunds_every_other_charge(site, monkeypatch):
    async def charge(order):
        charged.add(order)
        kills = len(site.killed)
        await asyncio.sleep(0.5)  # so that each fault falls between an order's two transactions
        if len(site.killed) > kills:  # the simulated kill does not end a running request
            raise HTTPException(502)
        return True

    async def cancel(order):
        if order in charged:
            refunded.add(order)

    charged, refunded = set(), set()
    payments = types.SimpleNamespace(charge=charge, cancel=cancel)
    monkeypatch.setitem(sys.modules, "payments", payments)
    servers = Servers(site, "docs/web/recipes.md", "## A ticket shop")
    await site.open("shop")
    ledger = await site.live_through_faults(
        ["shop"],
        servers.start,
        lambda number: servers.write("PUT", f"/events/gala/orders/{number}?seat={number}"),
        shard="gala",
    )
    await site.cluster.run_jobs(400)  # until the holds have ended
    event = site.saved("gala")
    states = {order: sale["state"] for order, sale in event["orders"].items()}
    assert set(states.values()) == {"paid", "cancelled"}
    tickets = {order for order, state in states.items() if state == "paid"}
    ledger.check_items(tickets)
    assert refunded
    assert charged - refunded == tickets == event["seats"].keys()


async def start_two(site, file, namespace):
    """Start a service that has no database. The first worker owns the key."""
    servers = Servers(site, "docs/web/web.md", file)
    await site.open(namespace)
    await servers.start()
    await site.cluster.declare(KEY, namespace=namespace)
    await site.cluster.until(lambda: KEY in site.cluster.owners(namespace))
    await servers.start()
    return servers


async def drain_owner(site, namespace):
    owner = site.cluster.owners(namespace)[KEY]
    await site.cluster.operator().drain_executor(namespace, owner, reason="test")
    return owner


async def replace_owner_after_kill(site, servers, namespace):
    owner = site.cluster.owners(namespace)[KEY]
    await site.cluster.kill(owner, namespace=namespace)
    await servers.start()
    await site.cluster.until(lambda: site.cluster.owners(namespace).get(KEY) not in {None, owner})


async def test_a_task_list_survives_a_drain_and_a_kill_returns_it_to_its_last_stop(
    site, tmp_path, monkeypatch
):
    def poll():
        return servers.request("POST", f"/lists/{KEY}/poll")

    async def add(*tasks):
        for task in tasks:
            await servers.write("POST", f"/lists/{KEY}/add?task={task}")

    monkeypatch.chdir(tmp_path)
    servers = await start_two(site, "matching.py", "lists")
    waiting = asyncio.create_task(poll())
    await site.cluster.advance(1)
    await drain_owner(site, "lists")
    assert (await waiting)[0] == 503

    await add("a", "b", "c")
    assert await poll() == (200, "a")
    await servers.start()
    drained = await drain_owner(site, "lists")
    await site.cluster.until(lambda: site.cluster.owners("lists").get(KEY) not in {None, drained})
    assert await poll() == (200, "b")

    await add("lost")
    await replace_owner_after_kill(site, servers, "lists")
    assert [await poll() for _ in range(3)] == [(200, "b"), (200, "c"), (204, b"")]


async def test_a_drain_waits_for_an_export_and_after_a_kill_it_can_be_repeated(site, capsys):
    async def start(name):
        return (await servers.request("PUT", f"/teams/{KEY}/exports/{name}?seconds=100"))[0]

    async def is_running(name):
        status, answer = await servers.request("GET", f"/teams/{KEY}/exports/{name}")
        assert status == 200
        return answer

    servers = await start_two(site, "exports.py", "exports")
    assert await start("drained") == 200
    drained = await drain_owner(site, "exports")
    await site.cluster.advance(90)
    assert await is_running("drained")
    assert await start("refused") == 503
    await site.cluster.advance(30)
    assert site.cluster.owners("exports")[KEY] != drained
    assert "export drained is done" in capsys.readouterr().err

    assert await start("repeated") == 200
    await replace_owner_after_kill(site, servers, "exports")
    assert not await is_running("repeated")
    assert await start("repeated") == 200
    assert await is_running("repeated")
