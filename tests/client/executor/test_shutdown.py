"""How an executor shuts down: normally, for a restart, early through `leave`, or while joining.

`leave_timeout_s` limits the time to exit, and the *body* is the code inside `async with executor`.

`fake` is a scripted coordinator on virtual time, with a lease of 10 s and a heartbeat every 10 ms.
It records `heartbeats`, `deregistrations`, and in `acks` the releases that the executor
acknowledges. While `fake.heartbeat_override` is set, it is the response to every heartbeat.
`callback_log` records the start and stop callbacks and the `Shard` handles that they receive.
"""

import asyncio

import pytest

from shard_coordinator import IncarnationClosed
from tests.client.assignments import to_release, to_run
from tests.client.fake_coordinator import FakeCoordinator, error_response
from tests.waiting import until


@pytest.fixture
async def fake(virtual_time):
    return FakeCoordinator(virtual_time)


async def test_back_within_s_is_announced_and_skips_handoffs(fake, callback_log):
    announcements = []

    def refuse_the_first_two_announcements():
        if fake.heartbeats[-1].get("status") == "leaving":
            announcements.append(fake.heartbeats[-1]["back_within_s"])
            is_refused = len(announcements) <= 2
            fake.heartbeat_override = error_response(503, "no_leader") if is_refused else None

    fake.on_heartbeat = refuse_the_first_two_announcements
    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor(
        callback_log, back_within_s=20.0, leave_timeout_s=10.0
    ) as executor:
        await until(executor.running)
        started_at = fake.clock()
    assert fake.clock() - started_at < 2.0  # far below `leave_timeout_s`
    assert announcements[:3] == [20.0] * 3  # retried until acknowledged
    assert callback_log.names_for("a") == ["start", "stop"]
    assert fake.acks == []  # the shard is reserved for the restart, so no release is acknowledged
    assert len(fake.deregistrations) == 1


async def test_shutdown_finishes_even_if_the_restart_announcement_is_never_accepted(
    fake, callback_log
):
    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor(callback_log, back_within_s=20.0, leave_timeout_s=0.5) as executor:
        await until(executor.running)
        fake.heartbeat_override = error_response(503, "no_leader")
    assert callback_log.names_for("a") == ["start", "stop"]


async def test_an_executor_can_leave_before_its_body_ends(fake, callback_log):
    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor(callback_log, leave_timeout_s=5.0) as executor:
        await until(executor.running)
        await executor.leave(back_within_s=7.0)
        assert callback_log.names_for("a") == ["start", "stop"]
        assert not callback_log.latest_handle("a").may_act()
        await executor.leave()  # a repeated call does nothing
        heartbeat_count = len(fake.heartbeats)
        await asyncio.sleep(0.1)  # ten heartbeat intervals
        assert len(fake.heartbeats) == heartbeat_count
    assert fake.heartbeats[-1]["back_within_s"] == 7.0
    assert len(fake.deregistrations) == 1
    await executor.leave()  # must not raise after the block either


@pytest.mark.parametrize("back_within_s", [-1.0, 86_401.0, float("nan"), float("inf")])
async def test_invalid_back_within_s_is_rejected_early(fake, back_within_s):
    with pytest.raises(ValueError, match="back_within_s must"):
        fake.new_executor(back_within_s=back_within_s)
    async with fake.new_executor() as executor:
        with pytest.raises(ValueError, match="back_within_s must"):
            await executor.leave(back_within_s=back_within_s)
        assert fake.deregistrations == []


async def test_zero_concurrent_callbacks_is_rejected(fake):
    with pytest.raises(ValueError, match="at least 1"):
        fake.new_executor(max_concurrent_callbacks=0)


async def test_exit_waits_for_a_concurrent_leave(fake, callback_log):
    async def stop(shard):
        await asyncio.sleep(0.2)
        callback_log.record("e1", "stopped", shard)

    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor(callback_log, on_stop=stop, leave_timeout_s=5.0) as executor:
        await until(executor.running)
        fake.assign()  # no assignments, so the slow stop begins
        leaving = asyncio.create_task(executor.leave())
        await until(lambda: not callback_log.latest_handle("a").may_act())
    # The process may exit after the block, so the block must wait for the stops.
    assert callback_log.names_for("a") == ["start", "stopped"]
    assert len(fake.deregistrations) == 1
    await leaving


async def test_uncancellable_user_code_does_not_block_leaving(fake, callback_log, caplog):
    stop_may_end = asyncio.Event()

    # End the stop eventually, so that an executor that waits for it fails the test without hanging.
    asyncio.get_running_loop().call_later(10.0, stop_may_end.set)

    async def ignore_cancellation(_):
        while not stop_may_end.is_set():
            try:
                await stop_may_end.wait()
            except asyncio.CancelledError:
                continue

    fake.assign(a=to_run(epoch=5))
    started_at = fake.clock()
    async with fake.new_executor(
        callback_log, on_stop=ignore_cancellation, leave_timeout_s=0.2
    ) as executor:
        await until(executor.running)
    assert fake.clock() - started_at < 4.0  # the stop would take 10 s
    assert "tasks_left_behind" in caplog.text
    assert not callback_log.latest_handle("a").may_act()
    stop_may_end.set()


async def test_cancellation_during_the_join_stops_started_shards(fake, callback_log, monkeypatch):
    fake.assign(a=to_run(epoch=5))
    executor = fake.new_executor(callback_log)
    # Keep `__aenter__` waiting for the join, while its heartbeats and polls already run.
    join = "shard_coordinator.executor.membership.wait_for_join"
    monkeypatch.setattr(join, lambda *_: asyncio.Event().wait())
    entering = asyncio.create_task(executor.__aenter__())
    await until(executor.running)
    entering.cancel()
    with pytest.raises(asyncio.CancelledError):
        await entering
    assert callback_log.names_for("a") == ["start", "stop"]
    assert not callback_log.latest_handle("a").may_act()
    assert len(fake.deregistrations) == 1


async def test_an_executor_is_entered_once(fake):
    async with fake.new_executor() as executor:
        with pytest.raises(RuntimeError, match="once"):
            await executor.__aenter__()
    with pytest.raises(RuntimeError, match="once"):
        await executor.__aenter__()


async def test_leaving_is_announced_waits_for_releases_and_deregisters(fake):
    fake.assign(a=to_run(epoch=5))
    executor = fake.new_executor(leave_timeout_s=10.0)
    await executor.__aenter__()
    await until(executor.running)
    leaving = asyncio.create_task(executor.__aexit__(None, None, None))
    await until(lambda: fake.heartbeats[-1].get("status") == "leaving")
    await asyncio.sleep(0.05)  # time for a premature stop to show
    # The executor keeps serving until the coordinator asks it to release the shard.
    assert executor.running() == {"a": 5}
    fake.assign(a=to_release(epoch=5))
    await until(lambda: fake.acks)
    fake.assign()
    await leaving
    assert len(fake.deregistrations) == 1
    assert executor.incarnation in fake.deregistrations[0]


async def test_a_hung_stop_prevents_deregistration(fake, callback_log):
    never_set = asyncio.Event()

    async def hang(shard):
        callback_log.record("e1", "stop", shard)
        await never_set.wait()

    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor(callback_log, on_stop=hang, leave_timeout_s=0.3) as executor:
        await until(executor.running)
    assert callback_log.names_for("a") == ["start", "stop"]
    # The shard may still run, so the coordinator must wait for the lease to expire.
    assert fake.deregistrations == []


async def test_leaving_stops_the_shards_in_time_although_heartbeats_fail(fake, callback_log):
    fake.assign(a=to_run(epoch=5))
    leave_timeout_s = 0.3
    async with fake.new_executor(callback_log, leave_timeout_s=leave_timeout_s) as executor:
        await until(executor.running)
        fake.heartbeat_override = error_response(503, "no_leader")
        began_at = fake.clock()
    assert fake.clock() - began_at <= leave_timeout_s
    assert callback_log.names_for("a") == ["start", "stop"]


async def test_cancelling_the_with_block_leaves_gracefully_and_raises_cancelled_error(
    fake, callback_log
):
    async def run_executor():
        async with fake.new_executor(callback_log):
            await asyncio.sleep(10)

    fake.assign(a=to_run(epoch=5))
    task = asyncio.create_task(run_executor())
    await until(lambda: callback_log.calls)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert callback_log.names_for("a") == ["start", "stop"]
    assert len(fake.deregistrations) == 1


async def test_a_block_that_ignores_cancellation_gets_the_error_on_exit(fake):
    async def run_executor():
        async with fake.new_executor():
            # Another process has taken the executor's name, so the executor cancels the body.
            fake.heartbeat_override = error_response(409, "incarnation_closed", cause="superseded")
            try:
                await asyncio.sleep(10)
            except asyncio.CancelledError:
                await asyncio.sleep(0)  # a body that ignores cancellation

    with pytest.raises(IncarnationClosed):
        await run_executor()
    assert asyncio.current_task().cancelling() == 0  # the executor withdrew its own cancellation
    # The executor deregistered, so its successor need not wait for the lease.
    assert len(fake.deregistrations) == 1
