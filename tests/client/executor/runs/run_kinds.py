"""Executors that run a function in each kind of run, and what a move does to it."""

import asyncio
import contextlib
import functools

from shard_coordinator import Executor
from shard_coordinator.executor.shards.events import AssignmentSet, SetArrived
from shard_coordinator.testing import LocalCluster


async def forever(_shard=None):
    await asyncio.Event().wait()


def new_executor(cluster, name, run, kind="owner", **options):
    """Return an executor that runs the coroutine function in the given kind of run."""
    workers = {}

    async def start(shard):
        workers[shard] = asyncio.create_task(run(shard))

    async def stop(shard):
        workers.pop(shard).cancel()

    async def generate(shard):
        await start(shard)
        yield
        await stop(shard)

    if kind == "callbacks":
        options |= {"on_start": start, "on_stop": stop}
    executor = Executor(cluster.endpoints, namespace="test", name=name, **options)
    if kind == "generator":
        executor.shard(generate)
    elif kind.startswith("stops_itself"):
        executor.task(run, stops_itself=True, owns_tasks=kind.endswith("owner") or None)
    elif kind != "callbacks":
        executor.task(owns_tasks={"owner": True, "task": None, "sharer": False}[kind])(run)
    return executor


async def log_of_move(run, kind="owner", *, within_s=10, is_cut_off=False, **options):
    """Move a shard away from `run(shard, log)`. Return the log when the next owner starts."""
    log, seen = [], []

    async def run_next(_shard):
        seen.append(list(log))
        await forever()

    async with (
        LocalCluster(shard_count=1) as cluster,
        new_executor(cluster, "a", functools.partial(run, log=log), kind, **options),
    ):
        await cluster.advance(1)
        async with new_executor(cluster, "b", run_next):
            if is_cut_off:
                cluster.cut("a")
            else:
                await cluster.operator().drain_executor("test", "a", reason="test")
            await cluster.advance(within_s)
            assert seen
            cluster.heal("a")
            await cluster.advance(5 if is_cut_off else 0)  # so that it rejoins before it leaves
    return seen[0]


@contextlib.asynccontextmanager
async def saving(log, duration_s=2):
    try:
        yield
    finally:
        await asyncio.sleep(duration_s)
        log.append("saved")


def move_for_balance(executor):
    runner, release = executor._components.runner, {"0": (executor.running()["0"], "release")}
    runner.feed(SetArrived(AssignmentSet(runner.reconciler.cursor, release, {"0": "balance"})))


def reported_work(executor):
    runner = executor._components.runner
    return [work.what for work in runner.waits.waiting(runner._clock()).values()]


def interruptions(cluster):
    node = cluster._node
    soft = node._leader._controller.soft_state(node.state.namespaces["test"], cluster.now())
    return soft.stats.interrupted_total


async def failed_stops(cluster):
    page = await cluster.operator().events("test")
    return [(event.cause, event.detail) for event in page.events if event.kind == "stop_failed"]
