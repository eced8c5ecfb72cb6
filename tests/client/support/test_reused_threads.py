"""A thread takes one call after another, and still no call waits for another."""

import asyncio
import contextlib
import queue
import random
import threading
import time
from functools import partial

import pytest

from shard_coordinator._support.user_code.callbacks import CallbackThread
from shard_coordinator._support.user_code.reused_threads import ReusedThreads


@pytest.fixture
def threads():
    with contextlib.closing(ReusedThreads(waits_if_cancelled=True)) as made:
        yield made


async def until_all_are_idle(threads):
    while len(threads._idle) < len(threads._threads):  # noqa: ASYNC110
        await asyncio.sleep(0.001)


async def test_functions_that_block_run_beside_each_other(threads):
    for count in 20, 5, 30:
        meet = partial(threading.Barrier(count).wait, 20)
        places = await asyncio.gather(*(threads.run(meet) for _ in range(count)))
        assert sorted(places) == list(range(count))


async def test_a_result_does_not_wait_for_the_next_function(threads):
    await asyncio.gather(*(threads.run(int) for _ in range(3)))
    for _ in range(50):
        has_result = threading.Event()
        first = asyncio.create_task(threads.run(int))
        second = asyncio.create_task(threads.run(partial(has_result.wait, 20)))
        await first
        has_result.set()
        assert await second


@pytest.mark.parametrize("closes", [False, True])
async def test_each_function_runs_once_and_gives_its_own_result(threads, closes):
    ran, rng = [], random.Random(1)

    def work(number, sleep_s):
        ran.append(number)
        if sleep_s:
            time.sleep(sleep_s)
        return number

    async def call(first):
        for number in range(first, first + 50):
            if closes and number == 140:
                threads.close()
            assert await threads.run(partial(work, number, rng.choice([0, 0, 1e-4]))) == number

    await asyncio.gather(*map(call, range(0, 800, 50)))
    assert sorted(ran) == list(range(800))


async def test_calls_in_turn_keep_one_thread_and_so_its_connection(threads):
    await asyncio.gather(*(threads.run(int) for _ in range(5)))
    await until_all_are_idle(threads)
    assert len({await threads.run(threading.get_ident) for _ in range(200)}) == 1


async def test_a_function_that_blocks_gets_all_waiting_calls_a_thread_at_once(threads, monkeypatch):
    meet = partial(threading.Barrier(12).wait, 20)
    await asyncio.gather(*(threads.run(meet) for _ in range(12)))
    await until_all_are_idle(threads)
    post, posted, has_begun = CallbackThread.post, queue.SimpleQueue(), threading.Semaphore(0)
    may_end = threading.Event()

    def block():
        has_begun.release()
        may_end.wait(20)

    with monkeypatch.context() as patch:
        patch.setattr(CallbackThread, "post", lambda *wake_up: posted.put(wake_up))
        calls = asyncio.gather(*(threads.run(block) for _ in range(12)))
        await asyncio.sleep(0)
        for _ in range(2):
            post(*posted.get_nowait())
            assert has_begun.acquire(timeout=20)
    woken = [posted.get_nowait() for _ in range(posted.qsize())]
    may_end.set()
    for wake_up in woken:
        post(*wake_up)
    await calls
    assert len(woken) == 10


async def test_a_cancelled_call_waits_for_its_function_whose_thread_then_ends(threads):
    ran_in, may_end = queue.SimpleQueue(), threading.Event()

    def hang():
        ran_in.put(threading.current_thread())
        may_end.wait(20)

    call = asyncio.create_task(threads.run(hang))
    thread = await asyncio.to_thread(ran_in.get, timeout=20)
    call.cancel()
    assert await threads.run(int) == 0
    assert not call.done()
    may_end.set()
    await asyncio.wait([call])
    await asyncio.to_thread(thread.join, 5)
    assert call.cancelled()
    assert not thread.is_alive()


@pytest.mark.parametrize("raises", [False, True])
async def test_an_outcome_is_read_before_its_thread_overwrites_it(threads, raises):
    local = threading.local()

    def fill(number):
        buffer = vars(local).setdefault("buffer", [])
        buffer[:] = [number]
        if raises:
            raise KeyError(buffer)
        return buffer

    async def call(first):
        for number in range(first, first + 20):
            try:
                buffer = await threads.run(partial(fill, number))
            except KeyError as error:
                (buffer,) = error.args
            time.sleep(1e-4)  # noqa: ASYNC251 - lets the threads run within this step
            assert buffer == [number]

    await asyncio.gather(*map(call, range(0, 200, 20)))
    assert len(threads._threads) <= 10


async def test_calls_in_turn_keep_one_thread_whatever_they_return(threads):
    assert len({await threads.run(threading.current_thread) for _ in range(50)}) == 1


async def test_the_thread_of_a_cancelled_call_takes_no_other(threads):
    await asyncio.gather(*(threads.run(partial(time.sleep, 0.01)) for _ in range(2)))
    ran_in, may_end = queue.SimpleQueue(), threading.Event()

    def hang():
        ran_in.put(threading.current_thread())
        may_end.wait(20)

    for _ in range(10):
        may_end.clear()
        call = asyncio.create_task(threads.run(hang))
        thread = await asyncio.to_thread(ran_in.get, timeout=20)
        await threads.run(int)
        call.cancel()
        await asyncio.sleep(0)
        may_end.set()
        assert await threads.run(threading.current_thread) is not thread
        await asyncio.wait([call])
