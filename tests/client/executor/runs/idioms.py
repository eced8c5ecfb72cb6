"""Correct programs in ordinary asyncio and threading. Each returns what it has observed.

An idiom gets `job`, which is `shard.in_use` under the kit, and the objects that all tenants share.
"""

import asyncio
import contextlib
import contextvars
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import anyio

SLOW_S = 40  # longer than any time for which the kit waits before it acts
IDIOMS = []
REQUEST = contextvars.ContextVar("request", default=None)


def idiom(function):
    IDIOMS.append(function)
    return function


class Shared:
    """What a program creates outside its tasks."""

    def __init__(self):
        self.limit, self.slots = asyncio.Semaphore(1), asyncio.Semaphore(4)
        self.lock = asyncio.Lock()
        self.listeners, self.subscribers = [], weakref.WeakSet()
        self._requests, self._reader, self._timer = asyncio.Queue(), None, None

    def connect(self):
        """Open a pooled connection, whose callbacks keep the context of its first user."""
        if self._timer is None:
            self._notify()

    def _notify(self):
        self._timer = asyncio.get_running_loop().call_later(2, self._notify)
        for listener in self.listeners:
            spawn(listener())

    def start_reader(self):
        self._reader = self._reader or spawn(self._read())

    async def request(self):
        self.start_reader()
        self._requests.put_nowait(response := asyncio.Future())
        return await asyncio.wait_for(response, 5)

    async def _read(self):
        while response := await self._requests.get():
            if not response.done():
                response.set_result("response")

    def publish(self):
        for queue in self.subscribers:
            queue.put_nowait("message")

    async def call_api(self):
        await self.limit.acquire()
        try:
            await asyncio.sleep(0.2)
        finally:
            self.limit.release()

    def close(self):
        for started in filter(None, [self._reader, self._timer]):
            started.cancel()


def spawn(work):
    return asyncio.create_task(work)


async def fail(delay_s=0.1):
    await asyncio.sleep(delay_s)
    raise ConnectionRefusedError("one endpoint is down")


async def slow():
    return await asyncio.sleep(SLOW_S, "slow")


async def outcome(awaitable):
    try:
        return await awaitable
    except OSError as error:
        return repr(error)


async def do(job, duration_s=3):
    with job():
        return await asyncio.sleep(duration_s, "done")


# Errors that the program retrieves late, or never


@idiom
async def gather_errors(_job, _shared):
    return await asyncio.gather(fail(), slow(), return_exceptions=True)


@idiom
async def gather_errors_in_a_job(job, shared):
    with job():
        return await gather_errors(job, shared)


@idiom
async def gather_two_errors(_job, _shared):
    return await outcome(asyncio.gather(fail(), fail(2))), await slow()


@idiom
async def wait_for_all(_job, _shared):
    tasks = [asyncio.create_task(fail()), asyncio.create_task(slow())]
    await asyncio.wait(tasks)
    return [task.exception() for task in tasks]


@idiom
async def await_in_turn(_job, _shared):
    tasks = [asyncio.create_task(slow()), asyncio.create_task(fail())]
    return [await outcome(task) for task in tasks]


@idiom
async def handle_as_completed(_job, _shared):
    return [(await outcome(one), await slow()) for one in asyncio.as_completed([fail(), fail(2)])]


@idiom
async def optional_ping(job, _shared):
    _ping = asyncio.create_task(fail())  # noqa: RUF006
    return await slow(), await do(job)


@idiom
async def retrieve_after_an_event(_job, _shared):
    child, ready = asyncio.create_task(fail()), asyncio.Event()
    asyncio.get_running_loop().call_later(SLOW_S, ready.set)
    return await ready.wait(), await outcome(child)


@idiom
async def retrieve_after_a_timeout(_job, _shared):
    child = asyncio.create_task(fail())
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(SLOW_S):
            await asyncio.Event().wait()
    return await outcome(child)


@idiom
async def retrieve_after_a_message(_job, shared):
    child, queue = asyncio.create_task(fail()), asyncio.Queue()
    shared.subscribers.add(queue)
    asyncio.get_running_loop().call_later(SLOW_S, shared.publish)
    return await queue.get(), await outcome(child)


@idiom
async def supervise_a_worker(job, _shared):
    async def work():
        await do(job)
        await fail()

    worker = asyncio.create_task(work())
    await slow()
    return worker.done() and worker.exception()


@idiom
async def forget_a_failed_task(_job, _shared):
    """asyncio calls the loop's exception handler when it frees the task."""
    task = weakref.ref(asyncio.create_task(fail()))
    await asyncio.sleep(1)
    return task()


# Cancellations that the program causes


@idiom
async def catch_a_groups_error(job, _shared):
    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(fail())
            tasks.create_task(do(job))
    except* OSError as group:
        errors = group.exceptions
    return errors, await slow()


@idiom
async def retry_after_timeouts(job, _shared):
    return [await outcome(asyncio.wait_for(do(job, 9), limit_s)) for limit_s in (2, 4, 16)]


@idiom
async def cancel_the_loser(job, _shared):
    tasks = [asyncio.create_task(do(job, 8)), asyncio.create_task(slow())]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    tasks[1].cancel("too slow")
    return await asyncio.gather(*tasks, return_exceptions=True)


@idiom
async def shield_a_save(job, _shared):
    save = asyncio.create_task(do(job, 9))
    return await outcome(asyncio.wait_for(asyncio.shield(save), 1)), await save


@idiom
async def flush_after_a_cancellation(_job, _shared):
    async def buffer():
        with contextlib.suppress(asyncio.CancelledError):
            await slow()
        return await slow()

    child = asyncio.create_task(buffer())
    await asyncio.sleep(1)
    return child.cancel(), await child


@idiom
async def cancel_before_the_first_step(_job, _shared):
    child = asyncio.create_task(slow(), name="child")
    child.cancel()
    await asyncio.wait([child])
    return child.cancelled(), child.get_name(), child.get_coro().__qualname__


@idiom
async def cancel_an_anyio_group(job, _shared):
    with anyio.move_on_after(9) as scope:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(slow)
            tasks.start_soon(do, job)
    return scope.cancelled_caught, await do(job)


# Objects that tenants share


async def call_often(job, call):
    with job():
        for _ in range(5):
            await call()
    return "done"


@idiom
async def share_a_limit(job, shared, call=None):
    call, started = call or shared.call_api, []
    async with asyncio.TaskGroup() as tasks:
        for _ in range(6):
            await call()
            started.append(tasks.create_task(call_often(job, call)))
    return [task.result() for task in started]


@idiom
async def share_a_limit_under_a_lock(job, shared):
    async def call():
        async with lock:
            await shared.call_api()

    lock = asyncio.Lock()
    return await share_a_limit(job, shared, call)


@idiom
async def share_slots_for_jobs(job, shared):
    started = []
    async with asyncio.TaskGroup() as tasks:
        for number in range(12):
            await shared.slots.acquire()
            started.append(tasks.create_task(do(job, 2 + number / 7)))
            started[-1].add_done_callback(lambda _: shared.slots.release())
    return [task.result() for task in started]


@idiom
async def share_a_lock(job, shared):
    async def work():
        for _ in range(4):
            async with shared.lock:
                await do(job, 1)

    return await asyncio.gather(work(), work())


@idiom
async def listen_on_a_pooled_connection(job, shared):
    async def on_message():
        handled.put_nowait(asyncio.current_task())
        return await do(job)

    handled = asyncio.Queue()
    shared.connect()
    shared.listeners.append(on_message)
    try:
        return [await (await handled.get()) for _ in range(8)]
    finally:
        shared.listeners.remove(on_message)


@idiom
async def share_a_client(job, shared):
    return [(await shared.request(), await do(job)) for _ in range(5)]


# Queues, generators, context variables and threads


@idiom
async def feed_consumers(job, _shared):
    async def consume():
        return [(item, await do(job, item)) async for item in items()]

    async def items():
        while item := await queue.get():
            yield item

    queue = asyncio.Queue(1)
    consumers = asyncio.gather(consume(), consume())
    for item in (2, 3, 5, 7, None, None):
        await queue.put(item)
    return await consumers


@idiom
async def leave_a_generator_early(_job, _shared):
    async def pages():
        try:
            yield
        finally:
            closed.set_result(await asyncio.sleep(8, "closed"))

    closed = asyncio.Future()
    async for _ in pages():
        break
    return await closed


@idiom
async def pass_a_context(_job, _shared):
    async def change():
        return REQUEST.set("inner").old_value

    REQUEST.set("outer")
    in_pool = asyncio.get_running_loop().run_in_executor(None, REQUEST.get)
    return await spawn(change()), await asyncio.to_thread(REQUEST.get), await in_pool


@idiom
async def fail_in_a_pool(job, _shared):
    with job(), ThreadPoolExecutor(1) as pool:
        call = asyncio.get_running_loop().run_in_executor(pool, int, "text")
        return await asyncio.gather(call, asyncio.sleep(8), return_exceptions=True)


@idiom
async def give_up_on_a_thread(job, _shared):
    may_end = threading.Event()
    try:
        return await outcome(asyncio.wait_for(asyncio.to_thread(may_end.wait), 1)), await do(job, 8)
    finally:
        may_end.set()


@idiom
async def call_the_loop_from_a_thread(job, _shared):
    loop = asyncio.get_running_loop()
    call = await asyncio.to_thread(lambda: asyncio.run_coroutine_threadsafe(do(job, 8), loop))
    return await asyncio.wrap_future(call)


@idiom
async def run_a_loop_in_a_thread(job, _shared):
    async def main():
        return await asyncio.gather(do(job, 0), fail(0), return_exceptions=True)

    return await asyncio.to_thread(lambda: asyncio.run(main()))
