"""What the kit concludes from the runs of a failing task."""

import pytest

from shard_coordinator.executor.shards.failures import FailureLog
from shard_coordinator.ownership.lease import Lease
from shard_coordinator.ownership.shard import HandleState, Shard

OK, BAD = "a block succeeds", "a block fails"


class Task:
    """Plays runs. A step is `OK`, `BAD`, a number of seconds, or the error that ends the run."""

    def __init__(self):
        self.now = 0.0
        self.shard = Shard("test", HandleState("a", 1, Lease(), 0.0), lambda: self.now)
        self.log = FailureLog(lambda: self.now)

    def run(self, *steps, times=1):
        for _ in range(times):
            started_at = self.now
            self.log.record_restart(self.shard)
            for step in steps:
                if step in (OK, BAD):
                    activity = self.shard.activity
                    activity.blocks.count(OSError() if step == BAD else None, activity.clock())
                if step == BAD or isinstance(step, Exception):
                    error = OSError() if step == BAD else step
                    _, self.delay_s = self.log.record(self.shard, error, self.now - started_at)
                elif step != OK:
                    self.now += step
                    self.log.report(self.now)
        return self.log.report(self.now).get("a")


@pytest.mark.parametrize(
    ("steps", "did_work", "may_be_parked", "is_prompt"),
    [
        ([BAD], False, True, False),
        ([60, BAD], False, True, False),
        ([60, ExceptionGroup("", [TimeoutError()])], False, True, False),
        ([OK, BAD], False, True, False),
        ([OK, 3, TimeoutError()], False, True, False),
        ([OK, OK, BAD], False, False, False),  # two loads, or two jobs
        ([130, BAD], False, False, True),
        ([OK, 3600, BAD], False, False, True),  # or a connection that is stale at each second job
        ([OK, 130, TimeoutError()], False, False, True),
        ([60, ConnectionResetError()], None, False, True),
        ([OK, 60, ConnectionResetError()], None, False, True),  # a tenant without messages
        ([300, TimeoutError()], None, False, True),  # a stream with aiohttp's total timeout
        ([3600, OSError()], None, False, True),
        ([OK, 5, OK, 5, BAD], True, False, True),
        ([*[1, OK] * 3, BAD], True, False, True),  # empty polls inside blocks count as jobs
        ([*[OK] * 20, BAD], True, False, True),
    ],
)
def test_repeated_runs_are_judged_by_their_jobs(steps, did_work, may_be_parked, is_prompt):
    task = Task()
    entry = task.run(*steps, times=5)
    assert (entry.did_work, entry.count) == (did_work, 1 if did_work else 5)
    assert entry.may_have_worked is not may_be_parked
    assert (task.delay_s <= 0.5) is is_prompt


@pytest.mark.parametrize("loading", [[], [OK], [OK, OK]])
def test_after_a_failed_job_only_a_successful_one_proves_recovery(loading):
    task = Task()
    task.run(*loading, BAD, times=2)
    entry = task.run(*loading, 86_400)
    assert entry is not None
    assert entry.needs_job
    assert task.run(OK) is None


def test_time_proves_recovery_if_no_job_has_failed():
    task = Task()
    task.run(OK, ConnectionRefusedError(), times=5)
    assert task.run(OK, 120) is None


def test_an_hourly_poller_recovers_with_its_first_job():
    task = Task()
    assert task.run(OK, 3600, OK, 3600, BAD).needs_job
    assert not task.run(OK).needs_job


def test_one_job_for_each_renewal_of_a_quota_is_work():
    task = Task()
    task.run(BAD, times=3)
    task.run(OK, BAD)
    entry = task.run(BAD)
    assert (entry.count, entry.worked_before) == (2, True)


def test_an_outage_is_not_dated_from_earlier_dropped_connections():
    task = Task()
    task.run(300, ConnectionResetError(), times=5)
    assert task.run(1, ConnectionRefusedError(), times=2).for_s == 1
