"""A program may annotate its functions with names that only a type checker imports."""

import asyncio
from typing import TYPE_CHECKING

import pytest

from shard_coordinator import Executor
from shard_coordinator.testing import LocalCluster
from tests.waiting import until

if TYPE_CHECKING:
    from datetime import datetime
    from numbers import Real

    from shard_coordinator import Shard

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.mark.parametrize("kind", ["task", "job"])
async def test_tasks_jobs_schedules_and_health_checks_run(kind):
    calls = set()

    async def health() -> Real:
        calls.add("health")
        return 1

    async def task(shard: Shard):
        calls.add(shard.key)
        await asyncio.Event().wait()

    def every(_shard: Shard):
        return 1

    async def job(shard: Shard, due: datetime):
        calls.add(due.tzinfo and shard.key)

    async with LocalCluster() as cluster:
        executor = Executor(cluster.endpoints, namespace="test", keys=["acme"], health=health)
        executor.task(task) if kind == "task" else executor.job(every=every)(job)
        async with executor:
            await until(lambda: calls == {"health", "acme"})
