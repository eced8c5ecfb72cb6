"""The rules of `WorkWait` for when work is cut short, and how much time is left to save."""

import asyncio
import math

import pytest

from shard_coordinator.executor.deadlines import CLEANUP_S
from shard_coordinator.executor.shards.work import Step, WorkWaits
from shard_coordinator.ownership.activity import Use
from shard_coordinator.ownership.lease import Lease
from shard_coordinator.ownership.shard import HandleState, Shard
from tests.client.handles import running_shard


class Job(Use):
    """A use that records what a stop does to it. It ends only when the test ends it."""

    def __init__(self, shard, *, is_work=True):
        self.calls, self._is_work, self._shard = {}, is_work, shard
        shard.activity.begin(self)

    @property
    def is_work(self):
        return self._is_work

    def _record(self, call):
        self.calls.setdefault(call, self._shard._clock())

    def disconnect(self, _now):
        self._record("disconnect")

    def interrupt(self):
        self._record("interrupt")

    def abandon(self):
        self._record("abandon")


def new_waits():
    return WorkWaits(30, lambda _key: None, lambda: None)


def queued(shard, waits=None, *, is_required=True, is_ending=False):
    wait = (waits or new_waits()).begin(shard, 0.0)
    wait.update(0.0, is_required=is_required, is_ending=is_ending)
    return wait


def test_a_stop_may_save_only_until_its_lease_or_its_own_time_ends():
    shard, state, clock = running_shard(lease_ttl_s=10.0)
    state.is_granted = False
    assert shard.may_save()
    state.ends_at = clock.now = 5.0
    assert not shard.may_save()
    state.ends_at = clock.now = 10.0
    state.ends_at += 1
    assert not shard.may_save()


def test_a_shard_without_work_is_closed_before_its_stop_begins():
    shard, _, _ = running_shard()
    assert queued(shard).review(0.0, has_turn=True) is Step.STOP
    assert shard.activity.is_stopping


def test_an_ending_shard_stays_closed_while_its_work_ends():
    shard, _, _ = running_shard()
    job, wait = Job(shard), queued(shard, is_ending=True)
    wait.update(1.0, is_required=True, is_ending=False)
    assert wait.review(1.0, has_turn=True) is Step.WAIT
    assert shard.activity.is_stopping
    assert not job.calls


def test_the_limit_counts_from_the_first_request_and_spares_later_work():
    shard, _, clock = running_shard(lease_ttl_s=1000)
    early, wait = Job(shard), queued(shard)
    clock.now = 25.0
    late = Job(shard)
    wait.update(25.0, is_required=True, is_ending=False)
    assert wait.review(30.0, has_turn=True) is Step.WAIT
    assert ("interrupt" in early.calls, late.calls) == (True, {})
    assert wait.review(45.0, has_turn=True) is Step.STOP


def test_an_exit_closes_the_shard_at_half_of_the_time_for_work():
    shard, _, _ = running_shard(lease_ttl_s=1000)
    job, waits = Job(shard), new_waits()
    wait = queued(shard, waits)
    waits.begin_exit(0.0, 25.0)
    wait.review(10.0, has_turn=True)
    assert shard.activity.is_stopping
    assert not job.calls
    assert wait.review(20.0, has_turn=True) is Step.STOP  # the rest is for the saves


@pytest.mark.parametrize(("left_s", "is_interrupted"), [(0.6, False), (0.4, True)])
def test_without_ownership_work_is_interrupted_in_time_for_the_save(left_s, is_interrupted):
    shard, state, _ = running_shard()
    job, state.is_granted, state.ends_at = Job(shard), False, left_s
    assert queued(shard).review(0.0, has_turn=False) is Step.STOP
    assert bool(job.calls) == is_interrupted


def test_long_work_is_reported_to_the_balancer_and_to_a_drain():
    shard, _, _ = running_shard()
    Job(shard)
    waits = new_waits()
    assert waits.busy([shard], 2.0) == [shard.key]
    assert waits.other_work(shard.activity, 2.0, is_drained=True).count == 1


def stopping_shard(lease_s):
    """Return a shard whose stop has begun. Its clock follows the loop's from 0."""
    loop = asyncio.get_running_loop()
    began_at, lease = loop.time(), Lease()
    lease.renew(0.0, 1000.0, 2.0)
    state = HandleState("a", 1, lease, 0.0)
    state.ends_at = lease_s

    def clock():
        return loop.time() - began_at

    return Shard("jobs", state, clock)


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(
    ("lease_s", "is_overdue", "interrupted_at"), [(100, False, 30), (10, False, 9.5), (10, True, 1)]
)
async def test_work_that_remains_is_interrupted_and_then_abandoned(
    lease_s, is_overdue, interrupted_at
):
    shard = stopping_shard(lease_s)
    job, connection = Job(shard), Job(shard, is_work=False)
    wait = queued(shard, is_required=False)
    assert not await wait.finish(is_overdue=is_overdue)
    expected = {"interrupt": interrupted_at, "abandon": interrupted_at + CLEANUP_S}
    assert job.calls == pytest.approx(expected, abs=0.05)
    assert connection.calls["disconnect"] == pytest.approx(0, abs=0.05)


class Request(Job):
    is_request = True


def unhealthy_stop(*kinds, is_required=True, repaired_at=math.inf):
    """Run a stop for 100 s, on a worker whose check began to fail 5 s before it.

    Return when the shard was closed, and when each use was interrupted.
    """
    shard, _, clock = running_shard(lease_ttl_s=1000.0)
    waits, closed_at = WorkWaits(90, lambda _key: None, lambda: None), None
    uses, wait = [kind(shard) for kind in kinds], queued(shard, waits, is_required=is_required)
    for clock.now in range(1, 100):
        waits.set_unhealthy(-5.0 if clock.now < repaired_at else math.inf, 20.0)
        wait.review(clock.now, has_turn=True)
        if closed_at is None and shard.activity.is_stopping:
            closed_at = clock.now
    return closed_at, *(use.calls.get("interrupt") for use in uses)


@pytest.mark.parametrize(
    ("kinds", "options", "times"),
    [
        ([Request], {}, (20, 30)),
        ([Job], {}, (90, 90)),
        ([Request, Job], {}, (30, 30, 90)),
        ([Request], {"is_required": False}, (None, None)),
        ([Request], {"repaired_at": 19}, (90, 90)),
        ([Request], {"repaired_at": 21}, (20, 30)),
    ],
)
def test_only_the_requests_of_an_unhealthy_worker_get_the_time_of_an_exit(kinds, options, times):
    assert unhealthy_stop(*kinds, **options) == times
