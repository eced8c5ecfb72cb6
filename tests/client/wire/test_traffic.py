"""A worker that others cannot reach, as the kit, routers and operators see it.

The tests run a real node on virtual time, with default timing.
"""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

from shard_coordinator.testing import LocalCluster
from shard_coordinator.wire.traffic import Traffic
from tests.api.scraping import Metrics
from tests.client.callback_log import noop

BALANCING = {"balancer": {"mode": "on"}}


@asynccontextmanager
async def cluster_with_c_cut_off():
    """Yield the cluster, the executor "c", and the time at which the fault began, by name."""
    async with LocalCluster(shard_count=6, policy=BALANCING) as cluster, AsyncExitStack() as stack:
        blocked = {}

        def traffic():
            ages = {name: cluster.now() - since for name, since in blocked.items()}
            # A heartbeat has room for only 64 entries.
            departed = {f"departed-{number}": 0.5 for number in range(100)}
            return Traffic(
                local=7, errors={"timeout": 1, "x": 2, "y": 3}, unreachable=ages | departed
            )

        for number, name in enumerate("abc", start=1):
            options = {"host": f"web-{name}", "address": f"wss://10.0.0.{number}:7100#key"}
            executor = cluster.executor(
                name, on_start=noop, on_stop=noop, traffic=traffic, **options
            )
            await stack.enter_async_context(executor)
        await cluster.until(executor.running)
        blocked["c"] = cluster.now()
        await cluster.until(lambda: executor.is_cut_off and not executor.running(), within_s=18)
        yield cluster, executor, blocked


async def test_it_stays_cut_off_through_an_election_and_returns_after_the_repair(caplog):
    async with cluster_with_c_cut_off() as (cluster, c, blocked), cluster.router() as router:
        assert "Workers on web-a, web-b cannot reach web-c at 10.0.0.3:7100." in caplog.text
        assert "executor_cut_off " in caplog.text
        assert "executor_takes_no_shards" not in caplog.text
        await cluster.elect()
        for _ in range(40):
            await asyncio.sleep(1)
            assert c.is_cut_off
            assert "c" not in cluster.owners().values()
        assert router.executors()["c"].status == "cordoned"
        blocked.clear()
        await cluster.until(lambda: not c.is_cut_off and c.running(), within_s=40)
        assert router.executors()["c"].status == "active"


async def test_the_leaders_cordon_is_no_operator_action(tmp_path):
    async with cluster_with_c_cut_off() as (cluster, _, _), cluster.operator() as operator:
        assert (await operator.save_backup(tmp_path / "backup")).cordons == 0
        await operator.uncordon_executor(cluster.namespace, "c")
        await asyncio.sleep(1)
        assert (await operator.executor(cluster.namespace, "c")).cordon.by == "coordinator"


async def test_an_operators_cordon_replaces_the_leaders_and_outlasts_the_fault():
    async with cluster_with_c_cut_off() as (cluster, c, blocked), cluster.operator() as operator:
        await operator.cordon_executor(cluster.namespace, "c", reason="repairs")
        blocked.clear()
        await cluster.until(lambda: not c.is_cut_off, within_s=25)
        await asyncio.sleep(5)
        assert (await operator.executor(cluster.namespace, "c")).cordon.reason == "repairs"


async def scrape(cluster):
    url = f"{cluster.url}/metrics"
    response = await cluster.transport().request("GET", url, headers={}, body=None, timeout_s=5)
    return Metrics(response.body.decode())


async def test_metrics_name_the_fault_and_keep_the_totals_through_an_election_and_a_rejoin():
    async with cluster_with_c_cut_off() as (cluster, _, blocked):
        namespace = {"namespace": cluster.namespace}
        fault = {"host": "web-c", "addresses": "10.0.0.3:7100", "from_hosts": "web-a, web-b"}
        metrics = await scrape(cluster)
        assert metrics.value("workers_unreachable", **namespace, **fault) == 2
        assert metrics.value("workers_cut_off", **namespace) == 1
        blocked.clear()
        await cluster.elect()
        await cluster.expire("a")
        cluster.heal("a")
        await asyncio.sleep(30)
        metrics, a = await scrape(cluster), namespace | {"executor": "a"}
        assert metrics.samples("workers_unreachable") == []
        assert metrics.value("worker_requests_total", **a, handled="local") == 7
        for cause, count in [("timeout", 1), ("other", 5), ("store", 0), ("x", None)]:
            assert metrics.value("worker_errors_total", **a, cause=cause) == count
        assert metrics.value("executor_cpu_cores", **a) is not None
        series = [sample for sample in metrics.samples() if sample.labels.get("executor") == "a"]
        assert len(series) == 20  # without load and lag, because its shards are not measured
