"""How an executor shuts down: for a restart, early through `leave`, or while still joining.

`fake` is a `FakeCoordinator` on virtual time, with a lease of 10 s and a heartbeat every 10 ms.
`fake.assign(a=(5, "run"))` replaces the executor's assignments: run shard "a" under epoch 5.
`fake.left` records deregistrations. `callback_log.calls_for("a")` lists the (executor, callback)
pairs of shard "a" in order.

The fake also records `heartbeats`, and in `acks` the releases that the executor acknowledges.
`fake.heartbeat_error` is the response to every heartbeat while it is set. `leave_timeout_s` limits
the time to exit, and the *body* is the code inside `async with executor`.
`callback_log.handles["e1", "a"]` is the latest `Shard` handle that the executor "e1" got for "a".
Its `may_act()` says whether the executor may work on the shard now.
"""

import asyncio

import pytest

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
            fake.heartbeat_error = (
                error_response(503, "no_leader") if len(announcements) < 3 else None
            )

    fake.on_heartbeat = refuse_the_first_two_announcements
    fake.assign(a=(5, "run"))
    async with fake.executor(callback_log, back_within_s=20.0, leave_timeout_s=10.0) as executor:
        await until(executor.running)
        started_at = fake.clock()
    assert fake.clock() - started_at < 2.0  # far below `leave_timeout_s`
    assert announcements[:3] == [20.0] * 3  # retried until acknowledged
    assert callback_log.calls_for("a") == [("e1", "start"), ("e1", "stop")]
    assert fake.acks == []  # the shard is reserved for the restart, so no release is acknowledged
    assert len(fake.left) == 1


async def test_shutdown_finishes_even_if_the_restart_announcement_gets_no_response(
    fake, callback_log
):
    fake.assign(a=(5, "run"))
    async with fake.executor(callback_log, back_within_s=20.0, leave_timeout_s=0.5) as executor:
        await until(executor.running)
        fake.heartbeat_error = error_response(503, "no_leader")
    assert callback_log.calls_for("a") == [("e1", "start"), ("e1", "stop")]


async def test_an_executor_can_leave_before_its_body_ends(fake, callback_log):
    fake.assign(a=(5, "run"))
    async with fake.executor(callback_log, leave_timeout_s=5.0) as executor:
        await until(executor.running)
        await executor.leave(back_within_s=7.0)
        assert callback_log.calls_for("a") == [("e1", "start"), ("e1", "stop")]
        assert not callback_log.handles["e1", "a"].may_act()
        await executor.leave()  # a repeated call does nothing
        heartbeat_count = len(fake.heartbeats)
        await asyncio.sleep(0.1)
        assert len(fake.heartbeats) == heartbeat_count
    assert fake.heartbeats[-1]["back_within_s"] == 7.0
    assert len(fake.left) == 1
    await executor.leave()  # also harmless after the block


@pytest.mark.parametrize("back_within_s", [-1.0, 86_401.0, float("nan"), float("inf")])
async def test_invalid_back_within_s_is_rejected_early(fake, callback_log, back_within_s):
    with pytest.raises(ValueError, match="back_within_s must"):
        fake.executor(callback_log, back_within_s=back_within_s)
    async with fake.executor(callback_log) as executor:
        with pytest.raises(ValueError, match="back_within_s must"):
            await executor.leave(back_within_s=back_within_s)
        assert fake.left == []


async def test_zero_concurrent_callbacks_is_rejected(fake, callback_log):
    with pytest.raises(ValueError, match="at least 1"):
        fake.executor(callback_log, max_concurrent_callbacks=0)


async def test_exit_waits_for_a_concurrent_leave(fake, callback_log):
    async def stop(shard):
        await asyncio.sleep(0.2)
        callback_log.record("e1", "stopped", shard)

    fake.assign(a=(5, "run"))
    async with fake.executor(callback_log, on_stop=stop, leave_timeout_s=5.0) as executor:
        await until(executor.running)
        fake.assign()
        leaving = asyncio.create_task(executor.leave())
        await until(lambda: not callback_log.handles["e1", "a"].may_act())
    # The process may exit after the block, so the block must wait for the stops.
    assert callback_log.calls_for("a") == [("e1", "start"), ("e1", "stopped")]
    assert len(fake.left) == 1
    await leaving


async def test_uncancellable_user_code_does_not_block_leaving(fake, callback_log, caplog):
    stop_may_end = asyncio.Event()

    asyncio.get_running_loop().call_later(10.0, stop_may_end.set)

    async def ignore_cancellation(_):
        while not stop_may_end.is_set():
            try:
                await stop_may_end.wait()
            except asyncio.CancelledError:
                continue

    fake.assign(a=(5, "run"))
    started_at = fake.clock()
    async with fake.executor(
        callback_log, on_stop=ignore_cancellation, leave_timeout_s=0.2
    ) as executor:
        await until(executor.running)
    assert fake.clock() - started_at < 4.0  # the stop would take 10 s
    assert "tasks_left_behind" in caplog.text
    assert not callback_log.handles["e1", "a"].may_act()
    stop_may_end.set()


async def test_cancellation_during_the_join_stops_started_shards(fake, callback_log):
    fake.assign(a=(5, "run"))
    executor = fake.executor(callback_log)
    executor._join = asyncio.Event().wait  # assignments arrive before `__aenter__` returns
    entering = asyncio.create_task(executor.__aenter__())
    await until(executor.running)
    entering.cancel()
    with pytest.raises(asyncio.CancelledError):
        await entering
    assert callback_log.calls_for("a") == [("e1", "start"), ("e1", "stop")]
    assert not callback_log.handles["e1", "a"].may_act()
    assert len(fake.left) == 1
