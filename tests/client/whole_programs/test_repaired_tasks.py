"""What the holds say and offer while one tenant's task fails, and after its repair."""

import asyncio
import contextlib

import pytest

from shard_coordinator import Executor
from shard_coordinator.testing import LocalCluster

pytestmark = pytest.mark.heavy


class Fleet:
    """Two executors on which "bad" fails in its task or its start, while other shards work."""

    def __init__(self, cluster, *, in_start=False, has_job=False):
        self.cluster, self.is_broken, self.attempts = cluster, True, 0
        self.executors = [
            Executor(cluster.endpoints, namespace=cluster.namespace, name=name, host=name)
            for name in ("e1", "e2")
        ]
        for executor in self.executors:
            if in_start:
                executor.shard(self._start)
            else:
                executor.task(self._task)
            if has_job:  # such a shard is never parked
                executor.job(every=3600)(self._report)

    def _attempt(self, shard):
        if shard.key == "bad":
            self.attempts += 1
            if self.is_broken:
                raise LookupError("no table")

    async def _start(self, shard):
        self._attempt(shard)
        yield

    async def _task(self, shard):
        self._attempt(shard)
        await asyncio.Event().wait()

    async def _report(self, _shard):
        pass

    async def holds(self):
        return [hold for hold in await self.operator.holds() if "no table" in hold.message]


@contextlib.asynccontextmanager
async def running_fleet(**options):
    async with LocalCluster() as cluster, contextlib.AsyncExitStack() as stack:
        fleet = Fleet(cluster, **options)
        for executor in fleet.executors:
            await stack.enter_async_context(executor)
        fleet.operator = await stack.enter_async_context(cluster.operator())
        await cluster.declare("a", "b", "c", "d")
        await fleet.operator.declare_shards(cluster.namespace, ["bad"])
        yield fleet


@pytest.mark.parametrize("options", [{}, {"has_job": True}, {"in_start": True}], ids=str)
async def test_undrain_retries_a_failing_shard_wherever_it_waits(options):
    async with running_fleet(**options) as fleet:
        cluster = fleet.cluster
        for _ in range(20):
            await cluster.advance(7)
            before = fleet.attempts
            await fleet.operator.undrain_shard(cluster.namespace, "bad")
            await cluster.until(lambda before=before: fleet.attempts > before, within_s=3)


@pytest.mark.parametrize("has_job", [False, True])
@pytest.mark.parametrize("broken_s", [45, 100])
async def test_a_repaired_task_comes_back_in_no_other_hold(has_job, broken_s):
    async with running_fleet(has_job=has_job) as fleet:
        await fleet.cluster.advance(broken_s)
        fleet.is_broken, attempts = False, fleet.attempts
        await fleet.cluster.until(lambda: fleet.attempts > attempts, within_s=40)
        kinds = {hold.kind for hold in await fleet.holds()}
        for _ in range(15):
            await fleet.cluster.advance(2)
            before, kinds = kinds, {hold.kind for hold in await fleet.holds()}
            assert kinds <= before
        assert not kinds
