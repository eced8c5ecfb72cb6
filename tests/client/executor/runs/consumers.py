"""The idiom table's consumers: each kind of limit, inline and in helpers.

A consumer pops messages from a queue, and counts those that it has taken and done.
"""

import asyncio
import contextlib
import math
import random

import anyio

from shard_coordinator.executor.shards.events import AssignmentSet, SetArrived
from shard_coordinator.testing import LocalCluster
from tests.client.executor.runs.run_kinds import forever, new_executor

SLOTS = 4
BATCH = 10
FINISH_S = 20
EVENTS = ["move", "drain", "exit", "close"]


class Unlimited:
    async def acquire(self):
        await asyncio.sleep(0.3)

    def release(self):
        pass


class Limiter:
    def __init__(self):
        self._limiter, self._borrowers = anyio.CapacityLimiter(SLOTS), []

    async def acquire(self):
        await self._limiter.acquire_on_behalf_of(borrower := object())
        self._borrowers.append(borrower)

    def release(self):
        self._limiter.release_on_behalf_of(self._borrowers.pop())


class BoundedQueue(asyncio.Queue):
    async def acquire(self):
        await self.put(None)

    release = asyncio.Queue.get_nowait


class PolledCount:
    count = 0

    async def acquire(self):
        while self.count >= SLOTS:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        self.count += 1

    def release(self):
        self.count -= 1


LIMITS = {
    "none": Unlimited,
    "semaphore": lambda: asyncio.Semaphore(SLOTS),
    "bounded_semaphore": lambda: asyncio.BoundedSemaphore(SLOTS),
    "anyio_semaphore": lambda: anyio.Semaphore(SLOTS),
    "anyio_limiter": Limiter,
    "bounded_queue": lambda: BoundedQueue(SLOTS),
    "polled_count": PolledCount,
}
LAYOUTS = ["inline", "start_in_helper", "wait_in_helper", "wait_in_generator", "loop_in_helper"]


def spawn(work):
    return asyncio.create_task(work)


class Consumer:
    def __init__(self, limit, queue_length=math.inf):
        self._queue_length = queue_length
        self.taken = self.begun = self.done = self.requeued = self.taken_at_refusal = 0
        self.slots, self._rng = LIMITS[limit](), random.Random(1)

    @property
    def lost(self):
        return self.taken - self.done - self.requeued

    async def pop(self):
        if self.taken >= self._queue_length:
            await forever()
        self.taken += 1  # as with BLPOP, the queue has lost it before the response arrives
        return await asyncio.sleep(0.01, self._rng.uniform(1, 4))

    async def work(self, duration_s):
        await asyncio.sleep(duration_s)

    async def do(self, shard, message):
        try:
            with shard.in_use():
                self.begun += 1
                await self.work(message)
                self.done += 1
        except asyncio.CancelledError:
            self.taken_at_refusal = self.taken_at_refusal or self.taken
            raise

    async def handle(self, shard, message):
        try:
            await self.do(shard, message)
        finally:
            self.slots.release()

    async def take(self):
        await self.slots.acquire()
        return await self.pop()

    # One loop, divided into functions in several ways

    async def inline(self, shard):
        async with asyncio.TaskGroup() as tasks:
            while True:
                await self.slots.acquire()
                tasks.create_task(self.handle(shard, await self.pop()))

    async def start_in_helper(self, shard):
        async def start_next():
            tasks.create_task(self.handle(shard, await self.pop()))

        async with asyncio.TaskGroup() as tasks:
            while True:
                await self.slots.acquire()
                await start_next()

    async def wait_in_helper(self, shard):
        async with asyncio.TaskGroup() as tasks:
            while True:
                tasks.create_task(self.handle(shard, await self.take()))

    async def wait_in_generator(self, shard):
        async def messages():
            while True:
                yield await self.take()

        async with anyio.create_task_group() as tasks:
            async for message in messages():
                tasks.start_soon(self.handle, shard, message)

    async def loop_in_helper(self, shard):
        async def loop():
            while True:
                spawn(self.handle(shard, await self.take()))

        await spawn(loop())

    # Other loops

    async def fixed_loops(self, shard):
        async def loop():
            while True:
                with shard.in_use():
                    await self.do(shard, await self.pop())

        await asyncio.gather(*(loop() for _ in range(SLOTS)))

    async def fed_loops(self, shard):
        async def loop():
            while True:
                await self.do(shard, await messages.get())

        messages = asyncio.Queue(1)
        async with asyncio.TaskGroup() as tasks:
            for _ in range(SLOTS):
                tasks.create_task(loop())
            while True:
                await messages.put(await self.pop())

    async def group_per_batch(self, shard):
        while True:
            with shard.in_use():
                async with asyncio.TaskGroup() as tasks:
                    for _ in range(SLOTS):
                        tasks.create_task(self.do(shard, await self.pop()))

    async def wait_on_set(self, shard):
        running = set()
        while True:
            if len(running) >= SLOTS:
                _, running = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            running.add(asyncio.create_task(self.do(shard, await self.pop())))

    async def wait_on_set_in_helper(self, shard):
        await asyncio.gather(self.wait_on_set(shard))

    async def checks_for_stop(self, shard):
        async def start(message):
            tasks.create_task(self.handle(shard, message))

        async with asyncio.TaskGroup() as tasks:
            while not shard.is_wanted_elsewhere:
                message = await self.pop()
                await self.slots.acquire()
                await start(message)

    async def acquire(self):
        await self.slots.acquire()

    async def pops_first(self, shard):
        while message := await self.pop():
            await self.acquire()
            spawn(self.handle(shard, message))

    async def pops_first_until_wanted(self, shard):
        wanted = spawn(shard.wanted_elsewhere())
        while not wanted.done():
            message = await self.pop()
            await self.acquire()
            spawn(self.handle(shard, message))
        await forever()

    async def pops_batches(self, shard):
        while True:
            for message in [await self.pop() for _ in range(BATCH)]:
                await self.acquire()
                spawn(self.handle(shard, message))

    async def rests_between_batches(self, shard):
        while True:
            async with asyncio.TaskGroup() as tasks:
                for message in [await self.pop() for _ in range(BATCH)]:
                    await self.acquire()
                    tasks.create_task(self.handle(shard, message))
            await asyncio.sleep(1)

    async def pops_without_waiting(self, shard):
        while True:
            await self.acquire()
            self.taken += 1
            spawn(self.handle(shard, self._rng.uniform(1, 4)))

    async def connects_and_pops_without_waiting(self, shard):
        await asyncio.sleep(0.01)  # the kit cannot tell this from the pop of a large batch
        await self.pops_without_waiting(shard)

    async def pops_in_wait_for(self, shard):
        while True:
            await self.acquire()
            spawn(self.handle(shard, await asyncio.wait_for(self.pop(), 60)))

    async def flushes_for_polling_blocks(self, shard):
        async def handle_next():
            with shard.in_use():
                await self.work(message := await self.pop())
                results.append(message)
                while message in results:  # noqa: ASYNC110
                    await asyncio.sleep(0.1)

        results, running = [], set()
        while True:
            running = {task for task in running if not task.done()}
            if len(running) < SLOTS:
                running.add(spawn(handle_next()))
            await asyncio.sleep(0.2)
            self.done += len(results)
            results.clear()

    async def rests_after_start(self, shard):
        while spawn(self.handle(shard, await self.take())):  # noqa: ASYNC110
            await asyncio.sleep(0.02)

    async def in_slot(self, function, *arguments):
        async with self.slots:
            return await function(*arguments)

    async def waits_for_free_slot(self, shard):
        while True:
            async with self.slots:
                message = await self.pop()
            spawn(self.in_slot(self.do, shard, message))

    async def waits_for_free_slot_in_helper(self, shard):
        while True:
            spawn(self.in_slot(self.do, shard, await self.in_slot(self.pop)))

    async def pops_in_block(self, shard):
        while True:
            await self.slots.acquire()
            with shard.in_use():
                spawn(self.handle(shard, await self.pop()))

    async def waits_with_timeout(self, shard):
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.3):
                    await self.slots.acquire()
                spawn(self.handle(shard, await self.pop()))

    async def waits_for_slot_in_wait_for(self, shard):
        while True:
            await asyncio.wait_for(self.slots.acquire(), 60)
            spawn(self.handle(shard, await self.pop()))

    async def takes_in_wait_for(self, shard):
        async with asyncio.TaskGroup() as tasks:
            while True:
                tasks.create_task(self.handle(shard, await asyncio.wait_for(self.take(), 60)))

    async def takes_in_wait_for_with_anyio(self, shard):
        async with anyio.create_task_group() as tasks:
            while True:
                tasks.start_soon(self.handle, shard, await asyncio.wait_for(self.take(), 60))

    async def child_takes_in_wait_for(self, shard):
        await asyncio.gather(self.takes_in_wait_for(shard))

    async def wraps_each_task(self, shard):
        while True:
            spawn(asyncio.wait_for(self.handle(shard, await self.take()), 60))

    async def starts_through_a_task(self, shard):
        async def start_next():
            spawn(self.handle(shard, await self.pop()))

        while True:
            await self.slots.acquire()
            await spawn(start_next())

    async def swallows_refusal(self, shard):
        async def handle(message):
            with contextlib.suppress(asyncio.CancelledError):
                await self.handle(shard, message)

        while True:
            spawn(handle(await self.take()))

    async def requeues_at_refusal(self, shard):
        async def handle(message):
            try:
                await self.handle(shard, message)
            except asyncio.CancelledError:
                await asyncio.wait_for(asyncio.sleep(0.1), 1)
                self.requeued += 1

        while True:
            spawn(handle(await self.take()))

    async def forgets_its_loop(self, shard):
        await asyncio.wait([spawn(self.wait_in_helper(shard))])

    async def forgets_its_loop_in_wait_for(self, shard):
        await asyncio.wait([spawn(self.waits_for_slot_in_wait_for(shard))])

    async def tasks_start_successors(self, shard):
        async def handle_next():
            try:
                await self.do(shard, await self.pop())
            finally:
                if is_running:
                    spawn(handle_next())

        is_running = [spawn(handle_next()) for _ in range(SLOTS)]
        try:
            await asyncio.Future()
        finally:
            is_running.clear()


async def stop(run, event, kind="task", after_s=9, job=None):
    """Stop a busy task by one of `EVENTS`, and return how long that took.

    A move for balance that finds no moment to stop the task is followed by the exit.
    """
    policy = {"lease_ttl_s": 60, "heartbeat_interval_s": 15}  # heartbeats take most of the time
    async with (
        LocalCluster(shard_count=1, policy=policy) as cluster,
        contextlib.AsyncExitStack() as stack,
    ):
        a = new_executor(cluster, "a", run, kind, finish_timeout_s=FINISH_S)
        if job is not None:
            a.job(every=1)(job)
        async with a:
            await cluster.advance(after_s)
            began_at, runner = cluster.now(), a._components.runner
            if event == "drain":
                await stack.enter_async_context(new_executor(cluster, "b", forever))
                await cluster.operator().drain_executor("test", "a", reason="test")
            elif event == "close":  # which admits no further block
                await cluster.operator().drain_shard("test", "0", reason="test")
            elif event == "move":
                release = {"0": (a.running()["0"], "release")}
                assigned = AssignmentSet(runner.reconciler.cursor, release, {"0": "balance"})
                runner.feed(SetArrived(assigned))
            while event != "exit" and a.running() and cluster.now() < began_at + 3 * FINISH_S:
                await cluster.advance(0.5)
            await a.leave()
            duration_s = cluster.now() - began_at
            await cluster.advance(2)  # for a loop that has survived
        return duration_s
