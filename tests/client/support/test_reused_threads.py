"""A thread takes one call after another, and still no call waits for another."""

import asyncio
import contextlib
import random
import threading
import time
from functools import partial

import pytest

from shard_coordinator._support.user_code.reused_threads import ReusedThreads


@pytest.fixture
def threads():
    with contextlib.closing(ReusedThreads(waits_if_cancelled=True)) as made:
        yield made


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
