"""Nodes combine new and ended shards for many routers, and no request waits for that.

The tests run on virtual time. In `paused`, a single response starts the longest pause, as hundreds
of routers would.
"""

import asyncio
import contextlib

import pytest

from coordinator.store import router_pauses
from coordinator.store.router_pauses import PAUSE_MAX_S
from shard_coordinator.network import calls
from shard_coordinator.network.connection import NOT_MODIFIED
from shard_coordinator.testing import LocalCluster
from tests.client.forwarding_process import Process, process_starter

SOON_S = PAUSE_MAX_S / 10


@pytest.fixture
async def cluster():
    async with LocalCluster() as cluster:
        yield cluster


@pytest.fixture
async def start_process(cluster):
    async with process_starter(cluster) as start:
        yield start


@pytest.fixture
def paused(monkeypatch):
    monkeypatch.setattr(router_pauses, "FREE_RESPONSES", 0)
    monkeypatch.setattr(router_pauses, "PAUSE_PER_RESPONSE_S", PAUSE_MAX_S)


@pytest.fixture
async def start_routers(cluster):
    """A function that returns ready routers, and a list with an item for each of their updates."""

    async def start(count):
        updates = []
        routers = [cluster.router(on_change=lambda: updates.append(1)) for _ in range(count)]
        for router in routers:
            await stack.enter_async_context(router)
            await router.ready(timeout_s=5)
        await cluster.settle()
        updates.clear()
        return routers, updates

    async with contextlib.AsyncExitStack() as stack:
        yield start


def router_of(process: Process):
    return process.switchboard._router


async def test_many_routers_get_quickly_arriving_keys_in_few_responses(
    cluster, start_process, start_routers
):
    a = await start_process("a")
    routers, updates = await start_routers(80)
    for number in range(40):
        await a.call(f"key-{number}")
        await cluster.advance(0.02)
    await cluster.until(lambda: all(len(router) == 40 for router in routers), within_s=0.25)
    assert len(updates) <= 8 * len(routers)


async def test_few_routers_get_each_key_at_once(cluster, start_process, start_routers):
    await start_process("a")
    routers, _ = await start_routers(3)
    for key in "abcde":
        await routers[0].lookup(key)
        await cluster.settle()
        assert all(router.owner(key) for router in routers)


async def test_a_commit_that_changes_no_route_gets_no_response(cluster, start_routers):
    (router,), updates = await start_routers(1)
    await cluster.declare("without-an-owner")
    await cluster.advance(60)
    assert updates == []
    assert not router.is_stale
    # A poll that does not wait still gets the newest cursor.
    call = calls.routing(cluster.namespace, after=str(router.cursor), wait_s=0)
    assert (await router._connection.once(call, timeout_s=1)).status != NOT_MODIFIED


@pytest.mark.usefixtures("paused")
async def test_a_pause_holds_back_new_keys_but_no_move_join_or_park(
    cluster, start_process, start_routers
):
    a, _ = await start_process("a"), await start_process("b")
    await cluster.place({"old": "a"})
    await cluster.advance(2 * PAUSE_MAX_S)
    (router,), _ = await start_routers(1)
    began_at = cluster.now()
    for key in ("first", "second"):
        await a.call(key)
        await cluster.settle()
    assert router.owners().keys() == {"old", "first"}

    await cluster.move("old", to="b")
    await cluster.until(lambda: router.owner("old").executor == "b", within_s=SOON_S)
    assert router.owner("second")
    await start_process("c")
    await cluster.until(lambda: "c" in router.executors(), within_s=SOON_S)
    async with cluster.operator() as operator:
        await operator.drain_shard(cluster.namespace, "old", reason="test")
    await cluster.until(lambda: router.is_parked("old"), within_s=SOON_S)
    await a.call("last")
    assert cluster.now() - began_at < PAUSE_MAX_S
    await cluster.until(lambda: router.owner("last"), within_s=PAUSE_MAX_S)


@pytest.mark.usefixtures("paused")
async def test_a_client_that_repeats_an_old_cursor_cannot_extend_a_pause(
    cluster, start_process, start_routers
):
    a = await start_process("a")
    (router,), _ = await start_routers(1)
    call = calls.routing(cluster.namespace, after=str(router.cursor), wait_s=1)
    await cluster.advance(2 * PAUSE_MAX_S)
    for key in ("first", "second"):
        await a.call(key)
        await cluster.settle()
    for _ in range(11):
        await router._connection.once(call, timeout_s=1)
        await cluster.advance(SOON_S)
    assert router.owner("second")


@pytest.mark.usefixtures("paused")
async def test_a_looked_up_key_needs_no_second_lookup(cluster, start_process):
    a, b = await start_process("a"), await start_process("b")
    router = router_of(a)
    for key in ("first", "second", "third"):
        owner = await router.lookup(key)
        assert router.owner(key) == router.owners()[key] == owner
    assert (len(router), router_of(b).owner("third")) == (3, None)
    await cluster.advance(2 * PAUSE_MAX_S)
    assert (len(router), router._table._looked_up) == (3, {})


@pytest.mark.usefixtures("paused")
@pytest.mark.parametrize("via", ["owner", "other"])
@pytest.mark.parametrize("age_s", [0.0, 2 * PAUSE_MAX_S])
async def test_a_request_for_a_shard_that_has_just_ended_does_not_wait_for_the_pause(
    cluster, start_process, via, age_s
):
    processes = {name: await start_process(name) for name in "ab"}
    await cluster.advance(2 * PAUSE_MAX_S)
    for process in processes.values():
        await process.call("begins-a-pause")
        await router_of(process).lookup("key")
        before = await process.call("key")
    owner = processes.pop(before.process_name)
    (other,) = processes.values()
    await cluster.advance(age_s)
    await owner.call("begins-another-pause")
    await cluster.advance(0.25)
    owner.executor.owned("key").finish()
    await cluster.advance(SOON_S)
    caller = owner if via == "owner" else other
    assert router_of(caller).owner("key").epoch == before.epoch  # outdated
    async with asyncio.timeout(SOON_S):
        assert (await caller.call("key")).epoch > before.epoch
