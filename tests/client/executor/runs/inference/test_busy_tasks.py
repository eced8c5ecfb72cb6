"""A task with a backlog moves between its jobs, and no job is cut or dropped."""

import asyncio
import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from shard_coordinator.executor.shards.events import AssignmentSet, SetArrived
from shard_coordinator.executor.shards.reconciler import Reconciler
from shard_coordinator.executor.shards.work import WorkWait
from shard_coordinator.testing import LocalCluster
from tests.client.executor.runs.idioms import spawn
from tests.client.executor.runs.run_kinds import forever, new_executor


class Backlog:
    """Endless jobs, and the ways in which tasks work on several at a time."""

    def __init__(self, job_s):
        self.begun = self.done = 0
        self._job_s, self._rng = job_s, random.Random(1)
        self.slots = asyncio.Semaphore(4)  # for all shards

    async def job(self, shard):
        async def part():
            with shard.in_use():
                await asyncio.sleep(0)

        with shard.in_use():
            self.begun += 1
            await asyncio.sleep(self._rng.uniform(self._job_s / 2, self._job_s))
            await asyncio.gather(part(), part())
            await part()
            self.done += 1

    async def work(self, shard):
        while True:
            await self.job(shard)

    async def group(self, shard):
        async with asyncio.TaskGroup() as tasks:
            for _ in range(4):
                tasks.create_task(self.work(shard))

    async def gather(self, shard):
        workers = [asyncio.create_task(self.work(shard)) for _ in range(4)]
        try:
            await asyncio.gather(*workers)
        finally:
            for worker in workers:
                worker.cancel()

    async def working_parent(self, shard):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.group(shard))
            await self.work(shard)

    async def batches(self, shard):
        while True:
            await asyncio.gather(*(self.job(shard) for _ in range(4)))

    async def task_per_job(self, shard):
        slots = asyncio.Semaphore(4)
        async with asyncio.TaskGroup() as tasks:
            while await slots.acquire():
                tasks.create_task(self.job(shard)).add_done_callback(lambda _: slots.release())

    async def pop_for_each_slot(self, shard):
        async def run_job():
            with shard.in_use():
                try:
                    await self.job(shard)
                    self.done += 1
                finally:
                    self.slots.release()

        async with asyncio.TaskGroup() as tasks:
            while await self.slots.acquire():
                self.begun += 1  # the queue no longer has this job
                await asyncio.sleep(self._job_s / 100)
                tasks.create_task(run_job())

    async def task_per_job_in_a_child(self, shard):
        await asyncio.gather(self.task_per_job(shard), forever())

    async def task_per_job_from_helpers(self, shard):
        async def start_jobs():
            while await self.slots.acquire():
                spawn(self.job(shard)).add_done_callback(lambda _: self.slots.release())

        await asyncio.wait([spawn(start_jobs())])

    async def batch_with_helpers(self, shard):
        items = asyncio.Queue()

        async def help_with_items():
            while await items.get():
                with shard.in_use():
                    await asyncio.sleep(self._job_s / 4)
                items.task_done()

        async def do_batches():
            while True:
                with shard.in_use():
                    self.begun += 1
                    for _ in range(8):
                        items.put_nowait("item")
                    await items.join()
                    self.done += 1

        await asyncio.gather(do_batches(), help_with_items(), help_with_items())

    async def poll_with_timeout(self, shard):
        async with asyncio.TaskGroup() as tasks:
            while True:
                tasks.create_task(self.job(shard))
                for _ in range(12):
                    async with asyncio.timeout(self._job_s / 8):
                        await asyncio.sleep(self._job_s / 10)


SHAPES = [
    "batch_with_helpers",
    "poll_with_timeout",
    "work",
    "group",
    "gather",
    "working_parent",
    "batches",
    "task_per_job",
    "task_per_job_in_a_child",
    "task_per_job_from_helpers",
    "pop_for_each_slot",
]


@pytest.mark.heavy
@pytest.mark.parametrize(("kind", "job_s"), [("owner", 20), ("task", 1)])
@pytest.mark.parametrize("shape", SHAPES)
async def test_a_drain_moves_a_busy_task_after_its_current_jobs(shape, kind, job_s, caplog):
    backlog = Backlog(job_s)
    async with (
        LocalCluster(shard_count=1) as cluster,
        new_executor(cluster, "a", getattr(backlog, shape), kind),
    ):
        await cluster.advance(1.5 * job_s)
        async with new_executor(cluster, "b", forever) as b:
            await cluster.operator().drain_executor("test", "a", reason="test")
            await cluster.advance(3 * job_s)
            assert b.running()
    assert backlog.begun == backlog.done > 0
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


@pytest.mark.heavy
@pytest.mark.parametrize(("shape", "job_s"), [("work", 20), ("group", 20), ("task_per_job", 20)])
async def test_a_new_executor_gets_a_share_of_a_backlog(shape, job_s):
    backlog = Backlog(job_s)
    run = getattr(backlog, shape)
    async with (
        LocalCluster(shard_count=4, policy={"balancer": {"mode": "on"}}) as cluster,
        new_executor(cluster, "a", run, leave_timeout_s=60),
    ):
        await cluster.advance(5)
        async with new_executor(cluster, "b", forever) as b:
            await cluster.until(lambda: len(b.running()) == 2, within_s=120)
    assert backlog.begun == backlog.done


@pytest.mark.heavy
@pytest.mark.parametrize("shape", SHAPES)
async def test_an_exit_cuts_no_job_of_a_busy_task(shape):
    backlog = Backlog(6)
    async with (
        LocalCluster(shard_count=1) as cluster,
        new_executor(cluster, "a", getattr(backlog, shape), "task"),
    ):
        await cluster.advance(13)
    assert backlog.begun == backlog.done > 0


async def test_a_new_task_that_is_refused_its_job_is_named(caplog):
    backlog = Backlog(3)

    async def run(shard):
        while spawn(backlog.job(shard)):  # noqa: ASYNC110
            await asyncio.sleep(0.5)

    async with LocalCluster(shard_count=1) as cluster, new_executor(cluster, "a", run):
        await cluster.advance(5)
    assert caplog.text.count("new_task_refused namespace=test shard='0' coroutine=Backlog.job") == 1


async def test_a_loop_that_starts_the_jobs_of_all_shards_survives_the_one_that_started_it():
    backlog, shards, loops = Backlog(1), [], []

    async def start_jobs():
        while await backlog.slots.acquire():
            shards.reverse()
            shard = next(one for one in shards if not one.activity.is_wanted)
            spawn(backlog.job(shard)).add_done_callback(lambda _: backlog.slots.release())

    async def run(shard):
        shards.append(shard)
        if shard.key == "0":
            loops.append(spawn(start_jobs()))
        await forever()

    async with LocalCluster(shard_count=2) as cluster, new_executor(cluster, "a", run, "task") as a:
        await cluster.advance(5)
        await cluster.operator().drain_shard("test", "0", reason="test")
        await cluster.until(lambda: "0" not in a.running())
        assert loops[0].cancel()


async def test_a_shard_that_waits_to_move_leaves_the_free_slots_to_its_neighbour():
    slots, running = asyncio.Semaphore(4), Counter()

    async def job(shard):
        with shard.in_use():
            running[shard.key] += 1
            await asyncio.sleep(60 if shard.key == "0" and running["0"] == 1 else 0.7)
            running[shard.key] -= 1
        slots.release()

    async def run(shard):
        async with asyncio.TaskGroup() as tasks:
            while await slots.acquire():
                tasks.create_task(job(shard))

    async with LocalCluster(shard_count=2) as cluster, new_executor(cluster, "a", run) as a:
        await cluster.advance(5)
        await cluster.operator().drain_shard("test", "0", reason="test")
        await cluster.advance(10)
        assert running == {"0": 1, "1": 3}
        await cluster.advance(50)
        assert (running, list(a.running())) == ({"0": 0, "1": 4}, ["1"])


@pytest.mark.heavy
@pytest.mark.parametrize("long_job_at", [0, 8])
async def test_one_very_long_job_leaves_no_worker_idle_for_balance(long_job_at):
    backlog = Backlog(0.4)

    async def run(shard):
        async def import_everything():
            while cluster.now() < began_at + long_job_at:
                await backlog.job(shard)
            with shard.in_use():
                await forever()

        await asyncio.gather(import_everything(), backlog.group(shard))

    async with LocalCluster(shard_count=1) as cluster:
        began_at = cluster.now()
        async with new_executor(cluster, "a", run, finish_timeout_s=1) as a:
            await cluster.advance(11)
            runner = a._components.runner
            release = {"0": (a.running()["0"], "release")}
            assigned = AssignmentSet(runner.reconciler.cursor, release, {"0": "balance"})
            runner.feed(SetArrived(assigned))
            await cluster.advance(30)
            assert backlog.begun - backlog.done == 4
            assert "0" in runner.waits.waiting(runner._clock())  # so the leader withdraws the move


async def test_the_threads_of_a_plain_task_stop_although_their_jobs_overlap():
    first_job_began, is_refused = threading.Event(), threading.Event()

    def long_job(shard):
        with shard.in_use():
            first_job_began.set()
            is_refused.wait(60)

    def run(shard):
        with ThreadPoolExecutor() as pool:
            try:
                for _ in range(2):
                    with shard.in_use():
                        pool.submit(long_job, shard)
                        jobs.append(shard.wait_for_stop())
            finally:
                is_refused.set()

    jobs = []
    async with LocalCluster(shard_count=1) as cluster, new_executor(cluster, "a", run):
        await cluster.until(first_job_began.is_set)
    assert jobs == [True]


@pytest.mark.heavy
@pytest.mark.parametrize("target", [(WorkWait, "review"), (Reconciler, "_converge")])
async def test_a_stop_does_not_revisit_the_other_queued_stops(target, monkeypatch):
    method, calls = getattr(*target), []

    def count(*args, **options):
        calls.append(None)
        return method(*args, **options)

    async def run(_shard):
        try:
            await forever()
        finally:
            await asyncio.sleep(0.02)

    async with (
        LocalCluster(shard_count=200) as cluster,
        new_executor(cluster, "a", run, max_concurrent_callbacks=1) as a,
    ):
        await cluster.until(lambda: len(a.running()) == 200)
        async with new_executor(cluster, "b", forever):
            monkeypatch.setattr(*target, count)
            await a.leave()
    assert 200 <= len(calls) < 200 * 20
