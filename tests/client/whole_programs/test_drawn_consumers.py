"""Consumers that stop themselves, and those of the guides, do each message that they take."""

import asyncio
import contextlib
import contextvars
import itertools
import random
import re
import types
from collections import Counter, defaultdict

import anyio
import pytest

from shard_coordinator import Executor, Stored
from shard_coordinator.testing import LocalCluster
from tests.client.executor.runs.run_kinds import new_executor
from tests.client.whole_programs.inference import switch_off_inference
from tests.docs.pages import ROOT

TENANTS = 6
POLICY = {"balancer": {"mode": "on"}}


class Queues:
    """Endless uneven messages, and who has worked on each tenant's."""

    def __init__(self, rng, longest_s):
        self.rng, self._longest_s = rng, longest_s
        self.taken, self.done, self.workers = Counter(), Counter(), defaultdict(list)

    async def pop(self, key, **_):
        self.taken[key] += 1
        is_slow = self.rng.random() < 0.2
        duration_s = self.rng.uniform(0.5, 1) * (self._longest_s if is_slow else 0.6)
        return await asyncio.sleep(0.01, (key, duration_s))

    async def handle(self, message):
        key, duration_s = message
        await asyncio.sleep(duration_s)
        self.done[key] += 1


class QueuesWithImports(Queues):
    """Adds rare messages of two minutes, and records when a tenant has no message at all."""

    def __init__(self, rng, now):
        super().__init__(rng, longest_s=3)
        self.import_ratio, self.next_imports = 0.0, set()
        self.longest_idle_s, self._done_at, self._now = 0.0, {}, now

    async def pop(self, key, **_):
        if self.taken[key] == self.done[key] > 0:
            self.longest_idle_s = max(self.longest_idle_s, self._now() - self._done_at[key])
        is_import = key in self.next_imports or self.rng.random() < self.import_ratio
        self.next_imports.discard(key)
        message = await super().pop(key)
        return (key, 120) if is_import else message

    async def handle(self, message):
        await super().handle(message)
        self._done_at[message[0]] = self._now()


class Consumer:
    """One run of a tenant. In each shape, at most three messages wait for one another."""

    def __init__(self, queues, shard):
        rng = queues.rng
        self.queues, self.shard, self.count = queues, shard, rng.randint(1, 4)
        self.slots = rng.choice([asyncio.Semaphore, anyio.Semaphore])(self.count)
        self.block = rng.choice([shard.in_use, shard.in_use, contextlib.nullcontext])
        self.run = rng.choice(
            [self.loops, self.task_per_message, self.batches, self.prefetch, self.callbacks]
        )

    def pop(self):
        return self.queues.pop(self.shard.key)

    async def do(self, message):
        workers = self.queues.workers[self.shard.key]
        with self.block():
            workers.append(self)
            await self.queues.handle(message)
            workers.append(self)

    async def do_in_slot(self, message):
        async with self.slots:
            await self.do(message)

    async def loops(self):
        async def loop():
            while not self.shard.is_wanted_elsewhere:
                await self.do(await self.pop())

        await asyncio.gather(*(loop() for _ in range(self.count)))

    async def task_per_message(self):
        async with asyncio.TaskGroup() as tasks:
            while not self.shard.is_wanted_elsewhere:
                message = await self.pop()
                await self.slots.acquire()
                task = tasks.create_task(self.do(message))
                task.add_done_callback(lambda _: self.slots.release())

    async def batches(self):
        while not self.shard.is_wanted_elsewhere:
            async with anyio.create_task_group() as tasks:
                for message in [await self.pop() for _ in range(3 * self.count)]:
                    tasks.start_soon(self.do_in_slot, message)

    async def prefetch(self):
        async def loop():
            while message := await fetched.get():
                await self.do(message)

        fetched = asyncio.Queue(self.count)
        async with asyncio.TaskGroup() as tasks:
            loops = [tasks.create_task(loop()) for _ in range(self.count)]
            while not self.shard.is_wanted_elsewhere:
                await fetched.put(await self.pop())
            for _ in loops:
                await fetched.put(None)

    async def callbacks(self):
        async def read():  # a shared connection does not have the run's context
            while is_subscribed:
                tasks.create_task(self.do(await self.pop()))
                await asyncio.sleep(2 / self.count)

        is_subscribed = True
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(read(), context=contextvars.Context())
            await self.shard.wanted_elsewhere()
            is_subscribed = False


def drawn_executor(cluster, name, queues):
    async def run(shard):
        await Consumer(queues, shard).run()

    kind = queues.rng.choice(["stops_itself", "stops_itself_owner"])
    return new_executor(cluster, name, run, kind, rng=random.Random(name))


async def until_all_work(cluster, queues):
    before = queues.taken.copy()
    await cluster.until(lambda: len(queues.taken - before) == TENANTS, within_s=120)
    await cluster.advance(queues.rng.uniform(1, 8))


async def go_through_planned_stops(queues, create):
    async with LocalCluster(shard_count=TENANTS, policy=POLICY) as cluster:
        operator = cluster.operator()
        async with create(cluster, "a", queues) as a:
            await until_all_work(cluster, queues)
            async with create(cluster, "b", queues) as b:
                await cluster.until(lambda: len(b.running()) == TENANTS // 2, within_s=200)
                await until_all_work(cluster, queues)

                await operator.drain_executor("test", "a", reason="test")
                await cluster.advance(queues.rng.uniform(0.1, 2))
                await operator.undrain_executor("test", "a")
                await cluster.advance(20)
                await until_all_work(cluster, queues)

                await operator.drain_executor("test", "a", reason="test")
                await cluster.advance(queues.rng.uniform(0, 1))
                await cluster.elect()
                await cluster.until(lambda: not a.running())
                await until_all_work(cluster, queues)
                await operator.undrain_executor("test", "a")
            await until_all_work(cluster, queues)


def assert_no_overlap(queues):
    for workers in queues.workers.values():
        assert len(list(itertools.groupby(workers))) == len(set(workers)) > 1


each_seed = pytest.mark.parametrize(
    "seed", [pytest.param(one, marks=pytest.mark.long if one >= 3 else ()) for one in range(25)]
)


@pytest.mark.heavy
@each_seed
async def test_planned_stops_lose_no_message(seed, caplog):
    queues = Queues(random.Random(seed), longest_s=6)
    await go_through_planned_stops(queues, drawn_executor)
    assert queues.taken == queues.done
    assert_no_overlap(queues)
    assert not [one.message for one in caplog.records if one.levelname == "ERROR"]
    assert "work_interrupted" not in caplog.text


@pytest.mark.long
@pytest.mark.parametrize("seed", range(8))
async def test_jobs_and_rare_long_messages_cause_no_loss_and_no_long_pause(seed, caplog):
    rng, asked_at, pauses_s = random.Random(seed), {}, []

    async def note_request(shard):
        await shard.wanted_elsewhere()
        asked_at[shard.key] = cluster.now()

    async def run(shard):
        pauses_s.append(cluster.now() - asked_at.pop(shard.key, cluster.now()))
        consumer = Consumer(queues, shard)
        consumer.block = shard.in_use  # or balancing could not know of a long message
        await asyncio.gather(consumer.run(), note_request(shard))

    async def export(_shard):
        await asyncio.sleep(rng.choice([1, 90, 200]) if queues.import_ratio else 0.1)

    def create(name):
        executor = new_executor(cluster, name, run, "stops_itself", rng=random.Random(name))
        executor.job(every=20)(export)
        return executor

    policy = {"balancer": {"mode": "on", "by": "count"}}  # the jobs' load is too low for a move
    async with LocalCluster(shard_count=TENANTS, policy=policy) as cluster:
        queues = QueuesWithImports(rng, cluster.now)
        async with create("a") as a:
            await until_all_work(cluster, queues)
            queues.next_imports.update(rng.sample(sorted(queues.taken), 4))
            await cluster.advance(15)
            async with create("b") as b:
                await cluster.until(lambda: len(b.running()) == TENANTS // 2, within_s=600)
                await cluster.until(lambda: not asked_at, within_s=600)
                assert max(pauses_s) < 15

                queues.import_ratio = 0.002
                await cluster.advance(rng.uniform(20, 60))
                await cluster.operator().drain_executor("test", "a", reason="test")
                await cluster.advance(rng.uniform(0, 30))
                await cluster.elect()
                await cluster.until(lambda: not a.running(), within_s=600)
                queues.import_ratio = 0.0  # an exit has no time for long work
                await cluster.advance(240)
    assert queues.taken == queues.done
    assert queues.longest_idle_s < 10
    assert "_interrupted" not in caplog.text


@pytest.mark.heavy
@each_seed
async def test_a_lost_lease_gives_no_overlap(seed):
    queues = Queues(rng := random.Random(seed), longest_s=30)
    async with LocalCluster(shard_count=TENANTS) as cluster, drawn_executor(cluster, "a", queues):
        await until_all_work(cluster, queues)
        async with drawn_executor(cluster, "b", queues) as b:
            if rng.random() < 0.5:
                await cluster.operator().drain_executor("test", "a", reason="test")
                await cluster.advance(1)
            cluster.cut("a")
            await cluster.until(lambda: len(b.running()) == TENANTS)
            await cluster.advance(30)
            cluster.heal("a")
            await cluster.advance(10)
    assert_no_overlap(queues)


# The complete programs run in tests/client/whole_programs/test_client_docs.py and tests/recipes.
EXAMPLES = [
    source
    for page in ("workers/tasks.md", "workers/running-work.md")
    for source in re.findall(r"```python.*\n((?s:.*?))```", (ROOT / "docs" / page).read_text())
    if re.search("^@executor.task", source, re.MULTILINE)
]


@pytest.mark.heavy
@pytest.mark.parametrize("source", EXAMPLES, ids=range(4))
async def test_the_guides_examples_need_no_inference(source, monkeypatch, caplog):
    async def poll(key):
        await queues.handle(await queues.pop(key))

    async def take_message(key, **_):
        message = await queues.pop(key)
        return types.SimpleNamespace(do=lambda *_: queues.handle(message))

    async def messages_of(key, after):
        async def do():  # a message stays in this queue, so only its handler takes it
            await queues.handle(await queues.pop(key))

        assert after == queues.done[key]
        for number in itertools.count(after + 1):
            yield types.SimpleNamespace(id=number, do=do)

    async def load(_shard, key):
        return cursors.get(key, 0)

    async def save(_shard, key, value):
        cursors[key] = value

    def create(cluster, name, _queues):
        names = {
            "executor": Executor(cluster.endpoints, namespace="test", name=name),
            "Executor": lambda endpoints, namespace, state: Executor(  # noqa: ARG005 - ours differs
                endpoints, namespace="test", name=name, state=state
            ),
            "endpoints": cluster.endpoints,
            "asyncio": asyncio,
            "contextlib": contextlib,
            "poll": poll,
            "pop": queues.pop,
            "handle": queues.handle,
            "take_message": take_message,
            "messages_of": messages_of,
            "SqlStore": lambda *_, **_options: Stored(load, save),
        }
        exec(source, names)  # noqa: S102 - our own page
        return names["executor"]

    switch_off_inference(monkeypatch.setattr)
    queues, cursors = Queues(random.Random(1), longest_s=18), {}
    await go_through_planned_stops(queues, create)
    assert queues.taken == queues.done
    assert "shard_body_failed" not in caplog.text
    assert "work_interrupted" not in caplog.text
