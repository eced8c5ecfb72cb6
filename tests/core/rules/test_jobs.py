"""The records of scheduled jobs: who may write them, and when they are forgotten."""

import pytest

from coordinator.core import commands
from coordinator.core.model.jobs import (
    CLOCK_SKEW_MS,
    JOBS_MAX,
    UNLISTED_MS,
    JobRecord,
    repeats_failed_run,
)
from coordinator.core.tracking.jobs import JobTracker
from coordinator.store.codec import encode_snapshot, read_snapshot
from tests.core import builders as build
from tests.core import command_builders as cmd
from tests.core.builders import AT_MS, NS, apply_ok, namespace_of


@pytest.fixture
def state():
    """e1 owns the shard `a`."""
    state = build.state_with(executors=3, shards=0)
    apply_ok(state, commands.DeclareShards(namespace=NS, keys=("a",)))
    build.assign_shards(state, ("a", "e1"))
    return state


def ran(due_ms, job="sync", **fields):
    return JobRecord(job, next_ms=due_ms + 1, due_ms=due_ms, **fields)


def report(state, executor, record, *, at_ms=AT_MS):
    """Return the records of `a` after the report."""
    command = commands.RecordJobs(
        namespace=NS, executor=executor, jobs=(record.job,), records=(("a", record),), at_ms=at_ms
    )
    apply_ok(state, command)
    return namespace_of(state).jobs.get("a", ())


def test_a_late_report_does_not_undo_a_run_and_no_report_takes_a_revision(state):
    revision = namespace_of(state).revision
    assert report(state, "e1", ran(20)) == (ran(20),)
    assert report(state, "e1", ran(10)) == (ran(20),)
    assert report(state, "e1", ran(20, error="down")) == (ran(20, error="down"),)
    assert namespace_of(state).revision == revision


@pytest.mark.parametrize(
    ("record", "at_ms", "is_outdated"),
    [
        pytest.param(JobRecord("sync", 60), 90, True, id="from before the attempt"),
        pytest.param(JobRecord("mail", 60), 90, False, id="another job"),
        pytest.param(JobRecord("sync", 60, error_ms=80), 90, False, id="a later attempt"),
        pytest.param(JobRecord("sync", 999), 90, False, id="turned off"),
        pytest.param(JobRecord("sync", 60), 50, False, id="clock set back"),
    ],
)
def test_only_an_older_record_repeats_a_failed_run(record, at_ms, is_outdated):
    given_up = JobRecord("sync", next_ms=120, error="down", error_ms=61)
    assert repeats_failed_run((given_up,), record, at_ms) == is_outdated


@pytest.mark.parametrize("next_ms", [60, 120])
@pytest.mark.parametrize(
    ("error", "is_outdated"),
    [
        ("OSError: down (attempt 2 of 4)", True),
        ("schedule: KeyError: 'acme' | last run: OSError: down (attempt 2 of 4)", True),
        ("schedule: KeyError: 'acme'", False),
    ],
)
def test_a_report_may_clear_only_the_error_of_a_schedule(next_ms, error, is_outdated):
    failed = JobRecord("sync", next_ms, error=error, error_ms=61)
    assert repeats_failed_run((failed,), JobRecord("sync", 60), 90) == is_outdated


def test_the_owner_replaces_a_record_from_the_future(state):
    report(state, "e1", ran(AT_MS + CLOCK_SKEW_MS + 1))
    assert report(state, "e1", ran(20)) == (ran(20),)


def test_the_previous_owner_adds_only_later_runs_of_its_own_time(state):
    build.start_handoff(state, "a", target="e2")
    build.acknowledge_release(state, "a")
    assert report(state, "e3", ran(20)) == ()
    assert report(state, "e1", ran(20)) == (ran(20),)
    assert report(state, "e1", ran(20, error="old")) == (ran(20),)
    assert report(state, "e1", ran(AT_MS + 1), at_ms=AT_MS + 5) == (ran(20),)


def test_an_executor_whose_lease_expired_can_report_its_last_run(state):
    apply_ok(state, cmd.close_incarnation("e1"))
    assert report(state, "e1", ran(20)) == (ran(20),)


def test_records_end_with_their_shard(state):
    tracker, namespace = JobTracker(), namespace_of(state)
    report(state, "e1", ran(20))
    tracker.record_unstored(namespace, "e1", [("a", ran(AT_MS, "poll"))], AT_MS)
    assert tracker.records(namespace, "a") == (ran(AT_MS, "poll"), ran(20))
    apply_ok(state, commands.RetireShard(namespace=NS, key="a", by="ann", at_ms=AT_MS))
    build.acknowledge_release(state, "a")
    assert report(state, "e1", ran(30)) == ()
    tracker.record_unstored(namespace, "e1", [("a", ran(AT_MS, "poll"))], AT_MS)
    assert tracker.records(namespace, "a") == ()


def test_renamed_jobs_leave_a_bounded_number_of_records_for_a_week(state):
    for number in range(100):
        records = report(state, "e1", ran(AT_MS + number, f"v{number}"))
    assert [one.job for one in records] == [f"v{n}" for n in range(99 - JOBS_MAX, 100)]
    assert report(state, "e1", ran(20), at_ms=AT_MS + UNLISTED_MS + 100) == (ran(20),)


def test_a_restore_keeps_later_runs(state):
    report(state, "e1", ran(20))
    saved = (("a", ran(10)), ("a", ran(10, "report")), ("deleted", ran(10)))
    empty = {"shards": (), "drains": (), "cordons": ()}
    apply_ok(state, commands.RestoreRecords(namespace=NS, jobs=saved, by="", at_ms=AT_MS, **empty))
    assert namespace_of(state).jobs == {"a": (ran(10, "report"), ran(20))}


def test_a_snapshot_has_the_records_of_its_moment(state):
    report(state, "e1", ran(20, error="down"))
    image = state.image()
    report(state, "e1", ran(30))
    reader = read_snapshot(encode_snapshot(image))
    with pytest.raises(StopIteration) as end:  # noqa: PT012 - it holds the result
        while True:
            next(reader)
    assert namespace_of(end.value.value).jobs == {"a": (ran(20, error="down"),)}
