"""A stray `CancelledError` in a user's hook must not end an executor; an internal error must.

The hooks are the `Executor` options `backlog`, `on_lease` and `loads`. `fake` is a
`FakeCoordinator` on virtual time, with a lease of 10 s and a heartbeat every 10 ms.
`fake.assign(a=(5, "run"))` replaces the executor's assignments: run shard "a" under epoch 5.
"""

import asyncio

import pytest

from shard_coordinator import LeaseState
from shard_coordinator.executor.assignments import AssignmentPoller
from tests.client.callback_log import CallbackLog
from tests.client.fake_coordinator import FakeCoordinator
from tests.waiting import until


@pytest.fixture
async def fake(virtual_time):
    coordinator = FakeCoordinator(virtual_time)
    coordinator.assign(a=(5, "run"))
    return coordinator


class CancellingHook:
    """A hook that counts its calls and raises `CancelledError`."""

    def __init__(self):
        self.call_count = 0

    def as_function(self, *_):
        self.call_count += 1
        raise asyncio.CancelledError

    async def as_coroutine(self):
        self.as_function()


async def test_cancelled_error_in_backlog_does_not_stop_heartbeats(fake):
    hook = CancellingHook()
    async with fake.executor(backlog=hook.as_function, join_timeout_s=2.0):
        await until(lambda: len(fake.heartbeats) > 5)
    assert hook.call_count > 5
    # The hook never returned a value, so no heartbeat has a backlog.
    assert {heartbeat["process"].get("backlog") for heartbeat in fake.heartbeats} == {None}


async def test_cancelled_error_in_on_lease_does_not_stop_heartbeats(fake):
    hook = CancellingHook()
    async with fake.executor(on_lease=hook.as_function, join_timeout_s=2.0) as executor:
        await until(executor.running)
        count_before = len(fake.heartbeats)
        await until(lambda: len(fake.heartbeats) > count_before + 5)
        assert executor.lease_state is LeaseState.CONNECTED
    assert hook.call_count


async def test_cancelled_error_in_loads_does_not_stop_sampling(fake):
    hook = CancellingHook()
    async with fake.executor(loads=hook.as_coroutine):
        await until(lambda: hook.call_count > 3)


async def test_a_cancelled_error_raised_by_the_assignment_poller_ends_the_executor(
    fake, monkeypatch
):
    async def raise_cancelled_error(_):
        raise asyncio.CancelledError

    monkeypatch.setattr(AssignmentPoller, "run", raise_cancelled_error)
    with pytest.raises(RuntimeError, match="unexpected CancelledError"):
        async with fake.executor():
            await asyncio.sleep(5)


async def test_an_error_while_applying_assignments_ends_the_executor(fake):
    callback_log = CallbackLog()
    executor = fake.executor(callback_log)

    async def run_executor():
        async with executor:
            await until(executor.running)
            executor._components.runner._perform = lambda _: 1 / 0  # simulate a bug
            fake.assign(a=(5, "release"))
            await asyncio.sleep(5)

    with pytest.raises(ZeroDivisionError):
        await run_executor()
    assert not callback_log.handles["e1", "a"].may_act()
