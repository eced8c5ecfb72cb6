"""A leader whose heartbeats are all late keeps the leases, and balances by the true loads."""

import asyncio

from coordinator.core.tracking.loads.tracker import LoadTracker
from coordinator.core.tracking.reports import ExecutorReports
from shard_coordinator.testing import LocalCluster
from shard_coordinator.testing.node import SingleNodeConsensus


async def test_leases_last_and_the_heavy_shards_are_separated(monkeypatch):
    skipped, stopped = [], []
    real_confirm, real_skip = SingleNodeConsensus.confirm_leadership, LoadTracker.skip_report

    async def confirm_slowly(self):
        await asyncio.sleep(0.3)
        return await real_confirm(self)

    def record_skip(self, executor, now):
        skipped.append(executor)
        real_skip(self, executor, now)

    async def on_start(shard):
        shard.set_load(loads[shard.key])

    async def on_stop(shard):
        stopped.append(shard.key)

    loads = {"heavy-1": 0.4, "heavy-2": 0.4, "light-1": 0.05, "light-2": 0.05}
    callbacks = {"on_start": on_start, "on_stop": on_stop}
    monkeypatch.setattr(LoadTracker, "skip_report", record_skip)
    # As during bulk work, the leader asks for every list.
    monkeypatch.setattr(ExecutorReports, "interval_s", lambda *_: 0.0)
    async with (
        LocalCluster() as cluster,
        cluster.executor("a", **callbacks) as a,
        cluster.executor("b", **callbacks) as b,
        cluster.operator() as operator,
    ):
        await cluster.place({"heavy-1": "a", "heavy-2": "a", "light-1": "b", "light-2": "b"})
        stopped.clear()
        monkeypatch.setattr(SingleNodeConsensus, "confirm_leadership", confirm_slowly)
        await operator.change_policy(cluster.namespace, {"balancer": {"mode": "on"}})
        await cluster.advance(360)
        assert len(skipped) > 150
        for executor in (a, b):
            assert sum(key.startswith("heavy") for key in executor.running()) == 1
        assert len(stopped) == len(set(stopped)) <= 2  # no lease was lost, and nothing moved back
