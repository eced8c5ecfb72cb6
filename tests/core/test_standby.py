"""What a restore does from format 7 on: it makes a standby, begins drains, and merges jobs."""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.commands import ImportedShard as Row
from coordinator.core.commands import Reason
from coordinator.core.model.actions import Drain
from coordinator.core.model.drained import BackoffMark
from coordinator.core.model.events import EventKind
from coordinator.core.model.jobs import JobRecord
from coordinator.core.model.types import TargetKind
from coordinator.core.ownership.trackers.timers_across_elections import window_timer
from coordinator.core.queries.service import is_in_service
from coordinator.core.tracking.heartbeat import RequiredAction
from coordinator.core.tracking.intake import validate_heartbeat
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_and_get_events,
    apply_ok,
    epoch_of,
    leave_for_restart,
    namespace_of,
    shard_record,
    state_with,
)
from tests.core.command_builders import NS
from tests.core.controller_world import World
from tests.core.heartbeats import build_heartbeat, force_recovery, new_soft_state
from tests.core.transfer_commands import BEGIN_RESTORE, END_RESTORE, restore_command

MAKE_STANDBY = replace(BEGIN_RESTORE, makes_standby=True)


def saved_drain(target, kind=TargetKind.EXECUTOR):
    return Drain(
        id=target, kind=kind, target=target, reason="", by="", since_ms=0, is_restored=True
    )


def make_standby(state):
    apply_ok(state, MAKE_STANDBY)
    namespace = namespace_of(state)
    for name in sorted(namespace.ending):
        incarnation = namespace.executors[name].incarnation
        apply_ok(state, cmd.continue_removal(name, incarnation=incarnation))


def test_a_former_main_waits_for_a_lease_after_the_first_join():
    world = World(executors=3, shards=3).run_until_settled()
    world.crash("e1", "e2", "e3")
    assert world.run_for(seconds=15).namespace.info.mass_failure
    soft = world.soft_state
    world.apply_command(MAKE_STANDBY)
    world.apply_command(END_RESTORE)
    assert world.soft_state is not soft
    assert not world.run_for(seconds=30).namespace.executors
    world.add_executor("new")
    assert world.run_until(lambda _: world.namespace.has_owners, within_s=20) > 10


def test_a_new_leader_cannot_tell_whether_a_namespace_is_in_service():
    def ask():
        return is_in_service(world.namespace, world.soft_state, world.now)

    world = World(executors=3, shards=3).run_until_settled()
    assert ask() is True
    world.crash("e1", "e2", "e3")
    world.elect_leader()
    assert ask() not in (True, False)
    assert ask().reason is Reason.RECOVERING
    world.run_for(seconds=6)
    assert ask() is False


@pytest.mark.parametrize("past", ["registered", "evicted", "superseded", "reserved", "recovery"])
def test_an_executor_of_the_past_claims_a_shard_whatever_its_epoch_was_here(past):
    state = state_with(executors=3, shards=3)
    if past == "reserved":
        leave_for_restart(state, "e1")
    elif past in ("evicted", "superseded"):
        apply_ok(state, cmd.evict("e1") if past == "evicted" else cmd.join("e1", incarnation="x"))
    make_standby(state)
    if past == "recovery":
        force_recovery(state)
    assert not namespace_of(state).reservations
    apply_ok(state, replace(cmd.join("e1"), claimed=5))
    assert apply_ok(state, cmd.adopt_claims("e1", ("1", 5))).count == 1


def test_executors_that_are_being_removed_must_retry_and_start_no_timer():
    state = state_with(executors=3, shards=3)
    apply_ok(state, MAKE_STANDBY)
    namespace = namespace_of(state)
    verdict = validate_heartbeat(namespace, new_soft_state(state), build_heartbeat("e1"))
    assert verdict is RequiredAction.WAIT
    before = window_timer(namespace, namespace.info.window)
    apply_ok(state, cmd.join("new"))
    assert window_timer(namespace, namespace.info.window) != before


def test_a_standby_forgets_the_failures_of_a_drill():
    state = state_with(executors=1, shards=3)
    apply_ok(state, cmd.acknowledge("e1", failed=[("0", epoch_of(state, "0"))]))
    marks = {"failing": (("0", 1.0),), "recovered": (), "interrupted": ()}
    apply_ok(state, commands.MarkFailures(namespace=NS, at_ms=1, **marks))
    apply_ok(state, cmd.park("2"))
    apply_ok(
        state, commands.MarkBackoffs(namespace=NS, at_ms=1, marks=(BackoffMark("e1", 10, None),))
    )
    make_standby(state)
    apply_ok(state, restore_command(*(Row(key=key, executor="saved") for key in "012")))
    assert [shard_record(state, key).imported_owner for key in "012"] == ["saved", "saved", None]
    assert not namespace_of(state).failure_marks
    assert not namespace_of(state).info.backoff_marks


def test_restored_drains_begin_like_requested_ones():
    state = state_with(executors=3, shards=3)
    leave_for_restart(state, "e1")
    drains = (saved_drain("e1"), saved_drain("absent"), saved_drain("z", TargetKind.ZONE))
    kinds = [event.kind for event in apply_and_get_events(state, restore_command(drains=drains))]
    assert sorted(kinds) == [EventKind.DRAIN_STARTED] * 3 + [EventKind.RESERVATION_ENDED]
    assert len(namespace_of(state).drain_targets) == 3


def test_the_drains_of_a_former_main_lose_their_results():
    state = state_with(executors=3, shards=3)
    apply_ok(state, cmd.drain_with_result("e1"))
    make_standby(state)
    (drain,) = namespace_of(state).drains.values()
    assert (drain.is_restored, drain.lost) == (True, 0)


RAN = JobRecord("report", next_ms=20, due_ms=10, began_ms=10)
EDITED = JobRecord("report", next_ms=90, due_ms=10, began_ms=10)
GAVE_UP = JobRecord("report", next_ms=30, due_ms=10, began_ms=10, error="x", error_ms=21)
RAN_AGAIN = JobRecord("report", next_ms=30, due_ms=20, began_ms=20)


@pytest.mark.parametrize(
    ("is_standby", "own", "saved", "saved_at_ms", "expected"),
    [
        pytest.param(True, RAN, EDITED, 15, EDITED, id="a new schedule"),
        pytest.param(True, RAN, GAVE_UP, 25, GAVE_UP, id="used-up retries"),
        pytest.param(True, RAN_AGAIN, RAN, 25, RAN, id="a run in a drill"),
        pytest.param(True, RAN_AGAIN, RAN, 15, RAN_AGAIN, id="a run after the backup"),
        pytest.param(True, GAVE_UP, RAN, 15, GAVE_UP, id="an attempt after the backup"),
        pytest.param(False, EDITED, RAN, 15, EDITED, id="in service"),
    ],
)
def test_which_record_of_a_job_a_restore_keeps(is_standby, own, saved, saved_at_ms, expected):
    state = state_with(executors=1, shards=3)
    apply_ok(state, replace(restore_command(), jobs=(("0", own),)))
    if is_standby:
        make_standby(state)
    apply_ok(state, replace(restore_command(), jobs=(("0", saved),), saved_at_ms=saved_at_ms))
    assert namespace_of(state).jobs["0"] == (expected,)


@pytest.mark.parametrize(
    ("own", "reported", "expected"),
    [
        (RAN, RAN_AGAIN, RAN_AGAIN),
        (RAN, EDITED, EDITED),
        (GAVE_UP, RAN, GAVE_UP),
        (RAN, JobRecord("report", next_ms=2**50, due_ms=2**49), RAN),
    ],
)
def test_in_a_recovery_the_latest_attempt_counts_whoever_reports_it(own, reported, expected):
    state = state_with(executors=1, shards=3)
    fields = {"namespace": NS, "executor": "other", "jobs": ("report",), "at_ms": 50}
    for record in (own, reported):
        apply_ok(state, commands.RecordJobs(**fields, records=(("0", record),), is_recovery=True))
    assert namespace_of(state).jobs["0"] == (expected,)
