"""An `Executor` under error responses, lost messages, clock jumps and awkward shutdowns.

`fake` is a `FakeCoordinator` on virtual time, with a lease of 10 s and a heartbeat every 10 ms.
`fake.assign(a=(5, "run"))` replaces the executor's assignments: run shard "a" under epoch 5. The
fake records the `heartbeats`, `polls`, `acks` and deregistrations (`left`) that it receives.
`fake.clock.skip` advances the lease's clock without running timers, like a paused process.
`callback_log.calls_for("a")` lists the (executor, callback) pairs of shard "a" in order.

While `fake.heartbeat_error` or `fake.poll_error` is set, it is the response to every such request.
The assignment (5, "release") asks the executor to stop the shard and acknowledge that.
`executor.running()` maps each started shard to its epoch. `callback_log.handles["e1", "a"]` is the
latest `Shard` handle that the executor "e1" got for "a". Its `may_act()` says whether the executor
may work on the shard now. `callback_log.calls` has every callback as (executor, callback, key).
"""

import asyncio
import re

import pytest

from shard_coordinator import IncarnationClosed, LeaseState
from shard_coordinator.executor.events import CallbackEnded
from shard_coordinator.lease import CLOCK_ERROR
from shard_coordinator.transport import Response
from tests.client.fake_coordinator import TTL_S, FakeCoordinator, error_response
from tests.waiting import until


@pytest.fixture
async def fake(virtual_time):
    return FakeCoordinator(virtual_time)


async def test_the_lease_starts_at_the_send_time_despite_a_late_response(fake, callback_log):
    fake.assign(a=(5, "run"))
    async with fake.executor(callback_log) as executor:
        await until(executor.running)
        shard = callback_log.handles["e1", "a"]
        fake.response_delay_s = 3.0
        count_before = len(fake.heartbeats)
        await until(lambda: len(fake.heartbeats) >= count_before + 3)
        # The 3 s that the response took are already used up.
        # The executor also shortens its lease by the fraction `CLOCK_ERROR`, to allow for clock
        # drift.
        assert 5.0 < shard.lease_left_s <= TTL_S * (1 - CLOCK_ERROR) - 3.0


async def test_heartbeats_are_numbered_and_marked_as_joining_until_one_succeeds(fake, callback_log):
    fake.heartbeat_error = error_response(503, "no_leader")
    executor = fake.executor(callback_log)
    entering = asyncio.create_task(executor.__aenter__())
    await until(lambda: len(fake.heartbeats) >= 2)
    fake.heartbeat_error = None
    await entering
    count_before = len(fake.heartbeats)
    await until(lambda: len(fake.heartbeats) >= count_before + 2)
    await executor.__aexit__(None, None, None)
    assert all(heartbeat["joining"] for heartbeat in fake.heartbeats[:count_before])
    assert not any(heartbeat.get("joining") for heartbeat in fake.heartbeats[count_before:])
    assert [heartbeat["sequence"] for heartbeat in fake.heartbeats] == list(
        range(1, len(fake.heartbeats) + 1)
    )


async def test_an_expired_incarnation_rejoins_as_a_new_one(fake, callback_log):
    fake.assign(a=(5, "run"))
    async with fake.executor(callback_log) as executor:
        await until(executor.running)
        first, shard = executor.incarnation, callback_log.handles["e1", "a"]
        fake.heartbeat_error = error_response(409, "incarnation_closed", cause="expired")
        await until(lambda: executor.incarnation != first)
        # The lease is still valid by the local clock, but the coordinator has closed it.
        assert not shard.may_act()
        assert shard.lease_left_s == 0.0
        fake.assign(a=(9, "run"))
        fake.heartbeat_error = None
        await until(lambda: executor.running() == {"a": 9})
        # The new incarnation's first heartbeat joins afresh and claims no shards.
        fresh = next(b for b in fake.heartbeats if b["incarnation"] == executor.incarnation)
        assert (fresh["joining"], fresh["sequence"], fresh["shards"]) == (True, 1, {})
        assert callback_log.calls_for("a") == [("e1", "start"), ("e1", "stop"), ("e1", "start")]
        assert not shard.may_act()
        # The old handle stays invalid, and only the one from the second start may act.
        assert callback_log.handles["e1", "a"].may_act()


async def test_repeated_rejoins_are_rate_limited(fake, callback_log):
    async with fake.executor(callback_log):
        fake.heartbeat_error = error_response(409, "incarnation_closed", cause="expired")
        count_before = len(fake.heartbeats)
        await asyncio.sleep(0.3)
        # Half an interval (5 ms) between attempts, on average, gives about 60.
        assert len(fake.heartbeats) - count_before < 150
        fake.heartbeat_error = None


async def test_an_unknown_close_cause_ends_the_executor(fake, callback_log):
    async def run_executor():
        async with fake.executor(callback_log):
            fake.heartbeat_error = error_response(409, "incarnation_closed", cause="of tomorrow")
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
async def test_a_rejected_heartbeat_is_retried_after_joining(fake, callback_log, status, reason):
    fake.assign(a=(5, "run"))
    async with fake.executor(callback_log) as executor:
        await until(executor.running)
        fake.heartbeat_error = error_response(status, reason)
        count_before = len(fake.heartbeats)
        await until(lambda: len(fake.heartbeats) >= count_before + 3)
        fake.heartbeat_error = None
        await until(lambda: executor.lease_state is LeaseState.CONNECTED)
        assert callback_log.calls_for("a") == [("e1", "start")]


async def test_an_internal_error_ends_the_executor(fake, callback_log):
    def broken():
        raise ZeroDivisionError

    async def run_executor():
        async with fake.executor(callback_log) as executor:
            await until(executor.running)
            fake.on_heartbeat = broken
            await asyncio.sleep(10)

    fake.assign(a=(5, "run"))
    with pytest.raises(ZeroDivisionError):
        await run_executor()
    assert callback_log.calls_for("a") == [("e1", "start"), ("e1", "stop")]


async def test_an_internal_error_after_a_callback_ends_the_executor(
    fake, callback_log, monkeypatch
):
    async def run_executor():
        async with fake.executor(callback_log) as executor:
            # Simulate a bug in the kit's handling of a finished callback.
            runner = executor._components.runner
            feed = runner.feed

            def failing(event):
                return 1 / 0 if isinstance(event, CallbackEnded) else feed(event)

            monkeypatch.setattr(runner, "feed", failing)
            fake.assign(a=(5, "run"))
            await asyncio.sleep(10)

    with pytest.raises(ZeroDivisionError):
        await run_executor()


async def test_an_executor_is_entered_once(fake, callback_log):
    async with fake.executor(callback_log) as executor:
        with pytest.raises(RuntimeError, match="once"):
            await executor.__aenter__()
    with pytest.raises(RuntimeError, match="once"):
        await executor.__aenter__()


# Clock jumps


async def test_a_queued_start_never_runs_after_the_lease_is_lost(fake, callback_log):
    first_start_may_end = asyncio.Event()

    async def start(shard):
        callback_log.record("e1", "start", shard)
        await first_start_may_end.wait()

    fake.assign(a=(5, "run"), b=(6, "run"))
    # One callback runs at a time, so the start of "b" is queued behind that of "a".
    async with fake.executor(callback_log, on_start=start, max_concurrent_callbacks=1):
        await until(lambda: callback_log.calls)
        fake.heartbeat_error = error_response(503, "no_leader")
        fake.clock.skip(2 * TTL_S)
        first_start_may_end.set()
        await until(lambda: ("e1", "stop", "a") in callback_log.calls)
        await asyncio.sleep(0.05)
        assert callback_log.calls == [("e1", "start", "a"), ("e1", "stop", "a")]


async def test_a_callback_that_blocks_past_the_lease_is_stopped_before_new_starts(
    fake, callback_log
):
    async def start(shard):
        callback_log.record("e1", "start", shard)
        if len(callback_log.calls) == 1:
            fake.heartbeat_error = error_response(503, "no_leader")
            fake.clock.skip(2 * TTL_S)  # as if it had blocked the loop for so long
            assert not shard.may_act()

    fake.assign(a=(5, "run"), b=(6, "run"))
    states = []
    executor = fake.executor(
        callback_log, on_start=start, max_concurrent_callbacks=1, on_lease=states.append
    )
    async with executor:
        await until(lambda: len(callback_log.calls) >= 2)
        assert callback_log.calls == [("e1", "start", "a"), ("e1", "stop", "a")]
        assert LeaseState.LOST in states
        fake.heartbeat_error = None
        await until(lambda: set(executor.running()) == {"a", "b"})


async def test_a_shard_that_is_not_renewed_is_stopped(fake, callback_log):
    fake.assign(a=(5, "run"), b=(6, "run"))
    async with fake.executor(callback_log) as executor:
        await until(lambda: len(executor.running()) == 2)
        fake.not_renewed = ["a"]  # heartbeat responses exclude it from the lease
        await until(lambda: set(executor.running()) == {"b"})
        await until(lambda: fake.acks)
        assert fake.acks[0]["released"] == [{"key": "a", "epoch": 5}]


# Polls and acknowledgements


async def test_acknowledgements_are_retried_until_they_get_a_response(fake, callback_log):
    fake.assign(a=(5, "run"))
    async with fake.executor(callback_log) as executor:
        await until(executor.running)
        fake.acks_to_drop = 2
        fake.assign(a=(5, "release"))
        await until(lambda: len(fake.acks) >= 3)
        assert fake.acks[0] == fake.acks[1] == fake.acks[2]
        assert fake.acks[0]["released"] == [{"key": "a", "epoch": 5}]


async def test_a_repeated_release_request_is_acknowledged_again(fake, callback_log):
    fake.assign(a=(5, "release"))
    async with fake.executor(callback_log):
        # Each unchanged poll repeats the acknowledgement, in case it was lost.
        await until(lambda: len(fake.acks) >= 2)
        assert callback_log.calls == []


async def test_the_first_poll_is_full_and_later_ones_are_incremental(fake, callback_log):
    async with fake.executor(callback_log):
        await until(lambda: len(fake.polls) >= 2)
        # A poll without a cursor (`after=`) asks for the full set of assignments.
        assert "after=" not in fake.polls[0]
        # It continues from the cursor c1:1, and its wait of about 5 s is jittered.
        assert re.search(r"after=c1%3A1&wait=[345](\.\d+)?s$", fake.polls[1])


async def test_a_full_poll_follows_a_lost_lease(fake, callback_log):
    fake.assign(a=(5, "run"))
    async with fake.executor(callback_log) as executor:
        await until(executor.running)
        fake.heartbeat_error = error_response(503, "no_leader")
        fake.clock.skip(2 * TTL_S)
        await until(lambda: not executor.running())
        count_before = len(fake.polls)
        fake.heartbeat_error = None
        await until(executor.running)
        assert "after=" not in fake.polls[count_before]
        assert fake.acks == []  # the epoch was not released: it runs again


async def test_stale_assignments_are_polled_again(fake, callback_log):
    fake.assign(a=(5, "run"))
    fake.polls_behind = 4  # the first four responses are older than the lease
    async with fake.executor(callback_log) as executor:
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
async def test_a_rejected_poll_is_retried_and_stops_nothing(fake, callback_log, response):
    fake.assign(a=(5, "run"))
    async with fake.executor(callback_log) as executor:
        await until(executor.running)
        fake.poll_error = response
        count_before = len(fake.polls)
        await until(lambda: len(fake.polls) >= count_before + 3)
        assert executor.running() == {"a": 5}
        fake.poll_error = None
        fake.assign(a=(5, "run"), b=(6, "run"))
        await until(lambda: len(executor.running()) == 2)


@pytest.mark.parametrize(("status", "reason"), [(422, "invalid"), (409, "incarnation_closed")])
async def test_rejected_acknowledgements_are_not_retried_forever(
    fake, callback_log, status, reason
):
    fake.assign(a=(5, "run"))
    async with fake.executor(callback_log) as executor:
        await until(executor.running)
        fake.ack_response = error_response(status, reason)
        fake.assign()  # no assignments, so the executor stops "a" and acknowledges its release
        await until(lambda: fake.acks)
        await asyncio.sleep(0.2)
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
    fake.assign(a=(5, "run"))
    async with fake.executor(callback_log) as executor:
        await until(executor.running)
        fake.heartbeat_error = Response(200, {}, body)
        count_before = len(fake.heartbeats)
        await until(lambda: len(fake.heartbeats) >= count_before + 2)
        assert callback_log.handles["e1", "a"].lease_left_s < TTL_S
        fake.heartbeat_error = None


# Shutdown


async def test_leaving_is_announced_waits_for_releases_and_deregisters(fake, callback_log):
    fake.assign(a=(5, "run"))
    executor = fake.executor(callback_log, leave_timeout_s=10.0)
    await executor.__aenter__()
    await until(executor.running)
    leaving = asyncio.create_task(executor.__aexit__(None, None, None))
    await until(lambda: fake.heartbeats[-1].get("status") == "leaving")
    await asyncio.sleep(0.05)
    # The executor keeps serving until the coordinator asks it to release the shard.
    assert executor.running() == {"a": 5}
    fake.assign(a=(5, "release"))
    await until(lambda: fake.acks)
    fake.assign()
    await leaving
    assert len(fake.left) == 1
    assert executor.incarnation in fake.left[0]


async def test_a_hung_stop_prevents_deregistration(fake, callback_log):
    never_set = asyncio.Event()

    async def hang(shard):
        callback_log.record("e1", "stop", shard)
        await never_set.wait()

    fake.assign(a=(5, "run"))
    async with fake.executor(callback_log, on_stop=hang, leave_timeout_s=0.3) as executor:
        await until(executor.running)
    assert callback_log.calls_for("a") == [("e1", "start"), ("e1", "stop")]
    assert fake.left == []


async def test_leaving_without_a_coordinator_ends_in_time(fake, callback_log):
    fake.assign(a=(5, "run"))
    async with fake.executor(callback_log, leave_timeout_s=0.3) as executor:
        await until(executor.running)
        fake.heartbeat_error = error_response(503, "no_leader")
    assert callback_log.calls_for("a") == [("e1", "start"), ("e1", "stop")]


async def test_cancelling_the_with_block_leaves_gracefully_and_raises_cancelled_error(
    fake, callback_log
):
    async def run_executor():
        async with fake.executor(callback_log):
            await asyncio.sleep(10)

    fake.assign(a=(5, "run"))
    task = asyncio.create_task(run_executor())
    await until(lambda: callback_log.calls)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert callback_log.calls_for("a") == [("e1", "start"), ("e1", "stop")]
    assert len(fake.left) == 1


async def test_a_block_that_ignores_cancellation_gets_the_error_on_exit(fake, callback_log):
    async def run_executor():
        async with fake.executor(callback_log):
            fake.heartbeat_error = error_response(409, "incarnation_closed", cause="superseded")
            try:
                await asyncio.sleep(10)
            except asyncio.CancelledError:
                await asyncio.sleep(0)  # a body that ignores cancellation

    with pytest.raises(IncarnationClosed):
        await run_executor()
    assert asyncio.current_task().cancelling() == 0  # the executor withdrew its own cancellation
    assert len(fake.left) == 1  # deregistered, so the successor need not wait for the lease
