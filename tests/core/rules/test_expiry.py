"""Drains are marked as finished once empty, and operator actions expire at their `until_ms`.

The leader plans both with `plan_action_expiry`. The actions are drains, cordons, pins and balancer
pauses. `fleet(executors, shards)` deals shards to e1, e2, ... in turn, on hosts h1, h2, ... `start`
begins a handoff, and `release` acknowledges the owner's stop of shard 0.
"""

from dataclasses import replace

from coordinator.core import commands as c
from coordinator.core.controller.deadlines import plan_action_expiry
from coordinator.core.model.events import Event, EventKind
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import TargetKind
from coordinator.core.rules.expiry import EXPIRED_MAX
from coordinator.core.state_machine import ClusterState
from tests.core.builders import (
    AT_MS,
    NS,
    abort,
    applied,
    assign,
    close,
    cordon,
    drain,
    empty,
    fleet,
    join,
    namespace_of,
    pin,
    release,
    shard,
    start,
    undrain,
)

EXPIRES_MS = AT_MS + 1_000
HOST = TargetKind.HOST


def apply_due_commands(state: ClusterState, at_ms: int = AT_MS) -> list[Event]:
    """Apply what the leader plans now, check that no more is due, and return the events."""
    before = len(list(namespace_of(state).events))
    for command in plan_action_expiry(namespace_of(state), at_ms):
        applied(state, command)
    assert plan_action_expiry(namespace_of(state), at_ms) == []
    return list(namespace_of(state).events)[before:]


def test_drain_finishes_once_when_empty() -> None:
    state = fleet(executors=2, shards=2)
    applied(state, drain("e1"))
    assert apply_due_commands(state) == []
    start(state, "0", "e2", Cause.DRAIN)
    assert apply_due_commands(state) == []
    release(state)
    (event,) = apply_due_commands(state, AT_MS + 7)
    assert (event.kind, event.executor, event.count) == (EventKind.DRAIN_FINISHED, "e1", 1)
    assert event.detail == namespace_of(state).drains[TargetKind.EXECUTOR, "e1"].id
    assert namespace_of(state).drains[TargetKind.EXECUTOR, "e1"].finished_ms == AT_MS + 7
    assert apply_due_commands(state) == []


def test_host_drain_waits_for_all_executors_and_incoming_shards() -> None:
    state = fleet(executors=3, shards=3)
    applied(state, join("e4", host="h1"))
    start(state, "1", "e4")
    applied(state, drain("h1", HOST))
    start(state, "0", "e3", Cause.DRAIN)
    release(state)
    # e1 is empty, but shard 1 is still moving to e4 on the same host, until that is aborted.
    assert apply_due_commands(state) == []
    abort(state, "1")
    (event,) = apply_due_commands(state)
    assert (event.kind, event.host, event.executor) == (EventKind.DRAIN_FINISHED, "h1", None)


def test_drain_of_removed_executor_finishes() -> None:
    state = fleet(executors=2, shards=2)
    applied(state, drain("e1"))
    applied(state, close("e1", ("0", "e2")))
    assert [event.kind for event in apply_due_commands(state)] == [EventKind.DRAIN_FINISHED]


def test_finish_skips_busy_targets() -> None:
    state = fleet(executors=2, shards=2)
    applied(state, drain("e1"))
    applied(state, drain("h9", HOST))
    # Only h9 finishes: e1 still owns a shard, and "nowhere" has no drain.
    targets = ((TargetKind.EXECUTOR, "e1"), (HOST, "h9"), (HOST, "nowhere"))
    finish = c.FinishDrains(namespace=NS, targets=targets, at_ms=AT_MS)
    assert applied(state, finish).count == 1
    assert applied(state, finish).count == 0


def test_actions_expire_on_time() -> None:
    state = fleet(executors=2, shards=2)
    applied(state, replace(drain("e1"), until_ms=EXPIRES_MS))
    applied(state, replace(cordon("h2", HOST), until_ms=EXPIRES_MS))
    applied(state, replace(pin("0", "e1", "cache"), until_ms=EXPIRES_MS))
    applied(
        state, c.PauseBalancer(namespace=NS, reason="r", by="o", at_ms=AT_MS, until_ms=EXPIRES_MS)
    )
    assert apply_due_commands(state, EXPIRES_MS - 1) == []
    by_kind = {event.kind: event for event in apply_due_commands(state, EXPIRES_MS)}
    assert list(by_kind) == [
        EventKind.DRAIN_ENDED,
        EventKind.CORDON_ENDED,
        EventKind.SHARD_UNPINNED,
        EventKind.BALANCER_RESUMED,
    ]
    # No operator ended the actions, so `by` is empty.
    assert {(event.cause, event.by) for event in by_kind.values()} == {("expired", "")}
    assert by_kind[EventKind.SHARD_UNPINNED].reason == "cache"
    assert (by_kind[EventKind.CORDON_ENDED].host, by_kind[EventKind.DRAIN_ENDED].executor) == (
        "h2",
        "e1",
    )
    assert not [
        *namespace_of(state).drains,
        *namespace_of(state).cordons,
        *namespace_of(state).pinned,
    ]
    assert namespace_of(state).info.pause is None
    # The index of the pins with an expiry time is empty too.
    assert not namespace_of(state).expiring


def test_actions_without_expiry_remain() -> None:
    state = fleet(executors=2, shards=2)
    for action in (drain("e1"), cordon("e2"), pin("0", "e1")):
        applied(state, action)
    applied(state, c.PauseBalancer(namespace=NS, reason="r", by="o", at_ms=AT_MS))
    assert applied(state, c.ExpireActions(namespace=NS, at_ms=2**50)).count == 0
    assert [event.kind for event in apply_due_commands(state, 2**50)] == []


def test_replaced_pin_uses_new_expiry() -> None:
    state = fleet(executors=2, shards=2)
    applied(state, replace(pin("0", "e1"), until_ms=EXPIRES_MS))
    # The second pin has no expiry.
    applied(state, pin("0", "e1"))
    assert apply_due_commands(state, EXPIRES_MS) == []
    assert shard(state).pin == "e1"


def test_restarted_drain_finishes_again() -> None:
    state = fleet(executors=2, shards=2)
    applied(state, drain("h9", HOST))
    assert len(apply_due_commands(state)) == 1
    applied(state, undrain("h9", HOST))
    applied(state, drain("h9", HOST))
    assert len(apply_due_commands(state)) == 1


def test_expiry_is_batched() -> None:
    state = empty()
    keys = tuple(f"k{number}" for number in range(EXPIRED_MAX + 1))
    applied(state, c.DeclareShards(namespace=NS, keys=keys))
    applied(state, join("e1"))
    assign(state, *((key, "e1") for key in keys))
    for key in keys:
        state.apply(replace(pin(key, "e1"), until_ms=EXPIRES_MS))
    expire = c.ExpireActions(namespace=NS, at_ms=EXPIRES_MS)
    # One command removes at most `EXPIRED_MAX` pins.
    assert [applied(state, expire).count for _ in range(3)] == [EXPIRED_MAX, 1, 0]


def test_only_named_pins_that_have_expired_are_removed() -> None:
    state = fleet(executors=2, shards=5)
    for key, until_ms in {"0": EXPIRES_MS, "1": EXPIRES_MS, "2": EXPIRES_MS + 1, "3": None}.items():
        applied(state, replace(pin(key, "e1"), until_ms=until_ms))
    # Shard 0 is not named, 2 expires later, 3 never expires, and 4 has no pin.
    keys = ("1", "1", "2", "3", "4", "missing")
    assert applied(state, c.ExpireActions(namespace=NS, at_ms=EXPIRES_MS, pins=keys)).count == 1
    assert sorted(namespace_of(state).pinned) == ["0", "2", "3"]


def test_planned_expiry_gives_the_same_state_after_a_snapshot() -> None:
    state = fleet(executors=2, shards=8)
    for key in sorted(namespace_of(state).shards):
        applied(state, replace(pin(key, "e1"), until_ms=EXPIRES_MS))
    reloaded = ClusterState.from_image(state.image())
    for command in plan_action_expiry(namespace_of(state), EXPIRES_MS):
        assert applied(state, command) == applied(reloaded, command)
    assert not namespace_of(state).pinned
    assert state.image() == reloaded.image()
