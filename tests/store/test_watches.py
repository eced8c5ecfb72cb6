"""Watches wake on changes, in batches, executors first."""

import asyncio

import pytest

from coordinator.core.commands import ContinueRemoval
from coordinator.core.rules.removal import BATCH_SHARDS
from coordinator.core.state_machine import ClusterState
from coordinator.store.watches import EVENTS, SHARDS_MAX, WOKEN_MAX, Topic, Watch, Watches
from tests.core.builders import NS, applied, close, fleet, namespace_of, start

LONG_S = 60.0
ROUTERS: Topic = (NS, None)


def waiting(watches: Watches, topic: Topic, state: ClusterState, count: int) -> list[Watch]:
    return [watches.begin(topic, namespace_of(state).revision, LONG_S) for _ in range(count)]


def woken(watches: list[Watch]) -> int:
    return sum(watch.result.done() for watch in watches)


async def test_many_routers_are_woken_in_batches_and_no_executor_waits_behind_them() -> None:
    state, watches = fleet(2, 2), Watches()
    routers = waiting(watches, ROUTERS, state, 3 * WOKEN_MAX)
    (executor,) = waiting(watches, (NS, "e1"), state, 1)
    start(state, "0", "e2")
    watches.wake(state)
    assert executor.result.done()
    assert woken(routers) == WOKEN_MAX
    await routers[WOKEN_MAX].result
    assert woken(routers) == 2 * WOKEN_MAX
    assert await routers[-1].result
    assert (watches._waiting, watches._due) == ({}, {})


async def test_executors_of_large_sets_are_woken_one_by_one_and_no_router_behind_them() -> None:
    state, watches = fleet(3, 3 * SHARDS_MAX), Watches()
    executors = [waiting(watches, (NS, name), state, 1)[0] for name in ("e1", "e2", "e3")]
    routers = waiting(watches, ROUTERS, state, 2)
    for key, target in (("0", "e2"), ("1", "e3"), ("2", "e1")):
        start(state, key, target)
    watches.wake(state)
    watches.wake(state)
    assert (woken(executors), woken(routers)) == (1, 2)
    assert await executors[1].result
    watches.close()
    assert await executors[2].result is False


async def test_a_change_between_batches_loses_no_waiter() -> None:
    state, watches = fleet(2, 2), Watches()
    routers = waiting(watches, ROUTERS, state, 2 * WOKEN_MAX)
    start(state, "0", "e2")
    watches.wake(state)
    (late,) = waiting(watches, ROUTERS, state, 1)
    routers[-1].end()  # gone before its turn
    start(state, "1", "e1")
    watches.wake(state)
    watches.wake(state)
    assert len(watches._due[NS, False]) == WOKEN_MAX
    assert await late.result
    assert woken(routers) == len(routers)
    assert not watches._due


async def test_a_watch_wakes_only_for_its_topic() -> None:
    state, watches = fleet(3, 3), Watches()
    (executor,) = waiting(watches, (NS, "e3"), state, 1)
    (gone,) = waiting(watches, ("elsewhere", None), state, 1)
    (events,) = waiting(watches, (NS, EVENTS), state, 1)
    start(state, "0", "e2")
    watches.wake(state)
    assert not executor.result.done()
    assert gone.result.done(), "its namespace was deleted"
    assert events.result.done()
    watches.close()
    assert executor.result.result() is False


async def test_a_change_before_the_timeout_is_reported_despite_a_late_wakeup() -> None:
    state, watches = fleet(2, 2), Watches()
    short_watches = [
        watches.begin(ROUTERS, namespace_of(state).revision, 0.0) for _ in range(4 * WOKEN_MAX)
    ]
    start(state, "0", "e2")
    watches.wake(state)
    assert all(await asyncio.gather(*[watch.result for watch in short_watches]))


async def test_a_queued_watch_keeps_its_timeout() -> None:
    state, watches = fleet(2, 2 * SHARDS_MAX), Watches()
    others = waiting(watches, (NS, "e1"), state, 200)
    short_watch = watches.begin((NS, "e1"), namespace_of(state).revision, 0.01)
    start(state, "0", "e2")
    watches.wake(state)
    assert await short_watch.result
    assert woken(others) < len(others)
    watches.close()


@pytest.mark.parametrize("is_finished", [True, False])
async def test_executors_wait_for_a_failover_but_not_for_long(*, is_finished: bool) -> None:
    state, watches = fleet(3, 3 * (BATCH_SHARDS + 1)), Watches()
    (executor,) = waiting(watches, (NS, "e1"), state, 1)
    (router,) = waiting(watches, ROUTERS, state, 1)
    applied(state, close("e3"))
    start(state, "0", "e2")
    watches.wake(state)
    watches.wake(state)
    assert (executor.result.done(), router.result.done()) == (False, True)
    if is_finished:
        command = ContinueRemoval(
            namespace=NS, executor="e3", incarnation="e3-1", placements=(), at_ms=0
        )
        applied(state, command)
        watches.wake(state)
        assert executor.result.done()
    assert await asyncio.wait_for(executor.result, LONG_S / 4)
    assert (watches._due, watches._delayed) == ({}, {})
