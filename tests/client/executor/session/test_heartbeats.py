"""An executor's heartbeats and lease when responses are late or wrong, or its clock jumps.

`fake` is a scripted coordinator on virtual time, with a lease of 10 s and a heartbeat every 10 ms.
It records the requests that it receives. While `fake.heartbeat_override` is set, it is the response
to every heartbeat. `fake.clock.skip` advances the lease's clock without running timers, like a
paused process.

`executor.running()` maps each started shard to its epoch. `callback_log` records the start and stop
callbacks of the executor "e1", and the `Shard` handles that they receive. A handle's `may_act()`
says whether the executor may work on the shard now.
"""

import asyncio

import pytest

from shard_coordinator import IncarnationClosed, LeaseState
from shard_coordinator.ownership.lease import CLOCK_ERROR
from tests.client.assignments import to_run
from tests.client.fake_coordinator import LEASE_TTL_S, FakeCoordinator, error_response
from tests.waiting import until


@pytest.fixture
async def fake(virtual_time):
    return FakeCoordinator(virtual_time)


async def test_the_lease_starts_at_the_send_time_despite_a_late_response(fake, callback_log):
    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor(callback_log) as executor:
        await until(executor.running)
        shard = callback_log.latest_handle("a")
        fake.heartbeat_delay_s = 3.0
        await fake.wait_for_heartbeats(3)
        # The 3 s that the response took are already used up. The executor also shortens its lease
        # by the fraction `CLOCK_ERROR`, to allow for clock drift.
        assert 5.0 < shard.lease_left_s <= LEASE_TTL_S * (1 - CLOCK_ERROR) - 3.0


async def test_heartbeats_are_numbered_and_marked_as_joining_until_one_succeeds(fake):
    fake.heartbeat_override = error_response(503, "no_leader")
    executor = fake.new_executor()
    entering = asyncio.create_task(executor.__aenter__())
    await until(lambda: len(fake.heartbeats) >= 2)
    fake.heartbeat_override = None
    await entering
    count_before = len(fake.heartbeats)
    await fake.wait_for_heartbeats(2)
    await executor.__aexit__(None, None, None)
    assert all(heartbeat["joining"] for heartbeat in fake.heartbeats[:count_before])
    assert not any(heartbeat.get("joining") for heartbeat in fake.heartbeats[count_before:])
    sequences = [heartbeat["sequence"] for heartbeat in fake.heartbeats]
    assert sequences == list(range(1, len(sequences) + 1))


async def test_an_expired_incarnation_rejoins_as_a_new_one(fake, callback_log):
    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor(callback_log) as executor:
        await until(executor.running)
        first, shard = executor.incarnation, callback_log.latest_handle("a")
        fake.heartbeat_override = error_response(409, "incarnation_closed", cause="expired")
        await until(lambda: executor.incarnation != first)
        # The lease is still valid by the local clock, but the coordinator has closed it.
        assert not shard.may_act()
        assert shard.lease_left_s == 0.0
        fake.assign(a=to_run(epoch=9))
        fake.heartbeat_override = None
        await until(lambda: executor.running() == {"a": 9})
        # The new incarnation's first heartbeat joins afresh and claims no shards.
        fresh = next(
            sent for sent in fake.heartbeats if sent["incarnation"] == executor.incarnation
        )
        assert (fresh["joining"], fresh["sequence"], fresh["shards"]) == (True, 1, {})
        assert callback_log.names_for("a") == ["start", "stop", "start"]
        assert not shard.may_act()
        # The old handle stays invalid, and only the one from the second start may act.
        assert callback_log.latest_handle("a").may_act()


async def test_repeated_rejoins_are_rate_limited(fake):
    async with fake.new_executor():
        fake.heartbeat_override = error_response(409, "incarnation_closed", cause="expired")
        count_before = len(fake.heartbeats)
        await asyncio.sleep(0.3)
        # Half an interval (5 ms) between attempts, on average, gives about 60.
        assert len(fake.heartbeats) - count_before < 150
        fake.heartbeat_override = None


async def test_an_unknown_close_cause_ends_the_executor(fake):
    async def run_executor():
        async with fake.new_executor():
            fake.heartbeat_override = error_response(409, "incarnation_closed", cause="unknown")
            await asyncio.sleep(10)

    with pytest.raises(IncarnationClosed):
        await run_executor()


@pytest.mark.parametrize(
    ("status", "reason"),
    [
        (401, "unauthenticated"),
        (404, "namespace_not_found"),
        (409, "stale_sequence"),
        (422, "invalid"),
        (500, "internal"),
        (503, "recovering"),
    ],
)
async def test_an_executor_that_has_joined_retries_rejected_heartbeats_and_keeps_its_shards(
    fake, callback_log, status, reason
):
    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor(callback_log) as executor:
        await until(executor.running)
        fake.heartbeat_override = error_response(status, reason)
        await fake.wait_for_heartbeats(3)
        fake.heartbeat_override = None
        await until(lambda: executor.lease_state is LeaseState.CONNECTED)
        assert callback_log.names_for("a") == ["start"]


async def test_a_shard_that_is_not_renewed_is_stopped(fake):
    fake.assign(a=to_run(epoch=5), b=to_run(epoch=6))
    async with fake.new_executor() as executor:
        await until(lambda: len(executor.running()) == 2)
        fake.not_renewed = ["a"]  # heartbeat responses exclude it from the lease
        await until(lambda: set(executor.running()) == {"b"})
        await until(lambda: fake.acks)
        assert fake.acks[0]["released"] == [{"key": "a", "epoch": 5}]


# Clock jumps


async def test_a_queued_start_never_runs_after_the_lease_is_lost(fake, callback_log):
    first_start_may_end = asyncio.Event()

    async def start(shard):
        callback_log.record("e1", "start", shard)
        await first_start_may_end.wait()

    fake.assign(a=to_run(epoch=5), b=to_run(epoch=6))
    # One callback runs at a time, so the start of "b" is queued behind that of "a".
    async with fake.new_executor(callback_log, on_start=start, max_concurrent_callbacks=1):
        await until(lambda: callback_log.calls)
        fake.heartbeat_override = error_response(503, "no_leader")
        fake.clock.skip(2 * LEASE_TTL_S)
        first_start_may_end.set()
        await until(lambda: ("e1", "stop", "a") in callback_log.calls)
        await asyncio.sleep(0.05)  # time for the start of "b" to run, if it could
        assert callback_log.calls == [("e1", "start", "a"), ("e1", "stop", "a")]


async def test_starts_stay_queued_while_the_lease_is_suspended(fake):
    async def start(shard):
        if shard.key == "a":
            fake.heartbeat_override = error_response(503, "no_leader")
            fake.clock.skip(LEASE_TTL_S / 2)

    fake.assign(a=to_run(epoch=5), b=to_run(epoch=6))
    async with fake.new_executor(on_start=start, max_concurrent_callbacks=1) as executor:
        await until(executor.running)
        await asyncio.sleep(1)
        assert set(executor.running()) == {"a"}
        assert set(fake.heartbeats[-1]["shards"]) == {"a", "b"}
        fake.heartbeat_override = None
        await until(lambda: set(executor.running()) == {"a", "b"})


async def test_a_callback_that_blocks_past_the_lease_is_stopped_before_new_starts(
    fake, callback_log
):
    async def start(shard):
        callback_log.record("e1", "start", shard)
        if len(callback_log.calls) == 1:
            fake.heartbeat_override = error_response(503, "no_leader")
            fake.clock.skip(2 * LEASE_TTL_S)  # as if it had blocked the loop for so long
            may_act_after_blocking.append(shard.may_act())

    fake.assign(a=to_run(epoch=5), b=to_run(epoch=6))
    states, may_act_after_blocking = [], []
    executor = fake.new_executor(
        callback_log, on_start=start, max_concurrent_callbacks=1, on_lease=states.append
    )
    async with executor:
        await until(lambda: len(callback_log.calls) >= 2)
        assert callback_log.calls == [("e1", "start", "a"), ("e1", "stop", "a")]
        assert may_act_after_blocking == [False]
        assert LeaseState.LOST in states
        fake.heartbeat_override = None
        await until(lambda: set(executor.running()) == {"a", "b"})
