"""How an executor handles failed or invalid responses to its polls, acks and heartbeats.

`fake` is a scripted coordinator on virtual time, with a lease of 10 s and a heartbeat every 10 ms.
It records the URLs of `polls` and the bodies of `acks`. While `fake.poll_override`, `ack_override`
or `heartbeat_override` is set, it is the response to every such request. `fake.clock.skip` advances
the lease's clock without running timers. `executor.running()` maps each started shard to its epoch.

`callback_log` records the start and stop callbacks, and the shard handles that they received.
"""

import asyncio
import re

import pytest

from shard_coordinator.network.transport import Response
from tests.client.assignments import to_release, to_run
from tests.client.fake_coordinator import LEASE_TTL_S, FakeCoordinator, error_response
from tests.waiting import until


@pytest.fixture
async def fake(virtual_time):
    return FakeCoordinator(virtual_time)


async def test_acknowledgements_are_retried_until_they_get_a_response(fake):
    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor() as executor:
        await until(executor.running)
        fake.acks_to_drop = 2
        # Withdraw "a" without a release request, which each poll would acknowledge again.
        fake.assign()
        await until(lambda: len(fake.acks) >= 3)
        assert fake.acks[0] == fake.acks[1] == fake.acks[2]
        assert fake.acks[0]["released"] == [{"key": "a", "epoch": 5}]


async def test_a_repeated_release_request_is_acknowledged_again(fake, callback_log):
    fake.assign(a=to_release(epoch=5))
    async with fake.new_executor(callback_log):
        # Each unchanged poll repeats the acknowledgement, in case it was lost.
        await until(lambda: len(fake.acks) >= 2)
        assert callback_log.calls == []


async def test_the_first_poll_is_full_and_later_ones_are_incremental(fake):
    async with fake.new_executor():
        await until(lambda: len(fake.polls) >= 2)
        # A poll without a cursor (`after=`) asks for the full set of assignments.
        assert "after=" not in fake.polls[0]
        # The next continues from the fake's cursor, "c1:1", and its wait of about 5 s is jittered.
        assert re.search(r"after=c1%3A1&wait=[345](\.\d+)?s$", fake.polls[1])


async def test_a_full_poll_follows_a_lost_lease(fake):
    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor() as executor:
        await until(executor.running)
        fake.heartbeat_override = error_response(503, "no_leader")
        fake.clock.skip(2 * LEASE_TTL_S)
        await until(lambda: not executor.running())
        count_before = len(fake.polls)
        fake.heartbeat_override = None
        await until(executor.running)
        assert "after=" not in fake.polls[count_before]
        assert fake.acks == []  # the epoch was not released: it runs again


async def test_stale_assignments_are_polled_again(fake):
    fake.assign(a=to_run(epoch=5))
    fake.stale_poll_count = 4  # the first four responses are older than the lease
    async with fake.new_executor() as executor:
        await until(executor.running)
        assert len(fake.polls) >= 5
        assert all("after=" not in url for url in fake.polls[:5])


@pytest.mark.parametrize(
    "response",
    [
        error_response(404, "executor_not_found"),
        error_response(409, "incarnation_closed", cause="expired"),
        error_response(429, "too_many_waiters", retry_after_s=0.01),
        error_response(503, "recovering"),
        Response(200, {}, b'{"cursor": "nonsense", "assignments": []}'),
    ],
)
async def test_a_rejected_poll_is_retried_and_stops_nothing(fake, response):
    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor() as executor:
        await until(executor.running)
        fake.poll_override = response
        await fake.wait_for_polls(3)
        assert executor.running() == {"a": 5}
        fake.poll_override = None
        fake.assign(a=to_run(epoch=5), b=to_run(epoch=6))
        await until(lambda: len(executor.running()) == 2)


@pytest.mark.parametrize(("status", "reason"), [(422, "invalid"), (409, "incarnation_closed")])
async def test_a_rejected_acknowledgement_is_not_retried(fake, status, reason):
    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor() as executor:
        await until(executor.running)
        fake.ack_override = error_response(status, reason)
        fake.assign()  # no assignments, so the executor stops "a" and acknowledges its release
        await until(lambda: fake.acks)
        await asyncio.sleep(0.2)  # time in which a retry could arrive
        assert len(fake.acks) == 1


@pytest.mark.parametrize(
    "body",
    [
        b'{"lease_ttl_s": 99, "heartbeat_interval_s": 1, "cursor": "nonsense"}',
        b'{"lease_ttl_s": 1e9, "heartbeat_interval_s": 1, "cursor": "c1:9"}',
        b'{"lease_ttl_s": -1, "heartbeat_interval_s": 1, "cursor": "c1:9"}',
        b'{"lease_ttl_s": 0, "heartbeat_interval_s": 1, "cursor": "c1:9"}',
    ],
    ids=["invalid cursor", "huge lease", "negative lease", "zero lease"],
)
async def test_an_invalid_heartbeat_response_does_not_renew_the_lease(fake, callback_log, body):
    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor(callback_log) as executor:
        await until(executor.running)
        fake.heartbeat_override = Response(200, {}, body)
        await fake.wait_for_heartbeats(2)
        shard = callback_log.latest_handle("a")
        assert 0 < shard.lease_left_s < LEASE_TTL_S
        # The end of the lease stays where the last valid response put it.
        lease_ends_at = fake.clock() + shard.lease_left_s
        await fake.wait_for_heartbeats(2)
        assert fake.clock() + shard.lease_left_s == pytest.approx(lease_ends_at, abs=1e-6)
        fake.heartbeat_override = None
