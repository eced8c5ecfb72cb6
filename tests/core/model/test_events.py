"""The events that each command emits, and the limits of the event log.

Events tell operators what happened in a namespace; a repeated command that changes nothing emits
none. An event's id combines the revision of its commit with an index, and `position_at(revision)`
is the position after all events of that revision. In `state_with(executors, shards)`, shards are
dealt to e1, e2, ... in turn, so e1 owns shard 0.

`start` begins a handoff and `release` acknowledges the owner's stop. With the `WARMUP_POLICY`
policy, the target first warms the shard up. `overdue` marks a stop that missed its deadline, and
`finish_overdue_release` then completes the handoff without the owner. `close` removes an executor,
and `cmd.inherit_shards` passes shards to its next incarnation.

`apply_ok` and `expect_refusal` apply a command and assert that outcome. `cmd.acknowledge` builds an
executor's acknowledgement from (key, epoch) pairs. `namespace_of(state).events` is the event log,
an `EventRing`. `state.check` is a dry run.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.model.events import (
    EVENTS_MAX,
    EVENTS_PER_KIND_MAX,
    TEXT_CHARS_MAX,
    Event,
    EventKind,
    EventRing,
    position_at,
    revision_of,
    summarize,
)
from coordinator.core.model.policy import BalancerPolicy, Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import (
    Claim,
    CloseCause,
    HandoffStart,
    NamespaceKind,
    Placement,
    TargetKind,
)
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.transaction import Transaction
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    WARMUP_POLICY,
    abort_handoff,
    acknowledge_release,
    apply_ok,
    epoch_of,
    expect_refusal,
    finish_overdue_release,
    mark_release_overdue,
    namespace_of,
    start_handoff,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import AT_MS, NS


def all_events(state: ClusterState) -> list[Event]:
    return list(namespace_of(state).events)


def apply_and_get_events(state: ClusterState, *entries: commands.Entry) -> list[Event]:
    """Apply the commands and return their events."""
    position = position_at(namespace_of(state).revision)
    for entry in entries:
        apply_ok(state, entry)
    return list(namespace_of(state).events.after(position))


def summary_of(events: list[Event]) -> list[tuple[object, ...]]:
    """Each event as (kind, shard, executor, target, cause, number of shards affected)."""
    return [(e.kind, e.shard, e.executor, e.target, e.cause, e.count) for e in events]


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
    assert summary_of(restarted) == [(EventKind.EXECUTOR_RESTARTED, None, "e1", None, "", 3)]
    assert restarted[0].detail == "e1-2 after e1-1"
    assert summary_of(apply_and_get_events(state, cmd.inherit_shards("e1"))) == [
        (EventKind.SHARDS_INHERITED, None, "e1", None, "", 3)
    ]
    # The predecessor is known to be dead, so its shards are inherited in the same command.
    proven = apply_and_get_events(
        state, cmd.join("e1", incarnation="e1-3", predecessor_dead="e1-2")
    )
    assert [e.kind for e in proven] == [EventKind.EXECUTOR_RESTARTED, EventKind.SHARDS_INHERITED]


def test_loss_and_leave_emit_one_event_each() -> None:
    state = state_with(executors=3, shards=9)
    assert summary_of(
        apply_and_get_events(state, cmd.close_incarnation("e1", new_owners=[("0", "e2")]))
    ) == [(EventKind.EXECUTOR_LOST, None, "e1", None, "expired", 3)]
    # e2 has its own three shards and shard 0.
    assert summary_of(
        apply_and_get_events(state, cmd.close_incarnation("e2", cause=CloseCause.LEFT))
    ) == [(EventKind.EXECUTOR_LEFT, None, "e2", None, "left", 4)]


def test_leaving_and_becoming_active_again_are_each_emitted_once() -> None:
    state = state_with(executors=2, shards=4)
    assert summary_of(apply_and_get_events(state, cmd.announce_leaving("e1"))) == [
        (EventKind.EXECUTOR_LEAVING, None, "e1", None, "", 2)
    ]
    assert apply_and_get_events(state, cmd.announce_leaving("e1")) == []
    command = cmd.update_profile("e1")
    assert summary_of(apply_and_get_events(state, command, command)) == [
        (EventKind.EXECUTOR_STAYING, None, "e1", None, "", 2)
    ]


def test_eviction_emits_request_and_completion() -> None:
    state = state_with(executors=2, shards=4)
    action = replace(cmd.evict("e1"), by="ops", reason="sick", at_ms=7)
    (event,) = apply_and_get_events(state, action)
    assert (event.kind, event.by, event.reason, event.at_ms) == (
        EventKind.EXECUTOR_EVICTED,
        "ops",
        "sick",
        7,
    )
    assert apply_and_get_events(state, action) == []
    assert summary_of(
        apply_and_get_events(state, cmd.close_incarnation("e1", cause=CloseCause.EVICTED))
    ) == [(EventKind.EXECUTOR_CLOSED, None, "e1", None, "evicted", 2)]


def test_evicted_successor_closes_when_predecessor_expires() -> None:
    state = state_with(executors=2, shards=4)
    # e1-2 is evicted while it still waits for the lease of e1-1, so it inherits nothing.
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    apply_ok(state, cmd.evict("e1"))
    assert [e.kind for e in apply_and_get_events(state, cmd.inherit_shards("e1"))] == [
        EventKind.EXECUTOR_CLOSED
    ]


def test_lost_target_emits_handoff_abort() -> None:
    state = state_with(executors=3, shards=3)
    start_handoff(state, "0", target="e2")
    # e2 is lost while shard 0 is moving to it.
    lost = apply_and_get_events(state, cmd.close_incarnation("e2"))
    assert (EventKind.HANDOFF_ABORTED, "0", "e1", "e2", "balance", 1) in summary_of(lost)


# Shards.


def test_placements_share_one_event() -> None:
    state = state_with(executors=2, shards=100, are_placed=False)

    def assign(*keys: int) -> commands.AssignShards:
        return commands.AssignShards(
            namespace=NS,
            placements=tuple(Placement(str(k), f"e{k % 2 + 1}") for k in keys),
            cause=Cause.PLACED,
            at_ms=AT_MS,
        )

    # An event for many shards has only their number.
    assert summary_of(apply_and_get_events(state, assign(*range(90)))) == [
        (EventKind.SHARDS_PLACED, None, None, None, "placed", 90)
    ]
    # An event for one shard names it, its owner and its epoch.
    single = apply_and_get_events(state, assign(91))
    assert summary_of(single) == [(EventKind.SHARDS_PLACED, "91", None, "e2", "placed", 1)]
    assert single[0].epoch == epoch_of(state, "91")
    # Repeating the placement emits nothing.
    assert apply_and_get_events(state, assign(91)) == []


def test_handoff_emits_start_and_finish() -> None:
    state = state_with(executors=2, shards=2)
    started = apply_and_get_events(
        state,
        commands.StartHandoffs(
            namespace=NS,
            moves=(HandoffStart("0", epoch_of(state, "0"), "e2", Cause.DRAIN),),
            at_ms=AT_MS,
        ),
    )
    assert summary_of(started) == [(EventKind.HANDOFF_STARTED, "0", "e1", "e2", "drain", 1)]
    finished = apply_and_get_events(
        state, cmd.acknowledge("e1", released=[("0", epoch_of(state, "0"))])
    )
    assert summary_of(finished) == [(EventKind.HANDOFF_FINISHED, "0", "e1", "e2", "drain", 1)]
    assert finished[0].epoch == epoch_of(state, "0")


def test_abort_event_has_reason() -> None:
    state = state_with(executors=2, shards=2, policy=WARMUP_POLICY)
    start_handoff(state, "0", target="e2")
    position = position_at(namespace_of(state).revision)
    abort_handoff(state, "0")
    (event,) = namespace_of(state).events.after(position)
    assert (event.kind, event.executor, event.target) == (EventKind.HANDOFF_ABORTED, "e1", "e2")
    assert event.detail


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
    assert summary_of(events) == [(EventKind.HANDOFF_ABORTED, "0", "e1", "e2", "balance", 1)]


def test_failed_start_event_names_executor() -> None:
    state = state_with(executors=2, shards=2)
    failed = apply_and_get_events(
        state, cmd.acknowledge("e1", failed=[("0", epoch_of(state, "0"))])
    )
    assert summary_of(failed) == [(EventKind.START_FAILED, "0", "e1", None, "", 1)]


def test_overdue_release_is_emitted_once_and_then_its_finish() -> None:
    state = state_with(executors=2, shards=2)
    start_handoff(state, "0", target="e2")
    position = position_at(namespace_of(state).revision)
    mark_release_overdue(state, "0")
    mark_release_overdue(state, "0")
    finish_overdue_release(state, "0")
    assert summary_of(list(namespace_of(state).events.after(position))) == [
        (EventKind.HANDOFF_OVERDUE, "0", "e1", "e2", "balance", 1),
        (EventKind.HANDOFF_FINISHED, "0", "e1", "e2", "balance", 1),
    ]


def test_move_event_has_operator_and_reason() -> None:
    state = state_with(executors=2, shards=2)
    action = replace(cmd.move_shard("0", target="e2"), by="ops", reason="hot")
    events = apply_and_get_events(state, action)
    assert summary_of(events) == [
        (EventKind.MOVE_ORDERED, "0", "e1", "e2", "", 1),
        (EventKind.HANDOFF_STARTED, "0", "e1", "e2", "operator", 1),
    ]
    assert (events[0].by, events[0].reason) == ("ops", "hot")
    assert apply_and_get_events(state, action) == []


def test_moving_unassigned_shard_emits_placement() -> None:
    state = state_with(executors=2, shards=2, are_placed=False)
    assert [e.kind for e in apply_and_get_events(state, cmd.move_shard("0", target="e2"))] == [
        EventKind.MOVE_ORDERED,
        EventKind.SHARDS_PLACED,
    ]


def test_park_emits_request_and_completion() -> None:
    state = state_with(executors=2, shards=2)
    # The request emits one event, and none if it is repeated.
    parked = replace(cmd.park("0", note="poison"), by="ops", at_ms=5)
    (event,) = apply_and_get_events(state, parked)
    assert (event.kind, event.by, event.reason, event.at_ms) == (
        EventKind.SHARD_PARKED,
        "ops",
        "poison",
        5,
    )
    assert apply_and_get_events(state, parked) == []
    # The owner's stop emits a finished handoff without a target.
    position = position_at(namespace_of(state).revision)
    acknowledge_release(state, "0")
    (stopped,) = namespace_of(state).events.after(position)
    assert (stopped.kind, stopped.target, stopped.detail) == (
        EventKind.HANDOFF_FINISHED,
        None,
        "parked",
    )
    # Unparking also emits one event, and none if it is repeated.
    (event,) = apply_and_get_events(state, replace(cmd.unpark("0"), by="ops", reason="fixed"))
    assert (event.kind, event.by, event.reason) == (EventKind.SHARD_UNPARKED, "ops", "fixed")
    assert apply_and_get_events(state, cmd.unpark("0")) == []


def test_retirement_is_emitted_once() -> None:
    state = state_with(executors=2, shards=2, kind=NamespaceKind.OPEN)
    (event,) = apply_and_get_events(state, replace(cmd.retire("0"), by="ops"))
    assert (event.kind, event.shard, event.by) == (EventKind.SHARD_RETIRED, "0", "ops")
    assert apply_and_get_events(state, cmd.retire("0")) == []
    position = position_at(namespace_of(state).revision)
    acknowledge_release(state, "0")
    (entry,) = namespace_of(state).events.after(position)
    assert (entry.kind, entry.shard, entry.detail) == (EventKind.HANDOFF_FINISHED, "0", "retired")


def test_pin_events_have_operator_and_reason() -> None:
    state = state_with(executors=2, shards=2)
    # The builder `cmd.pin` gives the reason "cache". The event's executor is the current owner.
    (event,) = apply_and_get_events(state, replace(cmd.pin("0", "e2"), by="ops"))
    assert (event.kind, event.shard, event.executor, event.target, event.by, event.reason) == (
        EventKind.SHARD_PINNED,
        "0",
        "e1",
        "e2",
        "ops",
        "cache",
    )
    assert apply_and_get_events(state, cmd.pin("0", "e2")) == []
    assert [e.kind for e in apply_and_get_events(state, cmd.unpin("0"))] == [
        EventKind.SHARD_UNPINNED
    ]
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
    # Each command is applied twice but emits one event. Its count is e1's two shards.
    (event,) = apply_and_get_events(state, begin("e1"), begin("e1"))
    assert (event.kind, event.executor, event.host, event.by, event.count) == (
        begin_kind,
        "e1",
        None,
        "ops",
        2,
    )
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
    assert [
        (e.kind, e.by, e.reason) for e in apply_and_get_events(state, pause, pause, resume, resume)
    ] == [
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
    # `Once` gives a command an idempotency key. A move emits its order and its handoff's start.
    once = commands.Once(key="k", digest="d", command=cmd.move_shard("0", target="e2"))
    assert len(apply_and_get_events(state, once)) == 2
    assert apply_and_get_events(state, once) == []


# Event ids and limits.


def test_ids_are_unique_and_increase_even_across_a_recreated_namespace() -> None:
    state = state_with(executors=3, shards=6)
    start_handoff(state, "0", target="e2")
    acknowledge_release(state, "0")
    first = all_events(state)
    apply_ok(state, commands.DeleteNamespace(namespace=NS, force=True))
    apply_ok(state, cmd.create_namespace(NamespaceKind.FIXED, shard_count=2))
    apply_ok(state, cmd.join("e1"))
    ids = [event.id for event in first + all_events(state)]
    assert ids == sorted(set(ids))
    assert all(revision_of(event.id) <= namespace_of(state).revision for event in all_events(state))


def test_one_revision_has_enough_ids_for_the_most_events_that_a_commit_can_emit() -> None:
    # The right side is the number of ids that one revision has.
    assert len(EventKind) * EVENTS_PER_KIND_MAX <= position_at(0) + 1


def build_event(kind: EventKind, number: int, **changes: object) -> Event:
    return Event(at_ms=AT_MS, kind=kind, shard=str(number), executor="e1", **changes)  # type: ignore[arg-type]


def test_too_many_events_of_one_kind_in_a_commit_are_merged_into_one() -> None:
    events = [
        build_event(EventKind.HANDOFF_STARTED, n, target=f"e{n}")
        for n in range(EVENTS_PER_KIND_MAX)
    ]
    assert summarize(events) == events
    one_more = build_event(EventKind.HANDOFF_STARTED, EVENTS_PER_KIND_MAX, target="e2")
    other = build_event(EventKind.START_FAILED, 1)
    # The merged event keeps the executor, which all share, but neither shard nor target.
    assert summarize([*events, other, one_more]) == [
        Event(
            at_ms=AT_MS,
            kind=EventKind.HANDOFF_STARTED,
            executor="e1",
            count=EVENTS_PER_KIND_MAX + 1,
        ),
        other,
    ]


def test_bulk_move_emits_one_event() -> None:
    state = state_with(executors=2, shards=500)
    moves = tuple(
        HandoffStart(k, epoch_of(state, k), "e2", Cause.DRAIN) for k in keys_owned_by(state, "e1")
    )
    command = commands.StartHandoffs(namespace=NS, moves=moves, at_ms=AT_MS)
    assert summary_of(apply_and_get_events(state, command)) == [
        (EventKind.HANDOFF_STARTED, None, "e1", "e2", "drain", 250)
    ]
    claims = tuple(Claim(k, epoch_of(state, k)) for k in keys_owned_by(state, "e1"))
    acknowledged = replace(cmd.acknowledge("e1"), released=claims)
    assert summary_of(apply_and_get_events(state, acknowledged)) == [
        (EventKind.HANDOFF_FINISHED, None, "e1", "e2", "drain", 250)
    ]


def keys_owned_by(state: ClusterState, executor: str) -> list[str]:
    return sorted(namespace_of(state).owned(executor))


def test_routine_events_do_not_displace_others() -> None:
    """Routine events, such as handoffs, and all other events have separate limits."""
    ring = EventRing()
    ring.add(1, [build_event(EventKind.DRAIN_STARTED, 0)])
    for revision in range(2, EVENTS_MAX + 3):
        ring.add(revision, [build_event(EventKind.HANDOFF_STARTED, revision)])
    assert len(ring) == EVENTS_MAX + 1
    kinds = [event.kind for event in ring]
    # One handoff too many was added, so the oldest, of revision 2, is dropped. `forgotten` is the
    # id of the newest dropped event.
    assert kinds[0] is EventKind.DRAIN_STARTED
    assert revision_of(ring.forgotten) == 2
    assert ring.last_revision == EVENTS_MAX + 2
    # Filling the limit of the other events drops only the drain of revision 1. The newest dropped
    # event is therefore still that of revision 2.
    for revision in range(EVENTS_MAX + 3, 2 * EVENTS_MAX + 3):
        ring.add(revision, [build_event(EventKind.DRAIN_STARTED, revision)])
    assert len(ring) == 2 * EVENTS_MAX
    assert revision_of(ring.forgotten) == 2


def test_the_log_returns_the_events_after_an_id_or_a_revision() -> None:
    ring = EventRing()
    for revision in (5, 9):
        ring.add(
            revision,
            [build_event(EventKind.SHARD_PARKED, 1), build_event(EventKind.HANDOFF_STARTED, 2)],
        )
    ids = [event.id for event in ring]
    assert [revision_of(event_id) for event_id in ids] == [5, 5, 9, 9]
    assert [event.id for event in ring.after(ids[0])] == ids[1:]
    assert [event.id for event in ring.after(position_at(5))] == ids[2:]
    assert list(ring.after(position_at(9))) == []


def test_long_texts_are_cut() -> None:
    state = state_with(executors=1, shards=1)
    txn = Transaction(namespace_of(state), 1)
    txn.emit(EventKind.SHARD_PARKED, AT_MS, reason="x" * 5000, detail="y" * 5000)
    (event,) = txn.events
    assert (len(event.reason), len(event.detail)) == (TEXT_CHARS_MAX, TEXT_CHARS_MAX)


def test_snapshot_keeps_events_and_drop_marker() -> None:
    state = state_with(executors=2, shards=4)
    ring = namespace_of(state).events
    # Pretend that the events up to id 3 were dropped.
    ring.forgotten = 3
    restored = NamespaceState.from_image(namespace_of(state).image())
    assert list(restored.events) == all_events(state)
    assert (restored.events.forgotten, restored.events.last_revision) == (3, ring.last_revision)
    assert len(restored.events) == len(ring) == 3  # two joins and one placement
