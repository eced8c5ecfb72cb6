"""Plain handlers, and the blocking classes."""

import asyncio
import contextlib
import contextvars
import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from shard_coordinator import (
    Executor,
    LoadRecorder,
    Method,
    Overloaded,
    Router,
    Stream,
    TimedOut,
    Unavailable,
    blocking,
)
from shard_coordinator.executor.calls import threads
from tests.client.calls.fleet import ClosedError
from tests.waiting import PATIENCE_S, until

hop = Method[list[str], str]("hop", raises=(ClosedError,))


@pytest.fixture
def one_thread(monkeypatch):
    monkeypatch.setattr(threads, "THREADS_MAX", 2)
    monkeypatch.setattr(threads, "SHARD_THREADS_MAX", 1)


@pytest.mark.usefixtures("one_thread")
@pytest.mark.asyncio(loop_scope="session")
async def test_blocking_handlers_call_each_other_with_the_fewest_threads(cluster, namespace):
    def program():
        executor = blocking.Executor(cluster.endpoints, namespace=namespace)

        @executor.serve(hop)
        def on_hop(shard, path):
            assert threading.current_thread().name != "shard-coordinator"
            if path == ["closed"]:
                raise ClosedError(shard.key)
            with shard.in_use():
                return shard.key + (router.ask(path[0], hop, path[1:]) if path else "")

        with executor, blocking.Router(cluster.endpoints, namespace=namespace) as router:
            return router.ask_many({"x": ["y", "x"], "y": ["x", "y"], "z": ["closed"]}, hop)

    results = await asyncio.to_thread(program)
    assert results.values == {"x": "xyx", "y": "yxy"}
    assert results.errors["z"].account == "z"


@pytest.mark.asyncio(loop_scope="session")
async def test_a_blocking_reader_ends_its_generator_with_break(cluster, namespace):
    numbers, has_ended = Stream[int, int]("numbers"), threading.Event()

    def program():
        executor = blocking.Executor(cluster.endpoints, namespace=namespace)

        @executor.serve(numbers)
        async def on_numbers(_shard, count):
            try:
                for number in range(count):
                    yield number
            finally:
                has_ended.set()

        with executor, blocking.Router(cluster.endpoints, namespace=namespace) as router:
            for _ in router.stream("k", numbers, 1000):
                break
            assert has_ended.wait(PATIENCE_S)
            return list(router.stream("k", numbers, 3))

    assert await asyncio.to_thread(program) == [0, 1, 2]


@pytest.mark.usefixtures("one_thread")
@pytest.mark.asyncio(loop_scope="session")
async def test_a_slow_key_leaves_threads_for_others_and_its_queue_is_refused(cluster, namespace):
    executor, may_end, begun = (
        Executor(cluster.endpoints, namespace=namespace),
        threading.Event(),
        [],
    )

    @executor.serve(hop)
    def on_hop(shard, _request):
        begun.append(shard.key)
        assert shard.key != "slow" or may_end.wait(PATIENCE_S)
        return shard.key

    async with executor, Router(cluster.endpoints, namespace=namespace) as router:
        slow = asyncio.create_task(router.ask("slow", hop, []))
        await until(lambda: begun)
        queued = asyncio.create_task(router.ask("slow", hop, [], timeout_s=0.6))
        assert await router.ask("quick", hop, []) == "quick"
        with pytest.raises(Unavailable):  # on a busy machine, the refusal may come too late
            await queued
        may_end.set()
        await slow
        await router.ask("slow", hop, [])
    assert begun == ["slow", "quick", "slow"]


async def test_a_call_that_gets_no_thread_in_time_is_refused(fleet, monkeypatch):
    monkeypatch.setattr(threads, "THREADS_MAX", 0)
    executor = fleet.executor("a")
    executor.serve(hop)(lambda _shard, _request: "ran")
    await fleet.enter(executor)
    assert type(await fleet.start("x", [], hop, timeout_s=3)) is Overloaded


@pytest.mark.parametrize("is_plain", [False, True])
async def test_a_handlers_cpu_is_charged_to_its_shard(fleet, is_plain):
    recorder = LoadRecorder()
    executor = fleet.executor("a", recorder=recorder)

    def compute(shard, _request):
        until_s = time.thread_time() + (0.03 if shard.key == "heavy" else 0)
        while time.thread_time() < until_s:
            pass
        return ""

    async def compute_on_loop(shard, request):
        return compute(shard, request)

    executor.serve(hop)(compute if is_plain else compute_on_loop)
    await fleet.enter(executor)
    await fleet.router.ask_many({"heavy": [], "light": []}, hop)
    recorder.window()
    await fleet.router.ask_many({"heavy": [], "light": []}, hop)
    shares = recorder.window().shares
    assert shares["test", "heavy"] > max(0.02, shares.get(("test", "light"), 0))


@pytest.mark.asyncio(loop_scope="session")
@pytest.mark.parametrize("entry", ["ask", "call", "call_many"])
async def test_a_closed_shard_takes_the_call_that_its_thread_waits_for(cluster, namespace, entry):
    def program():
        executor = blocking.Executor(cluster.endpoints, namespace=namespace)
        router = blocking.Router(cluster.endpoints, namespace=namespace)
        switchboard, inner = blocking.Switchboard(executor, router), []

        @executor.serve(hop)
        def on_hop(shard, path=()):
            if not path:
                inner.append(shard.key)
                return ""
            shard.activity.pause_until(math.inf)
            try:
                if entry == "ask":
                    router.ask("x", hop, [])
                elif entry == "call":
                    switchboard.call("x", on_hop, None)
                else:
                    switchboard.call_many({"x": []}, on_hop, None)
            finally:
                shard.activity.pause_until(None)
            return ""

        with executor, router:
            router.ask("x", hop, ["x"], timeout_s=PATIENCE_S)
        return inner

    assert await asyncio.to_thread(program) == ["x"]


@pytest.mark.asyncio(loop_scope="session")
@pytest.mark.parametrize("entry", ["call", "call_many"])
async def test_a_closed_shard_takes_no_local_call_from_a_thread_that_a_plain_request_starts(
    cluster, namespace, entry
):
    """Otherwise requests that each start the next in a thread would hold up an exit."""

    def program():
        executor = blocking.Executor(cluster.endpoints, namespace=namespace)
        executor.serve(hop)(lambda _shard, _request: "")
        router = blocking.Router(cluster.endpoints, namespace=namespace)
        switchboard, handled = blocking.Switchboard(executor, router), []

        def send(name, timeout_s):
            def note(*_):
                handled.append(name)

            if entry == "call":
                switchboard.call("x", note, None, timeout_s=timeout_s)
            else:
                switchboard.call_many({"x": None}, note, None, timeout_s=timeout_s)

        def here(shard):
            shard.activity.pause_until(math.inf)
            try:
                send("own thread", PATIENCE_S)
                with ThreadPoolExecutor() as pool, contextlib.suppress(TimedOut):
                    pool.submit(contextvars.copy_context().run, send, "other thread", 0.2).result()
            finally:
                shard.activity.pause_until(None)

        with executor, router:
            switchboard.call("x", here, None, timeout_s=PATIENCE_S)
        return handled

    assert await asyncio.to_thread(program) == ["own thread"]
