"""Threads share a wake-up of the event loop, and each still gets its own outcome."""

import asyncio
import concurrent.futures
import contextvars
import threading

import pytest

from shard_coordinator._support.blocking_calls import BlockingCalls

name = contextvars.ContextVar("name")


class Loop(asyncio.SelectorEventLoop):
    """Calls `before_wake_up` once, where a signal could interrupt a thread."""

    before_wake_up = None

    def call_soon_threadsafe(self, *args, **options):
        interruption, self.before_wake_up = self.before_wake_up, None
        if interruption is not None:
            interruption()
        return super().call_soon_threadsafe(*args, **options)


@pytest.fixture
def loop():
    made = Loop()
    (thread := threading.Thread(target=made.run_forever, daemon=True)).start()
    yield made
    made.call_soon_threadsafe(made.stop)
    thread.join()
    made.close()


def in_thread(function, *args):
    """A thread that hangs must not keep the tests from ending."""
    future = concurrent.futures.Future()
    threading.Thread(target=lambda: future.set_result(function(*args)), daemon=True).start()
    return future


def result_of(future):
    assert concurrent.futures.wait([future], 20).done, "its thread hangs"
    return future.result()


def test_each_thread_gets_its_own_outcome_from_its_own_context(loop):
    calls = BlockingCalls(loop)

    async def work(number):
        await asyncio.sleep(0)
        if number % 2:
            raise KeyError(name.get())
        return name.get()

    def call(first):
        for number in range(first, first + 100):
            name.set(number)
            try:
                yield calls.run(work(number))
            except KeyError as error:
                yield -error.args[0]

    results = [in_thread(list, call(first)) for first in range(0, 1600, 100)]
    found = [number for result in results for number in result_of(result)]
    assert found == [-number if number % 2 else number for number in range(1600)]


def test_a_call_follows_the_callbacks_that_its_thread_has_scheduled(loop):
    calls, order, may_go_on = BlockingCalls(loop), [], threading.Event()

    async def note(text):
        order.append(text)

    class Queue(type(calls._queued)):
        def append(self, call):
            super().append(call)
            may_go_on.set()

    calls._queued = Queue()
    loop.call_soon_threadsafe(may_go_on.wait, 20)
    loop.call_soon_threadsafe(calls._begin)  # the wake-up of another thread
    loop.call_soon_threadsafe(order.append, "callback")
    calls.run(note("call"))
    assert order == ["callback", "call"]


def test_a_signal_handler_can_call_while_its_thread_wakes_the_loop(loop):
    calls, results = BlockingCalls(loop), []
    loop.before_wake_up = lambda: results.append(calls.run(asyncio.sleep(0, "inner")))
    results.append(result_of(in_thread(calls.run, asyncio.sleep(0, "outer"))))
    assert results == ["inner", "outer"]


def test_an_interruption_before_the_wake_up_cancels_its_call_and_holds_no_other(loop):
    calls = BlockingCalls(loop)

    def interrupt():
        raise KeyboardInterrupt

    async def other_tasks():
        await asyncio.sleep(0)
        return asyncio.all_tasks() - {asyncio.current_task()}

    loop.before_wake_up = interrupt
    with pytest.raises(KeyboardInterrupt):
        calls.run(asyncio.sleep(600))
    assert result_of(in_thread(calls.run, other_tasks())) == set()


def test_a_cancelled_coroutine_raises_an_ordinary_exception(loop):
    async def cancel_itself():
        asyncio.current_task().cancel()
        await asyncio.sleep(600)

    with pytest.raises(concurrent.futures.CancelledError):
        BlockingCalls(loop).run(cancel_itself())


def test_a_signal_handler_can_wait_for_another_threads_call(loop):
    calls, results = BlockingCalls(loop), []

    def join_a_worker():
        results.append(result_of(in_thread(calls.run, asyncio.sleep(0, "worker"))))

    loop.before_wake_up = join_a_worker
    results.append(calls.run(asyncio.sleep(0, "main")))
    assert results == ["worker", "main"]
