"""How the kit runs user callbacks: coroutine functions on the event loop, others in a thread.

`run_callback` returns the callback's result or raises its error. `catch_callback` returns the
error, or None after a success.
"""

import asyncio
import contextvars
import functools
import threading

import pytest

from shard_coordinator._support.user_code import callbacks
from shard_coordinator._support.user_code.callbacks import catch_callback, run_callback
from shard_coordinator._support.user_code.error_text import error_text
from tests.waiting import until


async def test_coroutines_run_on_the_loop_and_plain_functions_in_threads():
    async def on_loop():
        return threading.current_thread()

    assert await run_callback(on_loop) is threading.current_thread()
    assert await run_callback(threading.current_thread) is not threading.current_thread()


async def test_every_kind_of_callable_is_supported():
    class AsyncCallable:
        async def __call__(self, word):
            assert threading.current_thread() is threading.main_thread()
            return word

    async def describe(word, number):
        return f"{word} {number}"

    assert await run_callback(AsyncCallable(), "object") == "object"
    assert await run_callback(functools.partial(describe, number=1), "partial") == "partial 1"
    assert await run_callback(lambda word: describe(word, 2), "lambda") == "lambda 2"
    assert await run_callback(lambda: "plain") == "plain"


async def test_threads_are_daemons_so_that_a_hung_callback_cannot_keep_the_process():
    assert await run_callback(lambda: threading.current_thread().daemon)


async def try_callback(function, *args):
    error = await catch_callback(run_callback(function, *args), function, None)
    return None if error is None else error_text(error)


async def test_a_callback_error_is_returned_as_text():
    async def failing_coroutine():
        raise OSError("disk")

    def failing_function():
        raise OSError("disk")

    assert await try_callback(failing_coroutine) == "OSError: disk"
    assert await try_callback(failing_function) == "OSError: disk"
    assert await try_callback(lambda: None) is None


async def test_an_exit_in_a_thread_ends_the_callback_and_not_the_process():
    def leave():
        raise SystemExit(3)

    assert "SystemExit" in await try_callback(leave)


async def test_a_callback_that_cancels_itself_has_failed():
    async def give_up():
        raise asyncio.CancelledError

    assert "cancelled itself" in await try_callback(give_up)


async def test_a_task_that_is_cancelled_stays_cancelled():
    task = asyncio.create_task(try_callback(asyncio.sleep, 10))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


class BlockingCallback:
    """A plain callback that blocks its thread until `finish`."""

    def __init__(self):
        self.thread = None
        self._may_end = threading.Event()

    def __call__(self):
        self.thread = threading.current_thread()
        self._may_end.wait(30)

    async def start_and_cancel_caller(self):
        caller = asyncio.create_task(run_callback(self))
        await until(lambda: self.thread)
        caller.cancel()
        with pytest.raises(asyncio.CancelledError):
            await caller

    def finish(self):
        self._may_end.set()
        self.thread.join(30)
        assert not self.thread.is_alive()


async def test_a_thread_that_ends_after_its_caller_was_cancelled_causes_no_error():
    loop_errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, error: loop_errors.append(error))
    callback = BlockingCallback()
    await callback.start_and_cancel_caller()
    callback.finish()
    await asyncio.sleep(0)  # the loop receives the result, for which nobody waits
    assert loop_errors == []


def test_a_thread_that_ends_after_its_loop_causes_no_error(monkeypatch):
    thread_errors = []
    monkeypatch.setattr(threading, "excepthook", thread_errors.append)
    callback = BlockingCallback()
    asyncio.run(callback.start_and_cancel_caller())
    callback.finish()
    assert thread_errors == []


async def test_context_variables_reach_a_thread():
    word = contextvars.ContextVar("word", default="")
    word.set("inherited")
    assert await run_callback(word.get) == "inherited"


async def test_a_callback_waits_for_a_free_thread(monkeypatch):
    tries = []
    start = threading.Thread.start

    def start_on_third_try(thread):
        if thread.name == "shard-callback":
            tries.append(thread)
            if len(tries) < 3:
                raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_on_third_try)
    monkeypatch.setattr(callbacks, "THREAD_RETRY_S", 0.01)
    calls = []
    # Reporting an error instead would release a shard whose stop never ran.
    assert await try_callback(calls.append, "x") is None
    assert (calls, len(tries)) == (["x"], 3)
