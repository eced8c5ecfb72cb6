"""A stray `CancelledError` in a user's hook must not end an executor; an internal error must.

The hooks are the `Executor` options `backlog`, `on_lease` and `loads`. `fake` is a scripted
coordinator on virtual time, which assigns the shard "a" and records the `heartbeats` it receives.
`callback_log` records the executor's start and stop callbacks.

`backlog` reports the length of the user's queue, `on_lease` is told of changes to the lease, and
`loads` reports shard loads. Internal errors are injected into the executor's `runner`, whose `feed`
takes an event and whose `_perform` carries out a resulting action. The long sleeps only keep the
executor's block open until the error ends it.
"""

import asyncio

import pytest

from shard_coordinator import LeaseState
from shard_coordinator.executor.session.assignments import AssignmentPoller
from shard_coordinator.executor.shards.events import CallbackEnded
from tests.client.assignments import to_release, to_run
from tests.client.fake_coordinator import FakeCoordinator
from tests.waiting import until


@pytest.fixture
async def fake(virtual_time):
    coordinator = FakeCoordinator(virtual_time)
    coordinator.assign(a=to_run(epoch=5))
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
    async with fake.new_executor(backlog=hook.as_function, join_timeout_s=2.0):
        await until(lambda: len(fake.heartbeats) > 5)
    assert hook.call_count > 5
    # The hook never returned a value, so no heartbeat has a backlog.
    assert {heartbeat["process"].get("backlog") for heartbeat in fake.heartbeats} == {None}


async def test_cancelled_error_in_on_lease_does_not_stop_heartbeats(fake):
    hook = CancellingHook()
    async with fake.new_executor(on_lease=hook.as_function, join_timeout_s=2.0) as executor:
        await until(executor.running)
        await fake.wait_for_heartbeats(6)
        assert executor.lease_state is LeaseState.CONNECTED
    assert hook.call_count


async def test_cancelled_error_in_loads_does_not_stop_sampling(fake):
    hook = CancellingHook()
    async with fake.new_executor(loads=hook.as_coroutine):
        await until(lambda: hook.call_count > 3)


async def test_a_cancelled_error_raised_by_the_assignment_poller_ends_the_executor(
    fake, monkeypatch
):
    async def raise_cancelled_error(_):
        raise asyncio.CancelledError

    monkeypatch.setattr(AssignmentPoller, "run", raise_cancelled_error)
    with pytest.raises(RuntimeError, match="unexpected CancelledError"):
        async with fake.new_executor():
            await asyncio.sleep(5)


def raise_simulated_bug(*_):
    raise ZeroDivisionError


@pytest.mark.heavy
async def test_an_internal_error_while_applying_assignments_ends_the_executor(fake, callback_log):
    async def run_executor():
        async with fake.new_executor(callback_log) as executor:
            await until(executor.running)
            executor._components.runner._perform = raise_simulated_bug
            fake.assign(a=to_release(epoch=5))
            await asyncio.sleep(5)

    with pytest.raises(ZeroDivisionError):
        await run_executor()
    assert not callback_log.latest_handle("a").may_act()


async def test_an_internal_error_in_a_heartbeat_ends_the_executor(fake, callback_log):
    async def run_executor():
        async with fake.new_executor(callback_log) as executor:
            await until(executor.running)
            fake.on_heartbeat = raise_simulated_bug
            await asyncio.sleep(10)

    with pytest.raises(ZeroDivisionError):
        await run_executor()
    assert callback_log.names_for("a") == ["start", "stop"]


@pytest.mark.heavy
async def test_an_internal_error_after_a_callback_ends_the_executor(fake, monkeypatch):
    async def run_executor():
        fake.assign()  # no shards until the bug is in place
        async with fake.new_executor() as executor:
            runner = executor._components.runner
            feed = runner.feed

            def fail_when_a_callback_ends(event):
                if isinstance(event, CallbackEnded):
                    raise_simulated_bug()
                return feed(event)

            monkeypatch.setattr(runner, "feed", fail_when_a_callback_ends)
            fake.assign(a=to_run(epoch=5))
            await asyncio.sleep(10)

    with pytest.raises(ZeroDivisionError):
        await run_executor()
