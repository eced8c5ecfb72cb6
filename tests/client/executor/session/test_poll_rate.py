"""How often an executor polls, which decides what a large fleet costs, and its request timeouts.

A long poll waits 5 s by default. It may wait up to 20 s, but no longer than half of the lease or a
sixth of the *release timeout*, the time that an owner has to stop a shard in a handoff.

The tests run on virtual time, and observe polls by wrapping `calls.assignments`, which builds each
poll's request. `LocalCluster` is a real node, and `FakeCoordinator` is a scripted one.
"""

import asyncio

import pytest

from shard_coordinator.executor.session.assignments import PollTiming
from shard_coordinator.executor.session.heartbeats import attempt_timeout_s
from shard_coordinator.network import calls
from shard_coordinator.testing import LocalCluster
from tests.client.callback_log import noop
from tests.client.fake_coordinator import FakeCoordinator, error_response


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("lease_s", "release_timeout_s", "longest_wait_s"),
    [(10, 120, 5), (45, 30, 5), (45, 60, 10), (45, 120, 20), (600, 600, 20)],
)
async def test_polls_wait_longer_only_if_the_lease_and_the_release_timeout_are_both_long(
    monkeypatch, lease_s, release_timeout_s, longest_wait_s
):
    waits, build_poll = [], calls.assignments

    def record_wait(*args, after, wait_s):
        waits.append(wait_s)
        return build_poll(*args, after=after, wait_s=wait_s)

    policy = {"lease_ttl_s": lease_s, "handoff": {"release_timeout_s": release_timeout_s}}
    async with (
        LocalCluster(shard_count=1, policy=policy) as cluster,
        cluster.executor("a", on_start=noop, on_stop=noop),
    ):
        await asyncio.sleep(lease_s + 10)  # observe only the steady state
        monkeypatch.setattr(calls, "assignments", record_wait)
        await asyncio.sleep(100)
        assert 0.75 * longest_wait_s <= min(waits) <= max(waits) <= longest_wait_s  # jittered


async def test_a_recovering_cluster_can_ask_for_long_pauses(virtual_time):
    fake = FakeCoordinator(virtual_time)
    fake.heartbeat_interval_s = 1.0
    fake.poll_override = error_response(503, "recovering", retry_after_s=20.0)
    async with fake.new_executor():
        await asyncio.sleep(59)
        assert len(fake.polls) in {2, 3}  # about one in 20 s


@pytest.mark.parametrize(("polls_per_s", "pause_s"), [(250, 1.0), (0.2, 5.0), (0.001, 20.0)])
async def test_rejected_polls_are_repeated_less_often_in_a_large_fleet(
    monkeypatch, polls_per_s, pause_s
):
    """During a claim window, the node rejects polls and asks for a pause before the next one.

    It chooses the pause so that the whole fleet sends `REJECTED_POLLS_PER_S`, but keeps it between
    1 s and half of the lease. The test lowers that rate instead of running a large fleet.
    """
    monkeypatch.setattr("coordinator.api.handlers.assignments.REJECTED_POLLS_PER_S", polls_per_s)
    times, build_poll = [], calls.assignments

    def record_time(*args, **options):
        times.append(asyncio.get_running_loop().time())
        return build_poll(*args, **options)

    # The namespace "new" has a claim window as long as its lease, so it rejects every poll below.
    async with LocalCluster() as cluster:
        await cluster.operator().create_namespace("new", kind="open", policy={"lease_ttl_s": 40})
        monkeypatch.setattr(calls, "assignments", record_time)
        async with cluster.executor("a", namespace="new", on_start=noop, on_stop=noop):
            await asyncio.sleep(35)
    # The executor adds up to 50 % of jitter, and the request itself takes a moment.
    assert pause_s <= times[1] - times[0] <= 1.5 * pause_s + 0.1


def test_a_polls_timeout_grows_only_if_the_lease_and_the_release_timeout_are_both_long():
    # A poll waits `wait_s` for a change, and its response may take `slack_s` longer.
    default = PollTiming(wait_s=5, slack_s=2)
    assert PollTiming.of(lease_s=10, release_timeout_s=30) == default
    assert PollTiming.of(lease_s=10, release_timeout_s=120) == default
    assert PollTiming.of(lease_s=45, release_timeout_s=30) == default
    assert PollTiming.of(lease_s=45, release_timeout_s=120) == PollTiming(wait_s=20, slack_s=5)


def test_a_heartbeats_timeout_is_a_quarter_of_the_lease_up_to_a_cap():
    # The cap is 2.5 s or half of the heartbeat interval, whichever is longer.
    assert attempt_timeout_s(lease_ttl_s=10, interval_s=2) == 2.5
    assert attempt_timeout_s(lease_ttl_s=45, interval_s=2) == 2.5
    assert attempt_timeout_s(lease_ttl_s=45, interval_s=15) == 7.5
    assert attempt_timeout_s(lease_ttl_s=20, interval_s=10) == 5.0
