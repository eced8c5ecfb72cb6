"""`Watches` wakes the long polls of routers and executors when their topic changes.

A watch is one waiting poll. Its `result` is True after a change, and False on timeout or shutdown.
`wake` wakes one batch of executors and one of routers, and timers wake the rest. A batch is
`WOKEN_MAX` routers, or executors whose responses list `SHARDS_MAX` shards together.

`state_with` gives the shards "0", "1", … to the executors e1, e2, … in turn. The start of a handoff
changes the routing table and the assignments of the shard's owner.
"""

import asyncio

import pytest

from coordinator.core.commands import DeleteNamespace
from coordinator.core.rules.removal import BATCH_SHARDS
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import encode_snapshot
from coordinator.store.watches import (
    DELTA,
    EVENTS,
    ROUTES,
    SHARDS_MAX,
    WOKEN_MAX,
    Topic,
    Watch,
    Watches,
)
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, start_handoff, state_with
from tests.core.command_builders import NS
from tests.store.encoding import decode_snapshot

LONG_TIMEOUT_S = 60.0
ROUTERS: Topic = (NS, ROUTES)
"""An executor's topic has its name in place of `ROUTES`."""


def begin_watch(watches: Watches, topic: Topic, state: ClusterState) -> Watch:
    return watches.begin(topic, namespace_of(state).revision, timeout_s=LONG_TIMEOUT_S)


def begin_watches(watches: Watches, topic: Topic, state: ClusterState, count: int) -> list[Watch]:
    return [begin_watch(watches, topic, state) for _ in range(count)]


def count_woken(watches: list[Watch]) -> int:
    return sum(watch.result.done() for watch in watches)


async def test_many_routers_are_woken_in_batches_and_no_executor_waits_behind_them() -> None:
    state, watches = state_with(executors=2, shards=2), Watches()
    routers = begin_watches(watches, ROUTERS, state, count=3 * WOKEN_MAX)
    executor = begin_watch(watches, (NS, "e1"), state)
    start_handoff(state, "0", target="e2")
    watches.wake(state)
    assert executor.result.done()
    assert count_woken(routers) == WOKEN_MAX
    await routers[WOKEN_MAX].result  # the first router of the second batch
    assert count_woken(routers) == 2 * WOKEN_MAX
    assert await routers[-1].result
    assert (watches._waiting, watches._due) == ({}, {})  # no watch is left behind


async def test_executors_with_many_shards_are_woken_one_by_one_without_delaying_routers() -> None:
    state, watches = state_with(executors=3, shards=3 * SHARDS_MAX), Watches()
    executors = [begin_watch(watches, (NS, name), state) for name in ("e1", "e2", "e3")]
    routers = begin_watches(watches, ROUTERS, state, count=2)
    # Each executor's shards fill a batch. The three handoffs change the assignments of all three.
    for key, target in (("0", "e2"), ("1", "e3"), ("2", "e1")):
        start_handoff(state, key, target=target)
    watches.wake(state)
    watches.wake(state)  # a second call does not bring the next batch forward
    assert (count_woken(executors), count_woken(routers)) == (1, 2)
    # A timer wakes the second executor. Closing then ends the third one's watch as a shutdown.
    assert await executors[1].result
    watches.close()
    assert await executors[2].result is False


async def test_a_change_between_batches_loses_no_waiter() -> None:
    state, watches = state_with(executors=2, shards=2), Watches()
    routers = begin_watches(watches, ROUTERS, state, count=2 * WOKEN_MAX)
    start_handoff(state, "0", target="e2")
    watches.wake(state)
    late = begin_watch(watches, ROUTERS, state)
    routers[-1].end()  # this router disconnects before its batch is woken
    start_handoff(state, "1", target="e1")
    watches.wake(state)
    watches.wake(state)  # a repeated call must not queue a watch twice
    # `_due[NS, False]` is the routers' queue: the second batch, less the router that left, plus the
    # late one.
    assert len(watches._due[NS, False]) == WOKEN_MAX
    assert await late.result
    assert count_woken(routers) == len(routers)
    assert not watches._due


async def test_a_watch_wakes_only_for_its_topic() -> None:
    state, watches = state_with(executors=3, shards=3), Watches()
    # The handoff below is from e1 to e2, so it does not concern e3.
    executor = begin_watch(watches, (NS, "e3"), state)
    events = begin_watch(watches, (NS, EVENTS), state)  # a poll for the namespace's event log
    start_handoff(state, "0", target="e2")
    watches.wake(state)
    assert not executor.result.done()
    # The handoff added an event.
    assert events.result.done()
    watches.close()
    assert executor.result.result() is False


async def test_a_watch_wakes_when_its_namespace_is_deleted() -> None:
    state, watches = state_with(executors=1, shards=1), Watches()
    router = begin_watch(watches, ROUTERS, state)
    apply_ok(state, DeleteNamespace(namespace=NS, force=True))
    watches.wake(state)
    assert router.result.done()


async def test_a_change_before_the_timeout_is_reported_despite_a_late_wakeup() -> None:
    state, watches = state_with(executors=2, shards=2), Watches()
    # These watches time out at once, while three of their four batches still await their turn.
    short_watches = [
        watches.begin(ROUTERS, namespace_of(state).revision, timeout_s=0.0)
        for _ in range(4 * WOKEN_MAX)
    ]
    start_handoff(state, "0", target="e2")
    watches.wake(state)
    assert all(await asyncio.gather(*[watch.result for watch in short_watches]))


async def test_a_watch_that_waits_for_its_batch_is_still_woken_by_its_own_timeout() -> None:
    state, watches = state_with(executors=2, shards=2 * SHARDS_MAX), Watches()
    # e1's shards fill a batch, so these watches are woken one at a time, ahead of the short one.
    others = begin_watches(watches, (NS, "e1"), state, count=200)
    short_watch = watches.begin((NS, "e1"), namespace_of(state).revision, timeout_s=0.01)
    start_handoff(state, "0", target="e2")
    watches.wake(state)
    assert await short_watch.result
    assert count_woken(others) < len(others)
    watches.close()


@pytest.mark.parametrize("is_failover_finished", [True, False])
async def test_executor_wakeups_wait_until_a_failover_ends_or_a_short_delay_passes(
    *, is_failover_finished: bool
) -> None:
    state, watches = state_with(executors=3, shards=3 * (BATCH_SHARDS + 1)), Watches()
    executor = begin_watch(watches, (NS, "e1"), state)
    router = begin_watch(watches, ROUTERS, state)
    # e3's lease expires. It has more shards than one command can release, so its failover stays
    # unfinished until the next batch of its removal.
    apply_ok(state, cmd.close_incarnation("e3"))
    start_handoff(state, "0", target="e2")
    watches.wake(state)
    watches.wake(state)  # a repeated call does not end the delay
    assert not executor.result.done()
    assert router.result.done()
    if is_failover_finished:
        apply_ok(state, cmd.continue_removal("e3"))
        watches.wake(state)
        assert executor.result.done()
    # If the failover stays unfinished, a timer wakes the executor long before its timeout.
    assert await asyncio.wait_for(executor.result, LONG_TIMEOUT_S / 4)
    # No queued watch or timer is left behind.
    assert (watches._due, watches._delayed) == ({}, {})


async def test_a_change_reads_only_the_topics_of_the_executors_that_it_affects(monkeypatch) -> None:
    state, watches = state_with(executors=50, shards=50), Watches()
    polls = {f"e{n}": begin_watch(watches, (NS, f"e{n}{DELTA}"), state) for n in range(1, 51)}
    watches.wake(state)
    read, revision_of = [], watches._revision
    monkeypatch.setattr(watches, "_revision", lambda t: read.append(t[1]) or revision_of(t))
    start_handoff(state, "0", target="e2")
    watches.wake(state)
    assert sorted(read) == [f"e1{DELTA}", f"e2{DELTA}"]
    assert {name for name, watch in polls.items() if watch.result.done()} == {"e1", "e2"}
    # A removed executor has no revision any more.
    apply_ok(state, cmd.close_incarnation("e9"))
    watches.wake(state)
    assert polls["e9"].result.done()
    assert not polls["e10"].result.done()


async def test_a_state_from_a_snapshot_wakes_routers_and_executors() -> None:
    state, watches = state_with(executors=2, shards=2), Watches()
    polls = [begin_watch(watches, topic, state) for topic in (ROUTERS, (NS, "e1"), (NS, "e2"))]
    watches.wake(state)
    apply_ok(state, cmd.close_incarnation("e2"))
    watches.wake(decode_snapshot(encode_snapshot(state.image())))
    assert count_woken(polls) == 3
