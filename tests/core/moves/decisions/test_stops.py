"""How the leader times out and orders the stops of shards, and records the stops that fail.

In a handoff the owner must release (stop) the shard within 30 s. Otherwise the leader marks the
release as *overdue*, no longer renews that shard's lease, and finishes the release one lease later.
A heartbeat's `stopping` lists the shards whose stops are queued or still within their time, in the
owner's order. `plan_deadlines` returns the commands that are due at a given time.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on. A heartbeat is by default from e1-1, and is received at `NOW`, when
the leader's term begins. `AT_MS` is the wall-clock time that commands record.
"""

import json

import pytest

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.model.events import EventKind, StopFailure
from coordinator.core.model.policy import BalancerMode, Policy
from coordinator.core.model.shard import ShardState
from coordinator.core.model.types import Claim
from coordinator.core.moves.decisions.deadlines import next_deadline, plan_deadlines
from coordinator.core.moves.decisions.required_moves import plan_required_moves
from coordinator.core.tracking.intake import record_heartbeat
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    balancer_policy,
    epoch_of,
    mark_release_overdue,
    namespace_of,
    start_handoff,
    state_with,
)
from tests.core.command_builders import NS
from tests.core.controller_world import LEASE_EXPIRY_S
from tests.core.heartbeats import AT_MS, NOW, build_heartbeat


def failed_stop_events(state):
    return [event for event in namespace_of(state).events if event.kind is EventKind.STOP_FAILED]


def test_a_release_is_overdue_only_once_its_owner_no_longer_reports_it_as_stopping():
    state = state_with(executors=2, shards=2)
    namespace = namespace_of(state)
    soft = SoftState(namespace, NOW)
    start_handoff(state, "0", target="e2")
    soft.track_handoffs(namespace, NOW)
    # After 100 s the release is far past its 30 s, but the owner still reports the stop.
    record_heartbeat(namespace, soft, build_heartbeat(stopping=("0",)))
    assert plan_deadlines(namespace, soft, NOW + 100, AT_MS) == []
    # Nor does the leader schedule a wake-up for this release.
    assert next_deadline(namespace, soft, NOW + 100) is None
    # The next heartbeat lists no stop, although the release was not acknowledged.
    record_heartbeat(namespace, soft, build_heartbeat(sequence=2))
    (command,) = plan_deadlines(namespace, soft, NOW + 100, AT_MS)
    assert isinstance(command, commands.MarkOverdue)


def test_a_new_leader_waits_for_the_owner_before_it_marks_an_old_release():
    state = state_with(executors=2, shards=2)
    namespace = namespace_of(state)
    start_handoff(state, "0", target="e2")
    soft = SoftState(namespace, NOW)
    # The release began 100 s ago, but this leader has not heard from the owner. It waits for one
    # lease, which is 10 s.
    soft.handoffs.open["0", epoch_of(state, "0")] = (ShardState.RELEASING, NOW - 100)
    assert plan_deadlines(namespace, soft, NOW + 9, AT_MS) == []
    # After that lease, a command is due.
    assert plan_deadlines(namespace, soft, NOW + 10, AT_MS)


def test_the_controller_asks_to_be_woken_at_the_next_deadline_of_a_handoff() -> None:
    policy = balancer_policy(mode=BalancerMode.OFF, interval_s=100.0)
    state = state_with(executors=2, shards=2, policy=policy)
    controller = Controller(state, NOW)
    start_handoff(state, "0", target="e2")
    controller.step(state, NOW, AT_MS)
    soft = controller.soft_state(namespace_of(state), NOW)
    # Put off lease expiries and the next balancing pass, so that they cause no wake-up.
    soft.leases.begin_term([("e1", "e1-1"), ("e2", "e2-1")], ttl_s=100, now=NOW)
    soft.balancer.next_pass_at = NOW + 100

    overdue_at = NOW + policy.handoff.release_timeout_s
    assert controller.step(state, overdue_at - 0.5, AT_MS).wake_at == overdue_at
    mark_release_overdue(state, "0")
    controller.step(state, overdue_at, AT_MS)
    expires_at = overdue_at + LEASE_EXPIRY_S
    assert controller.step(state, expires_at - 0.4, AT_MS).wake_at == pytest.approx(expires_at)

    # e1 acknowledges the stop after all. While e2 starts the shard, steps are 0.25 s apart.
    now = expires_at - 0.3
    acknowledge_release(state, "0")
    assert controller.step(state, now, AT_MS).wake_at == pytest.approx(now + 0.25)
    # Once e2 reports that no start is pending, they are 1 s apart.
    soft.starts.confirm(build_heartbeat("e2"))
    now += 0.25
    assert controller.step(state, now, AT_MS).wake_at == pytest.approx(now + 1.0)
    assert (soft.handoffs.open, soft.handoffs.overdue) == ({}, {})


def test_a_leaving_executor_hands_off_stopped_shards_first_and_the_rest_in_its_stop_order():
    state = state_with(executors=2, shards=8, policy=Policy(drain_in_flight=3))
    namespace = namespace_of(state)
    soft = SoftState(namespace, NOW)
    first, second, third, stopped = sorted(namespace.owned("e1"))
    # A leaving executor's shard that is missing from `stopping` counts as already stopped.
    record_heartbeat(namespace, soft, build_heartbeat(stopping=(third, second, first)))
    apply_ok(state, cmd.announce_leaving("e1"))
    (command,) = plan_required_moves(namespace, soft, NOW, AT_MS)
    # Only three handoffs may be in flight, so `first` waits.
    assert [move.key for move in command.moves] == [stopped, third, second]


@pytest.mark.parametrize("records_failures", [False, True], ids=["old log entry", "current entry"])
def test_an_overdue_stop_that_never_ends_is_counted_and_emits_an_event_if_requested(
    records_failures,
):
    """Log entries written before storage format 3 lack `records_failures`, and emit no event."""
    state = state_with(executors=2, shards=2)
    controller, claim = Controller(state, NOW), Claim("0", epoch_of(state, "0"))
    start_handoff(state, "0", target="e2")
    mark_release_overdue(state, "0")
    # The shard's lease has run out without an acknowledgement, so the leader ends the release.
    command = commands.FinishOverdue(
        namespace=NS, claims=(claim,), at_ms=AT_MS, records_failures=records_failures
    )
    controller.record_outcome(command, apply_ok(state, command), state, NOW)
    events = [
        (event.shard, event.epoch, event.executor, event.cause)
        for event in failed_stop_events(state)
    ]
    # The cause "late" means that the stop did not end in time.
    assert events == ([("0", claim.epoch, "e1", "late")] if records_failures else [])
    assert controller.soft_state(namespace_of(state), NOW).stats.failed_stops_total["late"] == 1


def test_many_unfinished_stops_share_events_that_name_them_all():
    state = state_with(executors=1, shards=1)
    # Long keys that need JSON escaping, so that their list does not fit in one event.
    keys = [f'é"\\{number}'.ljust(100, '"') for number in range(63)]
    epoch = 8
    stops = [commands.FailedStop(key, epoch, StopFailure.UNFINISHED) for key in keys]
    # A stop with an error text gets an event of its own.
    stops.append(commands.FailedStop("gone", epoch, StopFailure.ERROR, "disk full"))
    apply_ok(
        state, commands.RecordFailedStops(namespace=NS, executor="e9", stops=tuple(stops), at_ms=1)
    )
    *shared, single = failed_stop_events(state)
    assert [key for event in shared for key in json.loads(event.detail)] == keys
    assert sum(event.count for event in shared) == len(keys)
    # On average, a shared event names more than four shards.
    assert len(keys) > 4 * len(shared)
    assert single.shard == "gone"
    assert single.epoch == epoch
    assert single.detail == "disk full"
