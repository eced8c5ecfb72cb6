"""Drains are marked as finished once empty, and operator actions expire at their `until_ms`.

The leader plans both with `plan_action_expiry`. The actions are drains, cordons, pins and balancer
pauses. `state_with` gives the shards "0", "1", … to the executors e1, e2, … in turn, and e1 runs on
host h1.

An outcome's `count` is the number of drains or actions that the command changed. The `count` of a
DRAIN_FINISHED event is the number of shards moved.
"""

from dataclasses import replace

from coordinator.core import commands
from coordinator.core.model.events import Event, EventKind
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import TargetKind
from coordinator.core.moves.decisions.deadlines import plan_action_expiry
from coordinator.core.rules.expiry import EXPIRED_MAX
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    abort_handoff,
    acknowledge_release,
    apply_and_get_events,
    apply_ok,
    assign_shards,
    namespace_of,
    shard_record,
    start_handoff,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import AT_MS, NS

EXPIRES_MS = AT_MS + 1_000
FAR_FUTURE_MS = 2**50
HOST = TargetKind.HOST


def apply_due_commands(state: ClusterState, at_ms: int = AT_MS) -> list[Event]:
    """Apply what the leader plans now, check that no more is due, and return the events."""
    events = apply_and_get_events(state, *plan_action_expiry(namespace_of(state), at_ms))
    assert plan_action_expiry(namespace_of(state), at_ms) == []
    return events


def test_drain_finishes_once_when_empty() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.drain("e1"))
    assert apply_due_commands(state) == []
    start_handoff(state, "0", target="e2", cause=Cause.DRAIN)
    assert apply_due_commands(state) == []
    acknowledge_release(state, "0")
    (event,) = apply_due_commands(state, AT_MS + 7)
    assert (event.kind, event.executor, event.count) == (EventKind.DRAIN_FINISHED, "e1", 1)
    assert event.detail == namespace_of(state).drains[TargetKind.EXECUTOR, "e1"].id
    assert namespace_of(state).drains[TargetKind.EXECUTOR, "e1"].finished_ms == AT_MS + 7
    assert apply_due_commands(state) == []


def test_host_drain_waits_for_all_executors_and_incoming_shards() -> None:
    state = state_with(executors=3, shards=3)
    apply_ok(state, cmd.join("e4", host="h1"))
    start_handoff(state, "1", target="e4")
    apply_ok(state, cmd.drain("h1", HOST))
    start_handoff(state, "0", target="e3", cause=Cause.DRAIN)
    acknowledge_release(state, "0")
    # e1 is empty, but shard 1 is still moving to e4 on the same host, until that is aborted.
    assert apply_due_commands(state) == []
    abort_handoff(state, "1")
    (event,) = apply_due_commands(state)
    assert (event.kind, event.host, event.executor) == (EventKind.DRAIN_FINISHED, "h1", None)


def test_drain_of_removed_executor_finishes() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.drain("e1"))
    apply_ok(state, cmd.close_incarnation("e1", new_owners=[("0", "e2")]))
    assert [event.kind for event in apply_due_commands(state)] == [EventKind.DRAIN_FINISHED]


def test_only_the_drains_of_empty_targets_are_finished() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.drain("e1"))
    apply_ok(state, cmd.drain("h9", HOST))
    # Only h9 finishes: e1 still owns a shard, and "nowhere" has no drain.
    targets = ((TargetKind.EXECUTOR, "e1"), (HOST, "h9"), (HOST, "nowhere"))
    finish = commands.FinishDrains(namespace=NS, targets=targets, at_ms=AT_MS)
    assert apply_ok(state, finish).count == 1
    assert apply_ok(state, finish).count == 0


def test_actions_expire_on_time() -> None:
    state = state_with(executors=2, shards=2)
    namespace = namespace_of(state)
    apply_ok(state, replace(cmd.drain("e1"), until_ms=EXPIRES_MS))
    apply_ok(state, replace(cmd.cordon("h2", HOST), until_ms=EXPIRES_MS))
    apply_ok(state, replace(cmd.pin("0", "e1", note="cache"), until_ms=EXPIRES_MS))
    apply_ok(state, cmd.pause_balancer(until_ms=EXPIRES_MS))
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
    assert by_kind[EventKind.CORDON_ENDED].host == "h2"
    assert by_kind[EventKind.DRAIN_ENDED].executor == "e1"
    assert not namespace.drains
    assert not namespace.cordons
    assert not namespace.pinned
    assert namespace.info.pause is None
    # The index of the pins with an expiry time is empty too.
    assert not namespace.expiring


def test_actions_without_expiry_remain() -> None:
    state = state_with(executors=2, shards=2)
    for action in (cmd.drain("e1"), cmd.cordon("e2"), cmd.pin("0", "e1")):
        apply_ok(state, action)
    apply_ok(state, cmd.pause_balancer())
    assert apply_ok(state, commands.ExpireActions(namespace=NS, at_ms=FAR_FUTURE_MS)).count == 0
    assert apply_due_commands(state, FAR_FUTURE_MS) == []


def test_replaced_pin_uses_new_expiry() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, replace(cmd.pin("0", "e1"), until_ms=EXPIRES_MS))
    # The second pin has no expiry.
    apply_ok(state, cmd.pin("0", "e1"))
    assert apply_due_commands(state, EXPIRES_MS) == []
    assert shard_record(state, "0").pin == "e1"


def test_restarted_drain_finishes_again() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.drain("h9", HOST))
    assert len(apply_due_commands(state)) == 1
    apply_ok(state, cmd.undrain("h9", HOST))
    apply_ok(state, cmd.drain("h9", HOST))
    assert len(apply_due_commands(state)) == 1


def test_expiry_is_batched() -> None:
    state = state_without_executors()
    keys = tuple(f"k{number}" for number in range(EXPIRED_MAX + 1))
    apply_ok(state, cmd.declare_shards(*keys))
    apply_ok(state, cmd.join("e1"))
    assign_shards(state, *((key, "e1") for key in keys))
    for key in keys:
        state.apply(replace(cmd.pin(key, "e1"), until_ms=EXPIRES_MS))
    expire = commands.ExpireActions(namespace=NS, at_ms=EXPIRES_MS)
    # One command removes at most `EXPIRED_MAX` pins.
    assert [apply_ok(state, expire).count for _ in range(3)] == [EXPIRED_MAX, 1, 0]


def test_only_named_pins_that_have_expired_are_removed() -> None:
    state = state_with(executors=2, shards=5)
    expiry_by_key = {"0": EXPIRES_MS, "1": EXPIRES_MS, "2": EXPIRES_MS + 1, "3": None}
    for key, until_ms in expiry_by_key.items():
        apply_ok(state, replace(cmd.pin(key, "e1"), until_ms=until_ms))
    # Shard 0 is not named, 2 expires later, 3 never expires, and 4 has no pin.
    keys = ("1", "1", "2", "3", "4", "missing")
    outcome = apply_ok(state, commands.ExpireActions(namespace=NS, at_ms=EXPIRES_MS, pins=keys))
    assert outcome.count == 1
    assert sorted(namespace_of(state).pinned) == ["0", "2", "3"]


def test_planned_expiry_gives_the_same_state_after_a_snapshot() -> None:
    state = state_with(executors=2, shards=8)
    namespace = namespace_of(state)
    for key in sorted(namespace.shards):
        apply_ok(state, replace(cmd.pin(key, "e1"), until_ms=EXPIRES_MS))
    reloaded = ClusterState.from_image(state.image())
    for command in plan_action_expiry(namespace, EXPIRES_MS):
        assert apply_ok(state, command) == apply_ok(reloaded, command)
    assert not namespace.pinned
    assert state.image() == reloaded.image()
