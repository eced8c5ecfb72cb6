"""The state of a shard's job, and whether it can run on request, from records and reports."""

from types import SimpleNamespace

import pytest

from coordinator.core.model.jobs import OFF_MS, OVERDUE_KEYS_MAX, JobRecord
from coordinator.core.queries.conditions.executors import late_jobs
from coordinator.core.queries.jobs import JobStatus, JobTotals, job_statuses
from coordinator.core.tracking.jobs import JobTracker
from shard_coordinator.wire.protocol import JobReport
from tests.core import builders as build
from tests.core import command_builders as cmd
from tests.core.heartbeats import build_heartbeat

NOW_MS = build.AT_MS + 1_000_000
FULL_LIST = dict.fromkeys(map(str, range(OVERDUE_KEYS_MAX)), 30.0)
OFF = JobRecord("sync", OFF_MS)


def due(ago_s, **fields):
    return JobRecord("sync", NOW_MS - 1000 * ago_s, due_ms=1, **fields)


def tracked(jobs, **records):
    """e1 owns a and b, and has reported these jobs twice. The shard p is parked."""
    state, tracker = build.state_with(executors=1, shards=0), JobTracker()
    build.apply_ok(state, cmd.declare_shards("a", "b", "p"))
    build.apply_ok(state, cmd.park("p"))
    build.assign_shards(state, ("a", "e1"), ("b", "e1"))
    namespace = build.namespace_of(state)
    namespace.jobs |= {key: (record,) for key, record in records.items() if record}
    for _ in range(2):
        tracker.record_reports(build_heartbeat(jobs=jobs, joining=False))
    return namespace, tracker


def statuses(namespace, tracker):
    return list(job_statuses(namespace, tracker, tracker.shard_keys(namespace), NOW_MS))


@pytest.mark.parametrize(
    ("record", "report", "state", "late_s"),
    [
        (due(60), JobReport(), "idle", None),  # the record of a frequent job lags
        (due(60), None, "idle", None),
        (due(200), None, "late", 200),
        (JobRecord("sync", 1), None, "late", 1000),  # since the shard arrived
        (due(60), JobReport(overdue={"a": 12}), "late", 12),
        (due(60), JobReport(overdue=FULL_LIST), "late", 30),
        (due(5), JobReport(overdue=FULL_LIST), "idle", None),
        (due(60), JobReport(overdue=FULL_LIST, running={"a": 3}), "running", None),
        (None, JobReport(overdue={"a": 12}, running={"a": 12}), "late", 12),
        (due(200, error_ms=9), None, "failing", None),
        (due(0, error_ms=9, began_ms=10), None, "idle", None),
        (OFF, JobReport(), "off", None),
        (JobRecord("sync", OFF_MS, error_ms=9), JobReport(), "failing", None),
    ],
)
def test_the_owners_report_decides_where_there_is_one(record, report, state, late_s):
    (status,) = statuses(*tracked({} if report is None else {"sync": report}, a=record))
    assert (status.state, status.late_s) == (state, late_s)
    assert status.matches(state)


def test_the_records_of_a_removed_job_are_left_out():
    namespace, tracker = tracked({"new": JobReport(schedule="every\n5 s")}, a=due(0), p=due(0))
    assert statuses(namespace, tracker) == []
    assert tracker.schedules() == {"new": {"every 5 s"}}


def test_totals_name_the_longest_wait():
    jobs, totals = {"sync": JobReport(overdue={"a": 12, "b": 40})}, JobTotals()
    for row in statuses(*tracked(jobs, a=due(12), b=due(40))):
        totals.add(row)
    assert (totals.late, totals.longest_wait.shard.key) == (2, "b")


def test_totals_name_the_longest_run_and_the_last_failure():
    jobs, totals = {"sync": JobReport(running={"a": 1, "b": 9})}, JobTotals()
    rows = statuses(*tracked(jobs, p=due(900), a=due(0, error_ms=9), b=due(0, error_ms=5)))
    for row in rows:
        totals.add(row)
    assert (totals.shards, totals.running, totals.late, totals.failing) == (2, 2, 0, 2)
    assert (totals.longest_run.shard.key, totals.last_failure.shard.key) == ("b", "a")
    assert [row.shard.key for row in sorted(rows, key=JobStatus.worst_first)] == ["b", "a", "p"]


@pytest.mark.parametrize(
    ("job", "key", "reason"),
    [
        ("sync", "a", None),
        ("sync", "b", "conflict"),
        ("sync", "p", "shard_parked"),
        ("sync", "x", "shard_not_found"),
        ("synk", "a", "job_not_found"),
    ],
)
def test_obstacles_to_a_requested_run(job, key, reason):
    namespace, tracker = tracked({"sync": JobReport()}, b=OFF)
    obstacle = tracker.obstacle(namespace, job, key)
    assert (obstacle and obstacle.reason) == reason


def test_a_worker_that_has_just_joined_is_not_taken_for_one_without_jobs():
    namespace, tracker = tracked({})
    assert "reports no jobs" in tracker.obstacle(namespace, "sync", "a").detail
    tracker.record_reports(build_heartbeat(joining=True))
    assert tracker.obstacle(namespace, "sync", "a") is None


@pytest.mark.parametrize(("age_s", "reason"), [(20, ""), (400, "long_run")])
def test_lateness_names_a_run_only_if_it_is_long(age_s, reason):
    namespace, tracker = tracked({"sync": JobReport(running={"a": age_s})})
    tracker.record_lateness("e1", 360, 0)
    soft = SimpleNamespace(jobs=tracker)
    (finding,) = late_jobs(SimpleNamespace(namespace=namespace, soft=soft, now=0))
    assert (finding.reason, "sync of shard a" in finding.message) == (reason, bool(reason))


def ran(period_s, ago_s, **fields):
    """The record of a job whose next run was due `ago_s` ago, a period after its last."""
    next_ms = NOW_MS - 1000 * ago_s
    return JobRecord("sync", next_ms, due_ms=next_ms - 1000 * period_s, **fields)


@pytest.mark.parametrize(
    ("record", "report", "in_s"),
    [
        (ran(10, 27), JobReport(), 3),
        (ran(10, 30), JobReport(running={"a": 0.1}), 10),
        (ran(10, -4), JobReport(), 4),
        (ran(500, 27, error="x", error_ms=NOW_MS), JobReport(period_s=10), 3),
        (ran(10, 27), JobReport(overdue={"a": 27}), -27),
        (ran(10, 27), None, -27),  # nothing says that the runs since then have happened
        (ran(3600, 5), JobReport(), -5),  # it waits for a slot
    ],
)
def test_the_next_run_of_a_frequent_job_follows_its_period(record, report, in_s):
    jobs = {} if report is None else {"sync": report}
    by_key = {one.shard.key: one for one in statuses(*tracked(jobs, a=record, p=record))}
    assert by_key["a"].next_ms == NOW_MS + 1000 * in_s
    assert by_key["p"].next_ms == OFF_MS
