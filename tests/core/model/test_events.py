"""The events that each command emits. A repeated command that changes nothing emits none.

Events tell operators what happened in a namespace. `state_with` gives the shards "0", "1", … to the
executors e1, e2, … in turn. e1 runs on host h1, and its incarnations are e1-1, e1-2 and so on.

With `WARMUP_POLICY`, a handoff's target first warms the shard up. A release is overdue if the owner
did not stop the shard in time, and the handoff can then be finished without it. `start_handoff`
gives the cause "balance" by default, and `state.check` is a dry run of a command.

A restarted executor *inherits* its previous incarnation's shards once that one can no longer run
them. An event's `by` is the operator who acted.
"""

from dataclasses import replace
from typing import NamedTuple

import pytest

from coordinator.core import commands
from coordinator.core.model.events import Event, EventKind
from coordinator.core.model.policy import BalancerPolicy, Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import (
    CloseCause,
    ExecutorStatus,
    HandoffStart,
    NamespaceKind,
    TargetKind,
)
from tests.core import command_builders as cmd
from tests.core.builders import (
    WARMUP_POLICY,
    abort_handoff,
    acknowledge_release,
    all_events,
    apply_and_get_events,
    apply_ok,
    epoch_of,
    events_after_revision,
    expect_refusal,
    finish_overdue_release,
    mark_release_overdue,
    namespace_of,
    start_handoff,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import AT_MS, NS


class Summary(NamedTuple):
    """The main fields of an event."""

    kind: EventKind
    shard: str | None = None
    executor: str | None = None
    target: str | None = None
    cause: str = ""
    shard_count: int = 1


def summaries(events: list[Event]) -> list[Summary]:
    return [Summary(e.kind, e.shard, e.executor, e.target, e.cause, e.count) for e in events]


# Executors.


def test_join_event_has_host_and_incarnation() -> None:
    state = state_without_executors(shards=3)
    (event,) = apply_and_get_events(state, cmd.join("e1"))
    assert event == Event(
        id=event.id,
        at_ms=AT_MS,
        kind=EventKind.EXECUTOR_JOINED,
        executor="e1",
        host="h1",
        detail="e1-1",
    )
    # A repeated join emits nothing.
    assert apply_and_get_events(state, cmd.join("e1")) == []


def test_restart_and_inheritance_emit_events() -> None:
    state = state_with(executors=1, shards=3)
    restarted = apply_and_get_events(state, cmd.join("e1", incarnation="e1-2"))
    assert summaries(restarted) == [
        Summary(EventKind.EXECUTOR_RESTARTED, executor="e1", shard_count=3)
    ]
    assert restarted[0].detail == "e1-2 after e1-1"
    events = apply_and_get_events(state, cmd.inherit_shards("e1"))
    assert summaries(events) == [Summary(EventKind.SHARDS_INHERITED, executor="e1", shard_count=3)]
    # The predecessor is known to be dead, so its shards are inherited in the same command.
    events = apply_and_get_events(
        state, cmd.join("e1", incarnation="e1-3", predecessor_dead="e1-2")
    )
    assert [e.kind for e in events] == [EventKind.EXECUTOR_RESTARTED, EventKind.SHARDS_INHERITED]


def test_loss_and_leave_emit_one_event_each() -> None:
    state = state_with(executors=3, shards=9)
    events = apply_and_get_events(state, cmd.close_incarnation("e1", new_owners=[("0", "e2")]))
    assert summaries(events) == [
        Summary(EventKind.EXECUTOR_LOST, executor="e1", cause="expired", shard_count=3)
    ]
    # e2 has its own three shards and shard 0.
    events = apply_and_get_events(state, cmd.close_incarnation("e2", cause=CloseCause.LEFT))
    assert summaries(events) == [
        Summary(EventKind.EXECUTOR_LEFT, executor="e2", cause="left", shard_count=4)
    ]


def test_leaving_and_becoming_active_again_are_each_emitted_once() -> None:
    state = state_with(executors=2, shards=4)
    events = apply_and_get_events(state, cmd.announce_leaving("e1"))
    assert summaries(events) == [Summary(EventKind.EXECUTOR_LEAVING, executor="e1", shard_count=2)]
    assert apply_and_get_events(state, cmd.announce_leaving("e1")) == []
    command = cmd.update_profile("e1", status=ExecutorStatus.ACTIVE)
    events = apply_and_get_events(state, command, command)
    assert summaries(events) == [Summary(EventKind.EXECUTOR_STAYING, executor="e1", shard_count=2)]


def test_eviction_emits_request_and_completion() -> None:
    state = state_with(executors=2, shards=4)
    action = replace(cmd.evict("e1"), by="ops", reason="sick", at_ms=7)
    (event,) = apply_and_get_events(state, action)
    assert event.kind == EventKind.EXECUTOR_EVICTED
    assert event.by == "ops"
    assert event.reason == "sick"
    assert event.at_ms == 7
    assert apply_and_get_events(state, action) == []
    events = apply_and_get_events(state, cmd.close_incarnation("e1", cause=CloseCause.EVICTED))
    assert summaries(events) == [
        Summary(EventKind.EXECUTOR_CLOSED, executor="e1", cause="evicted", shard_count=2)
    ]


def test_evicted_successor_closes_when_predecessor_expires() -> None:
    state = state_with(executors=2, shards=4)
    # e1-2 is evicted while it still waits for the lease of e1-1, so it inherits nothing.
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    apply_ok(state, cmd.evict("e1"))
    events = apply_and_get_events(state, cmd.inherit_shards("e1"))
    assert [e.kind for e in events] == [EventKind.EXECUTOR_CLOSED]


def test_lost_target_emits_handoff_abort() -> None:
    state = state_with(executors=3, shards=3)
    start_handoff(state, "0", target="e2")
    # e2 is lost while shard 0 is moving to it.
    lost = apply_and_get_events(state, cmd.close_incarnation("e2"))
    assert Summary(
        EventKind.HANDOFF_ABORTED, shard="0", executor="e1", target="e2", cause="balance"
    ) in summaries(lost)


# Shards.


def test_placements_share_one_event() -> None:
    state = state_with(executors=2, shards=100, are_placed=False)
    many = cmd.assign_shards(*((str(n), f"e{n % 2 + 1}") for n in range(90)))
    one = cmd.assign_shards(("91", "e2"))
    # An event for many shards has only their number.
    events = apply_and_get_events(state, many)
    assert summaries(events) == [Summary(EventKind.SHARDS_PLACED, cause="placed", shard_count=90)]
    # An event for one shard names it, its owner and its epoch.
    single = apply_and_get_events(state, one)
    assert summaries(single) == [
        Summary(EventKind.SHARDS_PLACED, shard="91", target="e2", cause="placed")
    ]
    assert single[0].epoch == epoch_of(state, "91")
    # Repeating the placement emits nothing.
    assert apply_and_get_events(state, one) == []


def test_handoff_emits_start_and_finish() -> None:
    state = state_with(executors=2, shards=2)
    revision = namespace_of(state).revision
    start_handoff(state, "0", target="e2", cause=Cause.DRAIN)
    started = events_after_revision(state, revision)
    assert summaries(started) == [
        Summary(EventKind.HANDOFF_STARTED, shard="0", executor="e1", target="e2", cause="drain")
    ]
    finished = apply_and_get_events(
        state, cmd.acknowledge("e1", released=[("0", epoch_of(state, "0"))])
    )
    assert summaries(finished) == [
        Summary(EventKind.HANDOFF_FINISHED, shard="0", executor="e1", target="e2", cause="drain")
    ]
    assert finished[0].epoch == epoch_of(state, "0")


def test_bulk_move_emits_one_event() -> None:
    state = state_with(executors=2, shards=500)
    epochs = [(key, epoch_of(state, key)) for key in sorted(namespace_of(state).owned("e1"))]
    moves = tuple(HandoffStart(key, epoch, target="e2", cause=Cause.DRAIN) for key, epoch in epochs)
    command = commands.StartHandoffs(namespace=NS, moves=moves, at_ms=AT_MS)
    events = apply_and_get_events(state, command)
    assert summaries(events) == [
        Summary(
            EventKind.HANDOFF_STARTED, executor="e1", target="e2", cause="drain", shard_count=250
        )
    ]
    acknowledged = cmd.acknowledge("e1", released=epochs)
    events = apply_and_get_events(state, acknowledged)
    assert summaries(events) == [
        Summary(
            EventKind.HANDOFF_FINISHED, executor="e1", target="e2", cause="drain", shard_count=250
        )
    ]


def test_abort_event_has_reason() -> None:
    state = state_with(executors=2, shards=2, policy=WARMUP_POLICY)
    start_handoff(state, "0", target="e2")
    revision = namespace_of(state).revision
    abort_handoff(state, "0")
    (event,) = events_after_revision(state, revision)
    assert (event.kind, event.executor, event.target) == (EventKind.HANDOFF_ABORTED, "e1", "e2")
    assert event.detail == "its time is over, or its target closed"


def test_failed_warmup_and_cordoned_target_each_emit_a_handoff_abort() -> None:
    state = state_with(executors=2, shards=2, policy=WARMUP_POLICY)
    # The target fails to warm the shard up.
    start_handoff(state, "0", target="e2")
    failed = apply_and_get_events(
        state, cmd.acknowledge("e2", failed=[("0", epoch_of(state, "0"))])
    )
    assert [e.kind for e in failed] == [EventKind.START_FAILED, EventKind.HANDOFF_ABORTED]
    # The target warms the shard up, but was cordoned meanwhile.
    start_handoff(state, "0", target="e2")
    apply_ok(state, cmd.cordon("e2"))
    events = apply_and_get_events(
        state, cmd.acknowledge("e2", prepared=[("0", epoch_of(state, "0"))])
    )
    assert summaries(events) == [
        Summary(EventKind.HANDOFF_ABORTED, shard="0", executor="e1", target="e2", cause="balance")
    ]


def test_failed_start_event_names_executor() -> None:
    state = state_with(executors=2, shards=2)
    failed = apply_and_get_events(
        state, cmd.acknowledge("e1", failed=[("0", epoch_of(state, "0"))])
    )
    assert summaries(failed) == [Summary(EventKind.START_FAILED, shard="0", executor="e1")]


def test_overdue_release_is_emitted_once_and_then_its_finish() -> None:
    state = state_with(executors=2, shards=2)
    start_handoff(state, "0", target="e2")
    revision = namespace_of(state).revision
    mark_release_overdue(state, "0")
    mark_release_overdue(state, "0")
    finish_overdue_release(state, "0")
    assert summaries(events_after_revision(state, revision)) == [
        Summary(EventKind.HANDOFF_OVERDUE, shard="0", executor="e1", target="e2", cause="balance"),
        Summary(EventKind.HANDOFF_FINISHED, shard="0", executor="e1", target="e2", cause="balance"),
    ]


def test_move_event_has_operator_and_reason() -> None:
    state = state_with(executors=2, shards=2)
    action = replace(cmd.move_shard("0", target="e2"), by="ops", reason="hot")
    events = apply_and_get_events(state, action)
    assert summaries(events) == [
        Summary(EventKind.MOVE_ORDERED, shard="0", executor="e1", target="e2"),
        Summary(EventKind.HANDOFF_STARTED, shard="0", executor="e1", target="e2", cause="operator"),
    ]
    assert (events[0].by, events[0].reason) == ("ops", "hot")
    assert apply_and_get_events(state, action) == []


def test_moving_unassigned_shard_emits_placement() -> None:
    state = state_with(executors=2, shards=2, are_placed=False)
    events = apply_and_get_events(state, cmd.move_shard("0", target="e2"))
    assert [e.kind for e in events] == [EventKind.MOVE_ORDERED, EventKind.SHARDS_PLACED]


def test_park_emits_request_and_completion() -> None:
    state = state_with(executors=2, shards=2)
    # The request emits one event, and none if it is repeated.
    park = replace(cmd.park("0", note="poison"), by="ops", at_ms=5)
    (event,) = apply_and_get_events(state, park)
    assert event.kind == EventKind.SHARD_PARKED
    assert event.by == "ops"
    assert event.reason == "poison"
    assert event.at_ms == 5
    assert apply_and_get_events(state, park) == []
    # The owner's stop emits a finished handoff without a target.
    revision = namespace_of(state).revision
    acknowledge_release(state, "0")
    (stopped,) = events_after_revision(state, revision)
    assert stopped.kind == EventKind.HANDOFF_FINISHED
    assert stopped.target is None
    assert stopped.detail == "parked"


def test_unpark_is_emitted_once_with_operator_and_reason() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.park("0"))
    acknowledge_release(state, "0")
    (event,) = apply_and_get_events(state, replace(cmd.unpark("0"), by="ops", reason="fixed"))
    assert (event.kind, event.by, event.reason) == (EventKind.SHARD_UNPARKED, "ops", "fixed")
    assert apply_and_get_events(state, cmd.unpark("0")) == []


def test_retirement_is_emitted_once() -> None:
    state = state_with(executors=2, shards=2, kind=NamespaceKind.OPEN)
    (event,) = apply_and_get_events(state, replace(cmd.retire("0"), by="ops"))
    assert (event.kind, event.shard, event.by) == (EventKind.SHARD_RETIRED, "0", "ops")
    assert apply_and_get_events(state, cmd.retire("0")) == []
    revision = namespace_of(state).revision
    acknowledge_release(state, "0")
    (event,) = events_after_revision(state, revision)
    assert (event.kind, event.shard, event.detail) == (EventKind.HANDOFF_FINISHED, "0", "retired")


def test_pin_events_have_operator_and_reason() -> None:
    state = state_with(executors=2, shards=2)
    # The event's executor is the current owner.
    (event,) = apply_and_get_events(state, replace(cmd.pin("0", "e2", note="cache"), by="ops"))
    assert event.kind == EventKind.SHARD_PINNED
    assert event.shard == "0"
    assert event.executor == "e1"
    assert event.target == "e2"
    assert event.by == "ops"
    assert event.reason == "cache"
    assert apply_and_get_events(state, cmd.pin("0", "e2", note="cache")) == []
    events = apply_and_get_events(state, cmd.unpin("0"))
    assert [e.kind for e in events] == [EventKind.SHARD_UNPINNED]
    assert apply_and_get_events(state, cmd.unpin("0")) == []


# Operator actions.


@pytest.mark.parametrize(
    ("begin", "end", "begin_kind", "end_kind"),
    [
        (cmd.drain, cmd.undrain, EventKind.DRAIN_STARTED, EventKind.DRAIN_ENDED),
        (cmd.cordon, cmd.uncordon, EventKind.CORDON_STARTED, EventKind.CORDON_ENDED),
    ],
)
def test_drain_and_cordon_events_name_target(begin, end, begin_kind, end_kind) -> None:
    state = state_with(executors=2, shards=4)
    begin_command = replace(begin("e1"), by="ops")
    # Each command is applied twice but emits one event. Its count is e1's two shards.
    (event,) = apply_and_get_events(state, begin_command, begin_command)
    assert event.kind == begin_kind
    assert event.executor == "e1"
    assert event.host is None
    assert event.by == "ops"
    assert event.count == 2
    command = replace(end("e1"), by="ops", reason="done", at_ms=9)
    (event,) = apply_and_get_events(state, command, command)
    assert (event.kind, event.by, event.reason, event.at_ms) == (end_kind, "ops", "done", 9)
    # An action on a host names the host instead of an executor.
    (event,) = apply_and_get_events(state, begin("h2", TargetKind.HOST))
    assert (event.executor, event.host, event.count) == (None, "h2", 2)


def test_policy_event_lists_changed_fields() -> None:
    state = state_without_executors(shards=1)
    policy = Policy(lease_ttl_s=5.0, balancer=BalancerPolicy(interval_s=9.0))
    (event,) = apply_and_get_events(state, replace(cmd.set_policy(policy), by="ops"))
    assert (event.kind, event.by) == (EventKind.POLICY_CHANGED, "ops")
    assert event.detail == "lease_ttl_s 10.0 -> 5.0, balancer.interval_s 5.0 -> 9.0"
    assert apply_and_get_events(state, cmd.set_policy(policy)) == []


def test_pause_emits_events() -> None:
    state = state_without_executors(shards=1)
    pause = commands.PauseBalancer(namespace=NS, reason="fair", by="ops", at_ms=1)
    resume = commands.ResumeBalancer(namespace=NS, reason="over", by="ops", at_ms=2)
    events = apply_and_get_events(state, pause, pause, resume, resume)
    assert [(e.kind, e.by, e.reason) for e in events] == [
        (EventKind.BALANCER_PAUSED, "ops", "fair"),
        (EventKind.BALANCER_RESUMED, "ops", "over"),
    ]


# Commands without events.


def test_refusals_and_dry_runs_leave_no_event() -> None:
    state = state_with(executors=2, shards=2)
    before = all_events(state)
    expect_refusal(state, cmd.move_shard("0", target="e9"))
    expect_refusal(state, cmd.close_incarnation("e9"))
    for entry in (cmd.move_shard("0", target="e2"), cmd.park("0"), cmd.drain("e1"), cmd.join("e9")):
        assert isinstance(state.check(entry), commands.Applied)
    assert all_events(state) == before


def test_idempotent_retry_emits_no_second_event() -> None:
    state = state_with(executors=2, shards=2)
    move = cmd.with_idempotency_key(cmd.move_shard("0", target="e2"))
    # One event is for the operator's action, and one for the start of the handoff.
    assert len(apply_and_get_events(state, move)) == 2
    assert apply_and_get_events(state, move) == []
