"""Undoing an operator action restores the previous state, or is refused with an explanation.

An undo names the action's event, whose `former` field holds what the action replaced. The undo
emits an event of its own, so undoing that redoes the action. Every undo is by "ops" at `UNDO_MS`,
so an action with `until_ms=UNDO_MS` has expired by then.

`state_with` gives the shards "0", "1", … to the executors e1, e2, … in turn. With `WARMUP_POLICY`,
a handoff's target warms the shard up before the owner is asked to stop.

The last tests cover a repeated drain or cordon, which can change the expiry, and the undo of that.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.model.actions import Cordon, Drain
from coordinator.core.model.events import Event, EventKind
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import NamespaceKind, Pause, TargetKind
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    WARMUP_POLICY,
    acknowledge_release,
    apply_and_get_events,
    apply_ok,
    assign_shards,
    epoch_of,
    expect_refusal,
    last_event,
    namespace_of,
    shard_record,
    start_handoff,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import AT_MS, NS

UNDO_MS = AT_MS + 60_000


def apply_action(state: ClusterState, entry: commands.Entry) -> Event:
    """Apply an action and return the event by which it can be undone."""
    (event,) = (e for e in apply_and_get_events(state, entry) if e.former is not None)
    return event


def undo_command(event: Event, reason: str = "") -> commands.UndoAction:
    return cmd.undo(event.id, reason=reason, at_ms=UNDO_MS)


def apply_undo(state: ClusterState, event: Event, reason: str = "") -> Event:
    """Undo an action and return the new event."""
    undo_event = apply_action(state, undo_command(event, reason))
    assert (undo_event.undoes, undo_event.by, undo_event.at_ms) == (event.id, "ops", UNDO_MS)
    return undo_event


def drains_and_cordons(state: ClusterState) -> list[Drain | Cordon]:
    """The records in effect, without who made them and when."""
    namespace = namespace_of(state)
    records = [*namespace.drains.values(), *namespace.cordons.values()]
    return [replace(record, by="", since_ms=0) for record in records]


@pytest.mark.parametrize(
    ("action", "kind"),
    [
        (cmd.drain("e1"), EventKind.DRAIN_ENDED),
        (cmd.drain("h1", TargetKind.HOST), EventKind.DRAIN_ENDED),
        (cmd.cordon("e1"), EventKind.CORDON_ENDED),
        (cmd.cordon("h1", TargetKind.HOST), EventKind.CORDON_ENDED),
    ],
)
def test_undo_and_redo_drain_and_cordon(action: commands.Command, kind: EventKind) -> None:
    state = state_with(executors=2, shards=2)
    event = apply_action(state, action)
    in_effect = drains_and_cordons(state)
    undo_event = apply_undo(state, event, reason="wrong host")
    assert (undo_event.kind, undo_event.reason) == (kind, "wrong host")
    assert drains_and_cordons(state) == []
    # Undoing the undo repeats the original action.
    redone = apply_undo(state, undo_event)
    assert redone.executor == event.executor
    assert redone.host == event.host
    assert redone.reason == event.reason
    assert drains_and_cordons(state) == in_effect


def test_undo_undrain_restores_id() -> None:
    state = state_with(executors=2, shards=2)
    first = apply_action(state, cmd.drain("e1"))
    event = apply_action(state, cmd.undrain("e1"))
    # The detail of both events is the drain's id.
    assert first.detail == event.detail
    apply_undo(state, event)
    assert namespace_of(state).drains[TargetKind.EXECUTOR, "e1"].id == first.detail


@pytest.mark.parametrize(("begin", "end"), [(cmd.drain, cmd.undrain), (cmd.cordon, cmd.uncordon)])
def test_expired_action_is_not_restored(begin, end) -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, replace(begin("e1"), until_ms=UNDO_MS))
    event = apply_action(state, end("e1"))
    outcome = expect_refusal(state, undo_command(event))
    assert outcome.reason is Reason.CONFLICT
    assert "over by now" in outcome.detail


def test_undo_and_redo_park() -> None:
    state = state_with(executors=2, shards=2)
    event = apply_action(state, cmd.park("0", note="poison"))
    acknowledge_release(state, "0")
    undo_event = apply_undo(state, event)
    assert undo_event.kind is EventKind.SHARD_UNPARKED
    assert shard_record(state, "0").state is ShardState.VACANT
    redone = apply_undo(state, undo_event)
    assert (redone.kind, shard_record(state, "0").note) == (EventKind.SHARD_PARKED, "poison")


def test_undo_pin_restores_previous_pin() -> None:
    state = state_with(executors=3, shards=3)
    first = apply_action(state, replace(cmd.pin("0", "e2", note="cache"), until_ms=UNDO_MS + 1))
    second = apply_action(state, cmd.pin("0", "e3", note="wrong"))
    event = apply_undo(state, second)
    restored = shard_record(state, "0")
    assert (event.kind, event.target) == (EventKind.SHARD_PINNED, "e2")
    assert (restored.pin, restored.pin_note, restored.pin_until_ms) == ("e2", "cache", UNDO_MS + 1)
    # The first pin can no longer be undone, because later actions changed the same pin.
    assert "came after it" in expect_refusal(state, undo_command(first)).detail


def test_undo_of_an_unpin_restores_the_pin() -> None:
    state = state_with(executors=3, shards=3)
    apply_ok(state, replace(cmd.pin("0", "e2"), until_ms=UNDO_MS + 1))
    unpinned = apply_action(state, cmd.unpin("0"))
    assert apply_undo(state, unpinned).kind is EventKind.SHARD_PINNED
    assert shard_record(state, "0").pin == "e2"


def test_undo_of_a_shards_first_pin_leaves_it_unpinned() -> None:
    state = state_with(executors=3, shards=3)
    pinned = apply_action(state, cmd.pin("1", "e1"))
    assert apply_undo(state, pinned).kind is EventKind.SHARD_UNPINNED
    assert shard_record(state, "1").pin is None


def test_a_pin_that_has_expired_or_whose_executor_is_gone_is_not_restored() -> None:
    state = state_with(executors=3, shards=3)
    apply_ok(state, replace(cmd.pin("0", "e2"), until_ms=UNDO_MS))
    unpinned = apply_action(state, cmd.unpin("0"))
    assert "over by now" in expect_refusal(state, undo_command(unpinned)).detail
    apply_ok(state, cmd.pin("0", "e3"))
    unpinned = apply_action(state, cmd.unpin("0"))
    apply_ok(state, cmd.close_incarnation("e3"))
    assert expect_refusal(state, undo_command(unpinned)).reason is Reason.EXECUTOR_NOT_FOUND


def test_undo_finished_move_starts_handoff() -> None:
    state = state_with(executors=2, shards=2)
    assert shard_record(state, "0").executor == "e1"
    event = apply_action(state, cmd.move_shard("0", target="e2"))
    acknowledge_release(state, "0")
    assert shard_record(state, "0").executor == "e2"
    undo_event = apply_undo(state, event, reason="it was fine there")
    assert undo_event.kind == EventKind.MOVE_ORDERED
    assert undo_event.executor == "e2"
    assert undo_event.target == "e1"
    acknowledge_release(state, "0")
    assert shard_record(state, "0").executor == "e1"


@pytest.mark.parametrize("policy", [Policy(), WARMUP_POLICY])
def test_undo_open_move_aborts_handoff(policy: Policy) -> None:
    state = state_with(executors=2, shards=2, policy=policy)
    before = epoch_of(state, "0")
    event = apply_action(state, cmd.move_shard("0", target="e2"))
    undo_event = apply_undo(state, event)
    # The undo's event describes a move back, from e2 to e1.
    assert (undo_event.executor, undo_event.target) == ("e2", "e1")
    assert shard_record(state, "0").state == ShardState.OWNED
    assert shard_record(state, "0").executor == "e1"
    # Without a warm-up, the owner may already have stopped the shard, so it needs a new epoch.
    assert (epoch_of(state, "0") > before) == (policy is not WARMUP_POLICY)
    assert [event.kind for event in list(namespace_of(state).events)[-2:]] == [
        EventKind.MOVE_ORDERED,
        EventKind.HANDOFF_ABORTED,
    ]


def test_undo_move_is_refused_after_another_move() -> None:
    state = state_with(executors=3, shards=3)
    event = apply_action(state, cmd.move_shard("0", target="e2"))
    acknowledge_release(state, "0")
    start_handoff(state, "0", target="e3", cause=Cause.BALANCE)
    acknowledge_release(state, "0")
    outcome = expect_refusal(state, undo_command(event))
    assert outcome.reason == Reason.CONFLICT
    assert outcome.detail == "'0' is on 'e3' by now, not on 'e2'"
    apply_ok(state, cmd.close_incarnation("e3"))
    assert "'0' is vacant by now" in expect_refusal(state, undo_command(event)).detail


def test_undo_move_requires_previous_owner() -> None:
    state = state_with(executors=2, shards=2, are_placed=False)
    event = apply_action(state, cmd.move_shard("0", target="e2"))
    # The moved shard had no owner to return to.
    assert "nobody owned '0'" in expect_refusal(state, undo_command(event)).detail
    # This shard had one, but that executor is gone.
    assign_shards(state, ("1", "e1"))
    event = apply_action(state, cmd.move_shard("1", target="e2"))
    acknowledge_release(state, "1")
    apply_ok(state, cmd.close_incarnation("e1"))
    assert expect_refusal(state, undo_command(event)).reason is Reason.EXECUTOR_NOT_FOUND


def test_undo_is_refused_for_retired_shard() -> None:
    state = state_with(executors=2, shards=1, kind=NamespaceKind.OPEN)
    apply_ok(state, cmd.pin("0", "e1"))
    unpinned = apply_action(state, cmd.unpin("0"))
    moved = apply_action(state, cmd.move_shard("0", target="e2"))
    apply_ok(state, cmd.park("0"))
    acknowledge_release(state, "0")
    unparked = apply_action(state, cmd.unpark("0"))
    apply_ok(state, cmd.retire("0"))
    for event in (unpinned, moved, unparked):
        assert expect_refusal(state, undo_command(event)).reason is Reason.SHARD_NOT_FOUND


def pause_command(**fields) -> commands.PauseBalancer:
    """A pause by another operator than the one who undoes actions."""
    return replace(cmd.pause_balancer(**fields), by="me")


def test_undo_pause_and_resume() -> None:
    state = state_without_executors()
    event = apply_action(state, pause_command(reason="r"))
    undo_event = apply_undo(state, event)
    assert (undo_event.kind, namespace_of(state).info.pause) == (EventKind.BALANCER_RESUMED, None)
    apply_undo(state, undo_event)
    assert namespace_of(state).info.pause == Pause(reason="r", by="ops", since_ms=UNDO_MS)


def test_undo_pause_restores_unexpired_previous_pause() -> None:
    state = state_without_executors()
    apply_ok(state, pause_command(until_ms=UNDO_MS + 1, reason="long"))
    event = apply_action(state, pause_command(at_ms=AT_MS + 1))
    apply_undo(state, event)
    assert namespace_of(state).info.pause == Pause(
        reason="long", by="ops", since_ms=UNDO_MS, until_ms=UNDO_MS + 1
    )
    # This time the replaced pause has expired, so the undo resumes balancing.
    apply_ok(state, pause_command(until_ms=UNDO_MS, reason="short"))
    event = apply_action(state, pause_command(at_ms=AT_MS + 2))
    assert apply_undo(state, event).kind is EventKind.BALANCER_RESUMED


def test_a_resume_cannot_be_undone_if_the_pause_has_expired() -> None:
    state = state_without_executors()
    apply_ok(state, pause_command(until_ms=UNDO_MS))
    resumed = apply_action(state, commands.ResumeBalancer(namespace=NS, by="me", at_ms=AT_MS))
    assert "over by now" in expect_refusal(state, undo_command(resumed)).detail


def test_a_policy_change_can_be_undone_unless_the_policy_changed_again() -> None:
    state = state_without_executors(policy=Policy(lease_ttl_s=10.0))
    event = apply_action(state, cmd.set_policy(Policy(lease_ttl_s=5.0)))
    undo_event = apply_undo(state, event, reason="too short")
    assert namespace_of(state).info.policy == Policy(lease_ttl_s=10.0)
    assert (undo_event.reason, undo_event.detail) == ("too short", "lease_ttl_s 5.0 -> 10.0")
    # The creation, the change and the undo each made a version.
    assert namespace_of(state).info.policy_version == 3
    # The undo itself changed the policy, so the same event cannot be undone again.
    outcome = expect_refusal(state, undo_command(event))
    assert outcome.reason is Reason.CONFLICT
    assert f"event {undo_event.id}" in outcome.detail


def test_only_reversible_actions_can_be_undone() -> None:
    state = state_with(executors=2, shards=2)
    # No event has the id 1. Joins and evictions have events, but cannot be undone.
    assert expect_refusal(state, cmd.undo(event_id=1)).reason is Reason.EVENT_NOT_FOUND
    joined = next(iter(namespace_of(state).events))
    assert expect_refusal(state, undo_command(joined)).reason is Reason.CONFLICT
    apply_ok(state, cmd.evict("e1"))
    evicted = last_event(state)
    assert evicted.kind is EventKind.EXECUTOR_EVICTED
    assert "no order that can be taken back" in expect_refusal(state, undo_command(evicted)).detail


def test_expired_action_cannot_be_undone() -> None:
    state = state_with(executors=2, shards=2)
    event = apply_action(state, replace(cmd.drain("e1"), until_ms=AT_MS + 1))
    apply_ok(state, commands.ExpireActions(namespace=NS, at_ms=AT_MS + 1))
    assert "(drain_ended) came after it" in expect_refusal(state, undo_command(event)).detail


def test_unrelated_actions_do_not_block_undo() -> None:
    state = state_with(executors=2, shards=4)
    event = apply_action(state, cmd.pin("0", "e1"))
    for other in (
        cmd.pin("1", "e1"),
        cmd.park("0"),
        cmd.cordon("e1"),
        cmd.move_shard("2", target="e2"),
        cmd.drain("e2"),
        pause_command(),
    ):
        apply_ok(state, other)
    apply_undo(state, event)
    assert shard_record(state, "0").pin is None


def test_a_dry_run_of_an_undo_changes_nothing() -> None:
    state = state_with(executors=2, shards=2)
    event = apply_action(state, cmd.pin("0", "e1"))
    before = state.image()
    dry_run_outcome = state.check(undo_command(event))
    assert dry_run_outcome == commands.Applied(resource="0")
    assert state.image() == before


def test_undo_without_effect_is_refused() -> None:
    state = state_with(executors=2, shards=2)
    event = apply_action(state, cmd.park("0"))
    acknowledge_release(state, "0")
    # Unpark the shard without a command, whose event would block the undo. That means changing its
    # record, and adding its key to `placeable`, the index of unassigned shards.
    namespace_of(state).shards["0"] = shard_record(state, "0").replace(
        fate=None, state=ShardState.VACANT
    )
    namespace_of(state).placeable["0"] = None
    assert "is over" in expect_refusal(state, undo_command(event)).detail


# Repeating a drain or cordon changes its expiry, but only if the command sets `replaces_expiry`.


@pytest.mark.parametrize("build_command", [cmd.drain, cmd.cordon])
@pytest.mark.parametrize("first_until_ms", [None, UNDO_MS])
def test_a_repeat_with_the_same_expiry_or_without_replaces_expiry_changes_nothing(
    build_command, first_until_ms
):
    state = state_with(executors=1, shards=0)
    first = replace(build_command("e1"), until_ms=first_until_ms, replaces_expiry=True)
    apply_ok(state, first)
    before = state.image()
    apply_ok(state, first)
    apply_ok(state, replace(first, until_ms=2 * UNDO_MS, reason="longer", replaces_expiry=False))
    assert state.image() == before


@pytest.mark.parametrize("build_command", [cmd.drain, cmd.cordon])
@pytest.mark.parametrize(
    ("first_until_ms", "is_restored"), [(None, True), (UNDO_MS + 1, True), (UNDO_MS, False)]
)
def test_undo_of_a_changed_expiry_restores_the_first_one_unless_it_has_passed(
    build_command, first_until_ms, is_restored
):
    state = state_with(executors=3, shards=12)
    namespace = namespace_of(state)
    records = namespace.drains if build_command is cmd.drain else namespace.cordons
    target = (TargetKind.HOST, "h")
    first = replace(
        build_command("h", TargetKind.HOST), until_ms=first_until_ms, replaces_expiry=True
    )
    extension = replace(first, until_ms=2 * UNDO_MS, reason="longer")
    apply_ok(state, first)
    original = records[target]
    event = apply_action(state, extension)
    assert records[target] == replace(original, until_ms=2 * UNDO_MS)
    apply_undo(state, event)
    assert records.get(target) == (original if is_restored else None)
