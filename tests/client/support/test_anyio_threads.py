"""The wrapper of `anyio.to_thread.run_sync` measures threads, and disturbs no other code."""

import asyncio
import functools
import inspect
import sys
import threading
import weakref

import anyio
import pytest
from anyio import to_thread

from shard_coordinator import LoadRecorder
from shard_coordinator._support.user_code import run_context
from shard_coordinator._support.user_code.anyio_threads import anyio_hook
from shard_coordinator.testing import LocalCluster
from tests.client.cpu_use import assert_shares, burn_cpu
from tests.client.support.hooked_executors import executor_with, wait_forever

pytestmark = pytest.mark.usefixtures("_no_stray_cpu")

ORIGINAL = inspect.unwrap(to_thread.run_sync)


@pytest.fixture(autouse=True)
def _without_the_hook_of_earlier_tests(monkeypatch):
    monkeypatch.setattr(to_thread, "run_sync", ORIGINAL)
    monkeypatch.setattr(anyio_hook, "_wrapper", None)
    monkeypatch.setattr(run_context, "_executor_counts", weakref.WeakKeyDictionary())


def install_tracer():
    """Return the list of the functions that the tracer gets."""
    previous, functions = to_thread.run_sync, []

    @functools.wraps(previous)
    async def traced(func, *args, **options):
        functions.append(func)
        return await previous(func, *args, **options)

    to_thread.run_sync = traced
    return functions


async def in_thread(*args, **options):
    return await to_thread.run_sync(*args, **options)


async def assert_threads_are_measured():
    recorder = LoadRecorder()
    a = await recorder.measure("a", in_thread(burn_cpu, 0.2))
    assert_shares(recorder, a=a, b=recorder.call("b", burn_cpu, 0.1))


@pytest.mark.heavy
async def test_an_earlier_tracer_sees_names_and_may_restore_anyios_function():
    functions = install_tracer()
    await assert_threads_are_measured()
    await in_thread(int)
    assert functions[0].__qualname__ == "burn_cpu"
    assert functions[1] is int  # outside measured code
    to_thread.run_sync = ORIGINAL
    await assert_threads_are_measured()


async def test_a_later_tracer_is_neither_wrapped_nor_removed():
    async with LocalCluster(shard_count=1) as cluster:
        async with executor_with(cluster, "a", wait_forever) as executor:
            await cluster.until(executor.running)
            functions, traced = install_tracer(), to_thread.run_sync
            await cluster.advance(5)
        assert to_thread.run_sync is traced
    await assert_threads_are_measured()
    assert (to_thread.run_sync, functions) == (traced, [burn_cpu])


async def test_anyio_is_not_imported_but_found_later_and_restored_at_the_end(monkeypatch):
    for name in ("anyio", "anyio.to_thread"):
        monkeypatch.delitem(sys.modules, name)
    async with LocalCluster(shard_count=1) as cluster:
        async with executor_with(cluster, "a", wait_forever) as executor:
            await cluster.until(executor.running)
            await cluster.advance(5)
            assert "anyio.to_thread" not in sys.modules
            sys.modules["anyio.to_thread"] = to_thread
            await cluster.advance(5)
            assert to_thread.run_sync is not ORIGINAL
        assert to_thread.run_sync is ORIGINAL


def test_the_first_call_is_wrapped_although_anyio_loads_its_modules_on_first_use(monkeypatch):
    monkeypatch.delitem(sys.modules, "anyio.to_thread")
    monkeypatch.setattr(anyio, "to_thread", to_thread)  # the import replaces it
    anyio_hook.install()
    assert hasattr(anyio.to_thread.run_sync, "__wrapped__")


async def test_the_hook_stays_while_another_loop_has_an_executor():
    async def run_an_executor():
        run_context.retain_hooks()
        run_context.release_hooks(asyncio.get_running_loop())

    run_context.retain_hooks()
    anyio_hook.install()
    await asyncio.to_thread(asyncio.run, run_an_executor())
    assert to_thread.run_sync is not ORIGINAL


async def test_options_errors_and_cancellations_pass_through():
    limiter, may_end = anyio.CapacityLimiter(1), threading.Event()

    async def work():
        assert inspect.iscoroutinefunction(to_thread.run_sync)
        assert await in_thread(func=lambda: limiter.borrowed_tokens, limiter=limiter) == 1
        with pytest.raises(ValueError, match="invalid literal"):
            await in_thread(int, "x")
        with anyio.move_on_after(0.01) as scope:
            await in_thread(may_end.wait, 50, abandon_on_cancel=True)
        may_end.set()
        assert scope.cancelled_caught

    await LoadRecorder().measure("a", work())
