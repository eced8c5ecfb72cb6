"""A stop never makes a consumer take more messages, and harms no program that looks like one."""

import asyncio
import contextlib
import functools
import math
import threading
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest

from shard_coordinator import LeaseLost, Misdirected
from shard_coordinator.testing import LocalCluster
from tests.client.executor.runs.consumers import (
    BATCH,
    EVENTS,
    FINISH_S,
    LAYOUTS,
    LIMITS,
    SLOTS,
    Consumer,
    spawn,
    stop,
)
from tests.client.executor.runs.run_kinds import forever, new_executor

LONGEST_S = 4.5  # of a message's work, and the step in which `stop` measures
SEMAPHORES = ["semaphore", "bounded_semaphore"]
VARIANTS = [
    "rests_after_start",
    "pops_in_block",
    "waits_with_timeout",
    "wraps_each_task",
    "starts_through_a_task",
    "swallows_refusal",
]
LOSSLESS = [
    *((shape, limit) for shape in LAYOUTS for limit in SEMAPHORES),
    *((shape, "semaphore") for shape in [*VARIANTS, "forgets_its_loop"]),
    ("pops_without_waiting", "semaphore"),
    ("pops_in_wait_for", "semaphore"),
    ("fixed_loops", "none"),
    ("group_per_batch", "none"),
]
# With the number of messages that it may take after its first refused task.
BOUNDED = [
    *((shape, limit, 0) for shape in LAYOUTS for limit in LIMITS if limit not in SEMAPHORES),
    *((shape, "anyio_semaphore", 0) for shape in VARIANTS),
    ("waits_for_slot_in_wait_for", "anyio_semaphore", 0),
    ("takes_in_wait_for", "none", 0),
    ("takes_in_wait_for_with_anyio", "none", 0),
    ("child_takes_in_wait_for", "anyio_semaphore", 0),
    ("wait_on_set", "none", 0),
    ("wait_on_set_in_helper", "none", 0),
    ("forgets_its_loop", "anyio_semaphore", 2),  # it may be shared, until it goes on after the run
    ("forgets_its_loop_in_wait_for", "anyio_semaphore", 3),
    ("tasks_start_successors", "none", 2 * SLOTS - 1),  # each slot is a loop
]
each_event = pytest.mark.parametrize(
    "event", [pytest.param(one, marks=() if one == "exit" else pytest.mark.long) for one in EVENTS]
)


def errors(caplog):
    return [one.getMessage().split()[0] for one in caplog.records if one.levelname == "ERROR"]


@pytest.mark.heavy
@each_event
@pytest.mark.parametrize(("shape", "limit"), LOSSLESS)
async def test_a_consumer_stops_after_its_open_blocks_without_loss(shape, limit, event, caplog):
    consumer = Consumer(limit)
    assert await stop(getattr(consumer, shape), event) <= LONGEST_S
    assert consumer.taken == consumer.done > SLOTS
    assert not errors(caplog)


@pytest.mark.heavy
@each_event
@pytest.mark.parametrize(("shape", "limit", "more"), BOUNDED)
async def test_the_first_refused_task_ends_any_other_loop(shape, limit, more, event, caplog):
    consumer = Consumer(limit)
    duration_s = await stop(getattr(consumer, shape), event)
    assert consumer.taken <= consumer.taken_at_refusal + more
    assert consumer.lost <= SLOTS + more
    assert consumer.begun == consumer.done > SLOTS
    assert errors(caplog) == ["new_task_refused"]
    assert event == "move" or duration_s <= FINISH_S + LONGEST_S


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["owner", "sharer"])
@pytest.mark.parametrize("shape", LAYOUTS)
async def test_owns_tasks_does_not_change_how_a_loop_ends(shape, kind, caplog):
    consumer = Consumer("bounded_queue")
    await stop(getattr(consumer, shape), "exit", kind)
    assert (consumer.lost, errors(caplog)) == (1, ["new_task_refused"])


@each_event
async def test_loops_that_a_producer_feeds_lose_only_what_it_has_fetched_ahead(event):
    consumer = Consumer("none")
    assert await stop(consumer.fed_loops, event) <= LONGEST_S
    assert consumer.lost <= SLOTS + 2  # one is in the queue, and the producer has one


@pytest.mark.parametrize("event", ["drain", "exit"])
async def test_a_loop_may_start_the_message_that_it_has(event):
    consumer = Consumer("semaphore")
    assert await stop(consumer.checks_for_stop, event) <= 2 * LONGEST_S
    assert consumer.lost == 0


@pytest.mark.heavy
@pytest.mark.parametrize("event", ["drain", "exit"])
@pytest.mark.parametrize(
    ("shape", "job", "lost_max"),
    [
        ("waits_for_free_slot", None, 0),
        ("waits_for_free_slot", forever, SLOTS),
        ("waits_for_free_slot_in_helper", None, SLOTS),
    ],
)
async def test_a_loop_that_keeps_no_slot_ends_beside_a_slow_block(shape, job, lost_max, event):
    async def work(duration_s):
        await asyncio.wait([asyncio.Future()], timeout=next(slow, duration_s))

    async def run(shard):
        nonlocal slow
        loop = spawn(getattr(consumer, shape)(shard))
        slow = await asyncio.sleep(9 if event == "exit" else 20, iter([16]))
        await loop

    consumer, slow = Consumer("semaphore"), iter([])
    consumer.work = work
    await stop(run, event, job=job)
    assert consumer.begun == consumer.done > SLOTS
    assert consumer.lost <= lost_max


async def test_a_batch_may_go_through_a_client_that_has_a_semaphore():
    consumer = Consumer("semaphore", queue_length=2 * BATCH)

    async def call_vendor(duration_s):
        async with consumer.slots:
            await asyncio.sleep(duration_s)

    async def run(shard):
        async with asyncio.TaskGroup() as tasks:
            for message in [await consumer.pop() for _ in range(2 * BATCH)]:
                await call_vendor(0.02)
                tasks.create_task(consumer.do(shard, message))
        await forever()

    consumer.work = call_vendor
    await stop(run, "drain", after_s=3)
    assert consumer.done == 2 * BATCH


async def in_asyncio(shard, *functions):
    await asyncio.gather(*(function(shard) for function in functions))


async def in_anyio(shard, *functions):
    async with anyio.create_task_group() as tasks:
        for function in functions:
            tasks.start_soon(function, shard)


async def under_a_decorator(shard, *functions):
    def traced(function):
        @functools.wraps(function)
        async def wrapper(shard):
            await function(shard)

        return wrapper

    await in_asyncio(shard, *map(traced, functions))


async def in_a_retry_loop(shard, *functions):
    async def keep_trying(function):
        with shard.in_use():  # a block that all loops share does not make them peers
            await asyncio.sleep(0.01)
        while True:
            with contextlib.suppress(ConnectionError):
                await function(shard)

    await asyncio.gather(*map(keep_trying, functions))


each_way_to_start = pytest.mark.parametrize(
    "start", [in_asyncio, in_anyio, under_a_decorator, in_a_retry_loop]
)


@each_way_to_start
async def test_fixed_loops_take_no_more_messages_beside_a_slow_one(start):
    durations, is_late = iter([15]), []

    async def loop(shard):
        while True:
            with shard.in_use():
                is_late.append(shard.activity.is_wanted)
                await asyncio.sleep(next(durations, 0.4))

    await stop(lambda shard: start(shard, loop, loop, loop), "exit")
    assert set(is_late) == {False}


@each_way_to_start
async def test_fixed_loops_with_blocks_in_two_functions_are_peers_too(start):
    durations, is_late = iter([15]), []

    async def poll(shard, duration_s=0.01):
        with shard.in_use():
            is_late.append(shard.activity.is_wanted)
            await asyncio.sleep(duration_s)

    async def import_rows(shard):
        await poll(shard, next(durations, 0.01))

    async def loop(shard):
        await import_rows(shard)
        while True:
            await poll(shard, 0.4)

    await stop(lambda shard: start(shard, loop, loop, loop), "exit")
    assert set(is_late) == {False}


@each_way_to_start
async def test_a_writer_finishes_the_page_of_its_producer(start):
    consumer, rows = Consumer("none"), asyncio.Queue()

    async def produce(shard):
        while True:
            with shard.in_use():
                for _ in range(BATCH):
                    rows.put_nowait(await consumer.pop())
                await rows.join()

    async def write(shard):
        while await rows.get():
            await consumer.do(shard, 0.6)
            rows.task_done()

    await stop(lambda shard: start(shard, produce, write), "exit")
    assert consumer.taken == consumer.done == 2 * BATCH


async def test_a_loop_that_may_have_a_message_at_its_semaphore_is_named(caplog):
    async def run(shard):
        while message := await consumer.pop():
            await consumer.slots.acquire()
            spawn(consumer.handle(shard, message))

    consumer = Consumer("semaphore")
    await stop(run, "exit")
    assert consumer.lost == caplog.text.count("loop_stopped_at_semaphore") == 1


@pytest.mark.heavy
@pytest.mark.parametrize("after_s", [0.5, 9])
@pytest.mark.parametrize("event", ["move", "drain"])
@pytest.mark.parametrize(
    ("shape", "queue_length"),
    [
        ("pops_first", 2 * BATCH),
        ("pops_batches", 2 * BATCH),
        ("rests_between_batches", math.inf),
        ("pops_first_until_wanted", 2 * BATCH),
    ],
)
async def test_a_loop_that_pops_before_its_slot_may_finish(
    shape, queue_length, event, after_s, caplog
):
    consumer = Consumer("semaphore", queue_length)
    assert await stop(getattr(consumer, shape), event, after_s=after_s) < FINISH_S
    assert consumer.taken == consumer.done > SLOTS
    assert not errors(caplog)


@each_event
@pytest.mark.parametrize(
    ("shape", "lost_max"),
    [("pops_first", 1), ("pops_batches", BATCH), ("connects_and_pops_without_waiting", 0)],
)
async def test_a_loop_that_does_not_finish_ends_at_its_semaphore(shape, lost_max, event, caplog):
    consumer = Consumer("semaphore")
    await stop(getattr(consumer, shape), event)
    assert consumer.lost <= lost_max
    assert consumer.begun == consumer.done
    assert errors(caplog) == ["loop_stopped_at_semaphore"]


@pytest.mark.parametrize("shape", ["inline", "pops_in_block"])
async def test_a_loop_that_never_waits_for_a_slot_ends_too(shape):
    consumer = Consumer("none")
    consumer.slots = asyncio.Semaphore(10_000)
    assert await stop(getattr(consumer, shape), "close", after_s=0.5) <= LONGEST_S
    assert consumer.lost <= 3


async def test_a_lost_lease_does_not_empty_the_queue():
    consumer = Consumer("anyio_semaphore")
    async with LocalCluster(shard_count=1) as cluster, new_executor(cluster, "a", consumer.inline):
        await cluster.advance(5)
        cluster.cut("a")
        await cluster.advance(20)
        assert consumer.lost <= SLOTS
        cluster.heal("a")
        await cluster.advance(5)


@pytest.mark.parametrize(("is_asleep", "lost_max"), [(True, 1), (False, SLOTS + 2)])
async def test_one_slow_block_does_not_keep_the_loop_going(is_asleep, lost_max):
    async def work(duration_s):
        if consumer.begun > 1:
            await asyncio.sleep(duration_s)
        else:
            await (asyncio.sleep(26) if is_asleep else asyncio.wait([asyncio.Future()], timeout=26))

    consumer = Consumer("anyio_semaphore")
    consumer.work = work
    await stop(consumer.inline, "exit")
    assert consumer.begun == consumer.done
    assert consumer.lost <= lost_max


async def test_a_slow_block_that_polls_for_something_else_costs_each_slot_once():
    async def work(duration_s):
        for _ in range(1 if consumer.begun > 1 else 100):
            await asyncio.sleep(duration_s / 6)

    consumer = Consumer("anyio_semaphore")
    consumer.work = work
    await stop(consumer.inline, "close")
    assert consumer.begun == consumer.done
    assert consumer.lost <= SLOTS + 2  # also the first refused task's, and a pop in progress


@pytest.mark.parametrize("limit", ["none", "anyio_semaphore"])
async def test_tasks_that_have_waited_for_a_slow_block_can_put_their_messages_back(limit):
    async def work(duration_s):
        await asyncio.wait([asyncio.Future()], timeout=duration_s if consumer.begun > 1 else 26)

    consumer = Consumer(limit)
    consumer.work = work
    await stop(consumer.requeues_at_refusal, "close")
    assert consumer.requeued >= SLOTS
    assert consumer.lost <= 1  # a pop in progress


THREAD_CALLS = {
    "to_thread": lambda _pool, call: asyncio.to_thread(call),
    "anyio": lambda _pool, call: anyio.to_thread.run_sync(call),
    "run_in_executor": lambda pool, call: asyncio.get_running_loop().run_in_executor(pool, call),
    "submit": lambda pool, call: asyncio.wrap_future(pool.submit(call)),
}


@pytest.mark.heavy
@pytest.mark.parametrize("limit", ["semaphore", "anyio_semaphore"])
@pytest.mark.parametrize("how", THREAD_CALLS)
async def test_blocks_in_a_thread_pool_end_their_loop_too(how, limit, caplog):
    consumer, may_end, entered = Consumer(limit), threading.Semaphore(0), []
    has_ended = threading.Semaphore(0)

    async def do(shard, _message):
        def work():
            # Only its error tells which task has called a pool directly.
            with contextlib.suppress(() if how == "submit" else Misdirected), shard.in_use():
                entered.append(None)
                may_end.acquire(timeout=60)
            has_ended.release()

        await THREAD_CALLS[how](pool, work)
        consumer.done += 1

    consumer.do = do
    loses_one = limit != "semaphore" or how == "submit"
    with ThreadPoolExecutor(SLOTS) as pool:
        async with (
            LocalCluster(shard_count=1) as cluster,
            new_executor(cluster, "a", consumer.wait_in_helper, "task") as a,
        ):
            await cluster.until(lambda: len(entered) == SLOTS)
            await cluster.operator().drain_shard("test", "0", reason="test")
            await cluster.advance(1)
            may_end.release()
            assert has_ended.acquire(timeout=60)
            await cluster.until(lambda: errors(caplog) if loses_one else consumer.done)
            await cluster.advance(5)
            may_end.release(SLOTS)
            # Virtual time does not wait for a pool that was called directly.
            assert all(has_ended.acquire(timeout=60) for _ in range(SLOTS - 1))
            await cluster.until(lambda: not a.running())
    assert consumer.taken == SLOTS + loses_one


# Correct programs that look like such a loop


@each_event
@pytest.mark.parametrize("limit", ["anyio_semaphore", "anyio_limiter", "bounded_queue"])
async def test_a_task_may_catch_its_refusal_and_put_its_message_back(limit, event):
    consumer = Consumer(limit)
    await stop(consumer.requeues_at_refusal, event)
    assert (consumer.lost, consumer.requeued) == (0, 1)


async def test_tasks_that_put_messages_back_lose_only_the_pop_in_progress(caplog):
    consumer = Consumer("none")
    consumer.slots = asyncio.Semaphore(10_000)
    await stop(consumer.requeues_at_refusal, "close", after_s=0.5)
    assert consumer.lost <= consumer.requeued == 1
    assert errors(caplog) == ["new_task_refused"]


@each_event
async def test_a_loop_still_flushes_the_results_that_open_blocks_poll_for(event, caplog):
    consumer = Consumer("none")
    await stop(consumer.flushes_for_polling_blocks, event)
    assert consumer.taken == consumer.done > SLOTS
    assert "work_interrupted" not in caplog.text


async def test_fixed_loops_may_limit_each_block_with_wait_for():
    async def handle_next(shard, duration_s):
        with shard.in_use():
            await asyncio.sleep(duration_s)

    async def loop(shard, duration_s):
        while True:
            await asyncio.wait_for(handle_next(shard, duration_s), 60)

    async def run(shard):
        await asyncio.gather(loop(shard, 1.3), loop(shard, 2.9))

    assert await stop(run, "close") <= LONGEST_S


async def test_a_loop_may_catch_its_cancellation_and_then_save():
    consumer, log = Consumer("anyio_semaphore"), []

    async def save():
        async with anyio.create_task_group() as tasks:  # as httpx does to connect
            tasks.start_soon(asyncio.sleep, 1)
        log.append("saved")

    async def run(shard):
        with contextlib.suppress(asyncio.CancelledError):
            async with anyio.create_task_group() as tasks:
                while True:
                    tasks.start_soon(consumer.handle, shard, await consumer.take())
        await save()

    assert await stop(run, "close") <= LONGEST_S + 1
    assert log == ["saved"]


async def test_a_loop_that_has_seen_the_stop_is_not_paused_by_its_earlier_tasks():
    consumer, log = Consumer("none"), []

    async def run(shard):
        tasks = [spawn(consumer.do(shard, 14))]
        while not shard.is_wanted_elsewhere:
            for delay_s in (10, 1):
                await asyncio.sleep(delay_s)
                tasks.append(spawn(consumer.do(shard, 1)))
        await asyncio.wait(tasks)
        log.append("saved")

    await stop(run, "close")
    assert log == ["saved"]


async def test_a_loop_that_has_ended_may_wait_for_its_tasks_by_taking_all_slots():
    consumer, log = Consumer("semaphore"), []

    async def join():
        for _ in range(SLOTS):
            await consumer.slots.acquire()

    async def run(shard):
        while not shard.is_wanted_elsewhere:
            if not consumer.slots.locked():
                spawn(consumer.handle(shard, await consumer.take()))
            await asyncio.sleep(0.1)
        await join()
        log.append("saved")

    await stop(run, "exit")
    assert (log, consumer.lost) == (["saved"], 0)


async def test_a_reader_still_delivers_the_responses_that_open_blocks_wait_for():
    consumer, frames = Consumer("none"), asyncio.Queue()

    async def work(duration_s):
        for _ in range(3):
            await asyncio.sleep(duration_s / 3)
            frames.put_nowait(response := asyncio.Future())
            await response

    async def push():  # a broker, which sends a message again unless it is acknowledged
        while True:
            frames.put_nowait(await consumer.take())

    async def read(shard):
        while frame := await frames.get():
            if isinstance(frame, asyncio.Future):
                frame.set_result(None)
            else:
                spawn(consumer.do(shard, frame))

    async def run(shard):
        await asyncio.gather(read(shard), push())

    consumer.work = work
    await stop(run, "exit")
    assert consumer.begun == consumer.done > 0


async def check_reader(event, *, has_task_per_frame):
    consumer, frames, log = Consumer("none"), asyncio.Queue(), []

    async def call():
        response = asyncio.Future()
        asyncio.get_running_loop().call_later(0.6, frames.put_nowait, response)
        await response

    async def work(_duration_s):
        for _ in range(3):
            await call()

    async def push():
        while True:
            frames.put_nowait(await asyncio.sleep(0.1, "event"))

    async def dispatch(shard, frame):
        if frame == "event":
            with contextlib.suppress(LeaseLost):  # the counts show a block that was cut
                await consumer.do(shard, frame)
        elif not frame.cancelled():
            frame.set_result(None)

    async def read(shard):
        while frame := await frames.get():
            await asyncio.sleep(0.001)  # as a socket does
            if frame == "event" or has_task_per_frame:
                spawn(dispatch(shard, frame))
            else:
                await dispatch(shard, frame)

    async def run(shard):
        connection = [spawn(read(shard)), spawn(push())]
        try:
            await forever()
        finally:
            await call()
            log.append("closed")
            for task in connection:
                task.cancel()

    consumer.work = work
    assert await stop(run, event) < FINISH_S
    assert (log, consumer.begun) == (["closed"], consumer.done)


@pytest.mark.parametrize("event", ["exit", "close"])
async def test_a_reader_delivers_responses_that_are_behind_many_events(event):
    await check_reader(event, has_task_per_frame=False)


@pytest.mark.parametrize("event", ["exit", "close"])
async def test_a_reader_may_start_the_same_function_for_events_and_responses(event):
    await check_reader(event, has_task_per_frame=True)


async def test_open_blocks_get_the_only_connection_of_a_pool_back():
    consumer, connection = Consumer("none"), asyncio.Semaphore(1)

    async def work(duration_s):
        await asyncio.sleep(duration_s)
        async with connection:
            await asyncio.sleep(0.01)

    async def run(shard):
        while True:
            async with connection:
                await asyncio.sleep(0.3)
            spawn(consumer.do(shard, 2))

    consumer.work = work
    await stop(run, "exit")
    assert consumer.begun == consumer.done > 0


@pytest.mark.parametrize("limit", ["semaphore", "anyio_semaphore"])
async def test_a_writer_goes_on_beside_the_producer_that_it_has_started(limit):
    consumer, results = Consumer(limit), asyncio.Queue()

    async def work(duration_s):
        results.put_nowait(await asyncio.sleep(duration_s, "result"))
        await results.join()

    async def run(shard):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(consumer.wait_in_helper(shard))
            while await results.get():
                await asyncio.wait_for(asyncio.sleep(0.01), 1)
                results.task_done()

    consumer.work = work
    assert await stop(run, "close") <= LONGEST_S
    assert consumer.begun == consumer.done >= consumer.taken - 1


@pytest.mark.parametrize("limit", ["semaphore", "anyio_semaphore"])
async def test_a_clean_up_may_await_its_loop_without_cancelling_it(limit):
    consumer, log = Consumer(limit), []

    async def loop(shard):
        while not log:
            spawn(consumer.handle(shard, await consumer.take()))

    async def run(shard):
        started = asyncio.create_task(loop(shard))
        try:
            await forever()
        finally:
            log.append("stopping")
            await started
            log.append("saved")

    assert await stop(run, "close") <= LONGEST_S + 2
    assert log == ["stopping", "saved"]


@pytest.mark.parametrize("neighbour_at_s", [0, 15])
async def test_a_servers_accept_loop_survives_the_tenant_that_has_started_it(neighbour_at_s):
    shards, servers, consumers = set(), [], {"0": Consumer("none"), "1": Consumer("none")}

    async def accept():
        while await asyncio.sleep(0.25, "connection"):
            for shard in shards:
                spawn(consumers[shard.key].do(shard, 2))

    async def run(shard):
        if shard.key == "0":
            servers.append(spawn(accept()))
        else:
            await asyncio.sleep(neighbour_at_s)
        shards.add(shard)
        try:
            await forever()
        finally:
            shards.remove(shard)

    async with LocalCluster(shard_count=2) as cluster, new_executor(cluster, "a", run, "task"):
        await cluster.advance(5)
        await cluster.operator().drain_shard("test", "0", reason="test")
        await cluster.advance(20)
        assert consumers["1"].begun == pytest.approx(4 * (25 - neighbour_at_s), abs=2)
        assert servers[0].cancel()
