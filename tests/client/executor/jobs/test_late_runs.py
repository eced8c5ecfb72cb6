"""A plain job that outlasts a time limit is repeated if a save may have missed its change."""

import threading

import pytest

from shard_coordinator import Executor
from shard_coordinator.testing import LocalCluster
from tests.client.executor.jobs.site import DAY
from tests.client.executor.runs.run_kinds import forever

pytestmark = pytest.mark.heavy


@pytest.mark.parametrize(
    ("code", "is_repeated"),
    [("generator", True), ("callbacks", True), ("task", False), ("state", False), ("none", False)],
)
async def test_a_late_run_is_saved_or_repeated(code, is_repeated):
    row, values, runs, may_end = {"invoices": 0}, {}, [], threading.Event()

    async def load(shard):
        values[shard] = dict(row)

    async def save(shard):
        row.update(values[shard])

    async def keep(shard):
        await load(shard)
        yield values[shard]
        await save(shard)

    async def task(shard):
        await load(shard)
        try:
            await forever()
        finally:
            await save(shard)

    def bill_state(shard, state):
        runs.append(shard)
        may_end.wait()
        state["invoices"] += 1

    def bill(shard):
        bill_state(shard, values.get(shard, row))

    def create(name):
        options = {"callbacks": {"on_start": load, "on_stop": save}, "state": {"state": keep}}
        executor = Executor(
            cluster.endpoints,
            namespace="test",
            name=name,
            finish_timeout_s=1,
            **options.get(code, {}),
        )
        if code == "generator":
            executor.shard(keep)
        elif code == "task":
            executor.task(task)
        executor.job(every=DAY, name="bill")(bill_state if code == "state" else bill)
        return executor

    async with LocalCluster(shard_count=1) as cluster, create("a"):
        await cluster.until(lambda: runs)
        async with create("b") as second:
            try:
                await cluster.operator().drain_executor("test", "a", reason="deploy")
                await cluster.advance(5)
            finally:
                may_end.set()
            await cluster.until(lambda: second.owned("0"))
            await cluster.advance(10)
    assert (row["invoices"], len(runs)) == (1, 1 + is_repeated)
