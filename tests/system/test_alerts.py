"""Tests that the shipped Prometheus alert rules fire on real failures, and only the right ones.

Each test causes a failure in an in-process coordinator. `recording.scrape_for` advances virtual
time and scrapes the metrics once a minute, for long enough to pass the rules' `for` delays.
`assert_firing_alerts` then has promtool check that exactly the named alerts fire.

The rules are in configs/prometheus/alerts.yml, and are named here without their common prefix. The
policy's `high_mark` is the highest acceptable utilisation.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from shard_coordinator.executor.executor import Executor
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.testing import LocalCluster
from tests.client.callback_log import noop
from tests.metrics.promtool import needs_promtool
from tests.system.metrics_recording import MetricsRecording

pytestmark = [needs_promtool, pytest.mark.slow, pytest.mark.timeout(300)]

LONG_LEASE: dict[str, object] = {"lease_ttl_s": 60, "heartbeat_interval_s": 20}


@contextlib.asynccontextmanager
async def running_executors(
    cluster: LocalCluster, count: int, **options: Any
) -> AsyncIterator[dict[str, Executor]]:
    """Run executors e1, e2 and so on, and yield them by name."""
    async with contextlib.AsyncExitStack() as stack:
        executors = {}
        for number in range(1, count + 1):
            name = f"e{number}"
            executor = cluster.executor(name, **{"on_start": noop, "on_stop": noop, **options})
            executors[name] = await stack.enter_async_context(executor)
        yield executors


async def test_draining_a_healthy_fleet_fires_no_alert(tmp_path: Path) -> None:
    async with (
        LocalCluster(namespace="orders", shard_count=12, policy=LONG_LEASE) as cluster,
        running_executors(cluster, count=4),
    ):
        recording = MetricsRecording(cluster, tmp_path)
        await recording.scrape_for(minutes=5)
        await cluster.operator().drain_executor("orders", "e1", reason="kernel")
        await cluster.until(lambda: "e1" not in cluster.owners().values())
        await recording.scrape_for(minutes=15)
        recording.assert_firing_alerts([])


async def test_shards_without_executors_fire_unassigned(tmp_path: Path) -> None:
    async with LocalCluster(namespace="orders", shard_count=3) as cluster:
        recording = MetricsRecording(cluster, tmp_path)
        await recording.scrape_for(minutes=4)
        recording.assert_firing_alerts(["Unassigned"])


async def test_half_of_a_fleet_gone_silent_fires_mass_failure_and_heartbeats_late(
    tmp_path: Path,
) -> None:
    # When many executors fall silent together, failover pauses. Keep it paused for the whole test.
    policy = LONG_LEASE | {"mass_failure_hold_s": 600}
    async with (
        LocalCluster(namespace="orders", shard_count=8, policy=policy) as cluster,
        running_executors(cluster, count=6),
    ):
        recording = MetricsRecording(cluster, tmp_path)
        await recording.scrape_for(minutes=2)
        for name in ("e1", "e2", "e3"):
            cluster.drop_heartbeats(name)
        await recording.scrape_for(minutes=4)
        recording.assert_firing_alerts(["MassFailure", "HeartbeatsLate"])
        for name in ("e1", "e2", "e3"):
            cluster.heal(name)


async def test_gradual_executor_loss_fires_only_executors_lost(tmp_path: Path) -> None:
    # Without a poison threshold, the leader parks no shard for the loss of its executors.
    async with (
        LocalCluster(
            namespace="orders", shard_count=12, policy={"poison_threshold": None}
        ) as cluster,
        running_executors(cluster, count=8),
    ):
        recording = MetricsRecording(cluster, tmp_path)
        await recording.scrape_for(minutes=2)
        for name in ("e1", "e2", "e3", "e4"):
            # One lease expires per minute. The rule fires on more than two in 15 minutes.
            await cluster.expire(name)
            await recording.scrape_for(minutes=1)
        await recording.scrape_for(minutes=3)
        recording.assert_firing_alerts(["ExecutorsLost"])


async def test_hung_stop_fires_handoff_stuck(tmp_path: Path) -> None:
    stuck = asyncio.Event()

    async def hang(_shard: Shard) -> None:
        await stuck.wait()

    policy = {"handoff": {"release_timeout_s": 600}}
    async with (
        LocalCluster(namespace="orders", shard_count=2, policy=policy) as cluster,
        running_executors(cluster, count=2, on_stop=hang),
    ):
        recording = MetricsRecording(cluster, tmp_path)
        source = cluster.owners()["0"]
        target = "e2" if source == "e1" else "e1"
        await cluster.operator().move_shard("orders", "0", target, reason="test")
        await recording.scrape_for(minutes=5)
        recording.assert_firing_alerts(["HandoffStuck"])
        stuck.set()


async def test_shard_that_never_starts_fires_poison(tmp_path: Path) -> None:
    def start(shard: Shard) -> None:
        if shard.key == "3":
            raise ValueError("this tenant's data is broken")

    async with (
        LocalCluster(namespace="orders", shard_count=30, policy=LONG_LEASE) as cluster,
        running_executors(cluster, count=3, on_start=start),
    ):
        recording = MetricsRecording(cluster, tmp_path)
        await recording.scrape_for(minutes=15)
        # The leader has parked the shard.
        assert "3" not in cluster.owners()
        recording.assert_firing_alerts(["Poison"])


async def test_oversized_shard_fires_blocked_by_floor_and_executors_saturated(
    tmp_path: Path,
) -> None:
    policy = LONG_LEASE | {
        "balancer": {"mode": "on", "high_mark": 0.5, "smoothing_horizon_s": 120, "cooldown_s": 5},
    }
    # Shard 0 alone overloads any executor. That load is the floor: no move can bring the hottest
    # executor below it.
    loads = {str(number): 0.05 for number in range(9)} | {"0": 2.0}
    async with (
        LocalCluster(namespace="orders", shard_count=9, policy=policy, seed=1) as cluster,
        running_executors(cluster, count=3, loads=lambda: loads),
    ):
        recording = MetricsRecording(cluster, tmp_path)
        await recording.scrape_for(minutes=25)
        # More executors would not help, so CapacityShort must not fire.
        recording.assert_firing_alerts(["BlockedByFloor", "ExecutorsSaturated"])


async def test_undersized_fleet_fires_capacity_short(tmp_path: Path) -> None:
    policy = LONG_LEASE | {"balancer": {"mode": "on", "high_mark": 0.5, "smoothing_horizon_s": 120}}
    # A load of 3.0 on four executors is 0.75 each, above the high mark even when spread evenly.
    loads = {str(number): 0.1 for number in range(30)}
    async with (
        LocalCluster(namespace="orders", shard_count=30, policy=policy) as cluster,
        running_executors(cluster, count=4, loads=lambda: loads),
    ):
        recording = MetricsRecording(cluster, tmp_path)
        await recording.scrape_for(minutes=22)
        recording.assert_firing_alerts(["CapacityShort"])
