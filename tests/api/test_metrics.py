"""The values of the Prometheus metrics, scraped from real nodes.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `api.join` and `api.heartbeat` simulate executors. A scrape's `value` takes a metric's
name without the common prefix, and returns None if the series is absent.

`build_shard_report` returns the `shards` of a heartbeat with the given loads. It looks up each key,
which creates and assigns the shard if it is new.
"""

import asyncio
import subprocess

import pytest

from coordinator.api.app import APP_CONTEXT
from coordinator.core.state.namespace import NamespaceState
from coordinator.metrics.namespaces import listed_executors
from coordinator.node import Node
from coordinator.runtime.clock import SystemClock
from tests.api.client import ApiClient, api_client, namespace_name, wait_until_ready
from tests.api.namespaces import build_shard_report
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.scraping import Metrics, scrape_metrics
from tests.metrics.promtool import PROMTOOL, needs_promtool
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


class ClockAheadByHalfALease(SystemClock):
    """Runs ahead by just over half of a 60 s lease, so that every executor counts as silent."""

    def monotonic(self) -> float:
        return super().monotonic() + 31.0


async def test_executor_load_and_lag_are_exported_only_while_they_are_known(
    api: ApiClient, node: Node, monkeypatch: pytest.MonkeyPatch
):
    ns_path = await api.create_namespace(lease_ttl_s=60)
    name = namespace_name(ns_path)
    # e1 owns two shards, e2 owns one, and e3 none. Only e1 reports its loads.
    await api.join(ns_path, "e1")
    report = await build_shard_report(api, ns_path, {"a": 2.0, "b": 2.0})
    await api.join(ns_path, "e2")
    assert (await api.look_up_owner(ns_path, "c"))["executor"] == "e2"
    await api.join(ns_path, "e3")
    lag = {"event_loop_lag_s": 0.125}
    response = await api.heartbeat(ns_path, "e1", sequence=2, shards=report, process=lag)
    assert response.status == 200
    metrics = await scrape_metrics(api)

    e1 = {"namespace": name, "executor": "e1"}
    assert metrics.value("executor_load", **e1) == pytest.approx(4.0)
    assert metrics.value("executor_shards", **e1) == 2
    assert metrics.value("executor_loop_lag_seconds", **e1) == 0.125
    assert 0.0 <= metrics.value("executor_heartbeat_age_seconds", **e1) < 30.0
    e2 = {"namespace": name, "executor": "e2"}
    assert metrics.value("executor_load", **e2) is None
    assert metrics.value("executor_shards", **e2) == 1
    assert metrics.value("executor_loop_lag_seconds", **e2) is None
    assert metrics.value("shards_unmeasured", namespace=name) == 1
    # The load of an executor without shards is known to be 0.
    assert metrics.value("executor_load", namespace=name, executor="e3") == 0.0

    # The last load of a silent executor is stale, so it is not exported.
    monkeypatch.setattr(node.app[APP_CONTEXT].metrics, "_clock", ClockAheadByHalfALease())
    metrics = await scrape_metrics(api)
    assert metrics.value("executor_load", **e1) is None
    assert metrics.value("executors_silent", namespace=name) == 3
    assert metrics.value("heartbeat_age_max_seconds", namespace=name) >= 30.0


async def test_lease_length_and_smallest_remaining_fraction_are_exported(api: ApiClient):
    ns_path = await api.create_namespace(lease_ttl_s=60)
    name = namespace_name(ns_path)
    await api.join(ns_path, "e1", "e2")
    metrics = await scrape_metrics(api)
    assert metrics.value("lease_seconds", namespace=name) == 60.0
    # The leases have just begun. The lower bound allows for a slow test machine.
    assert 0.4 < metrics.value("lease_left_min_ratio", namespace=name) <= 1.0


async def test_fleet_metrics_match_the_balance_route(api: ApiClient):
    """Drained executors are excluded, so that a drain does not look like imbalance."""
    ns_path = await api.create_namespace(balancer={"mode": "off"})
    name = namespace_name(ns_path)
    for executor, loads in (("e1", {"a": 0.1, "b": 0.2}), ("e2", {"c": 0.1})):
        await api.join(ns_path, executor)  # each new shard goes to the executor that just joined
        report = await build_shard_report(api, ns_path, loads)
        assert (await api.heartbeat(ns_path, executor, sequence=2, shards=report)).status == 200
    await api.join(ns_path, "e3")
    assert (await api.post(f"{ns_path}/executors/e3/drain")).body["state"] == "drained"
    balance, metrics = (await api.get(f"{ns_path}/balance")).body, await scrape_metrics(api)
    for metric, field in (
        ("fleet_load_max", "hottest"),
        ("fleet_load_mean", "mean"),
        ("fleet_load_min", "coldest"),
        ("fleet_load_spread_ratio", "spread"),
    ):
        assert metrics.value(metric, namespace=name) == pytest.approx(balance[field]), metric
    # If the drained executor were included, the lowest utilisation would be 0.
    assert balance["coldest"] == pytest.approx(0.1)


async def test_executors_needed_requires_a_high_mark(api: ApiClient):
    """`high_mark` is the highest utilisation that the fleet should be sized for."""
    marked = await api.create_namespace("fixed", shard_count=2, balancer={"high_mark": 0.5})
    plain = await api.create_namespace("fixed", shard_count=2)
    for ns_path in (marked, plain):
        await api.join(ns_path, "e1")
        shards = await build_shard_report(api, ns_path, {"0": 0.6, "1": 0.6})
        assert (await api.heartbeat(ns_path, "e1", sequence=2, shards=shards)).status == 200
    metrics = await scrape_metrics(api)
    # A load of 1.2 on executors of capacity 1 that are to be half full.
    assert metrics.value("executors_needed", namespace=namespace_name(marked)) == 3
    assert metrics.value("executors_needed", namespace=namespace_name(plain)) is None


async def test_requests_are_timed_by_route_except_long_polls(api: ApiClient):
    ns_path = await api.create_namespace()
    route = "/v1/namespaces/{namespace}/routing"

    async def count_timed_requests() -> float:
        metrics = await scrape_metrics(api)
        return metrics.value("http_request_seconds_count", route=route) or 0.0

    before = await count_timed_requests()
    cursor = (await api.get(f"{ns_path}/routing")).body["cursor"]
    assert await count_timed_requests() == before + 1
    assert (await api.get(f"{ns_path}/routing?after={cursor}&wait=0.1s")).status == 304
    assert await count_timed_requests() == before + 1
    metrics = await scrape_metrics(api)
    assert metrics.value("http_request_seconds_bucket", route=route, le="+Inf") == before + 1


async def test_raft_commits_and_controller_steps_are_timed(api: ApiClient):
    before = await scrape_metrics(api)
    await api.create_namespace()
    after = await scrape_metrics(api)
    for name in ("raft_commit_seconds_count", "raft_commit_seconds_sum"):
        assert after.value(name) > before.value(name), name

    async def has_stepped() -> bool:
        steps = "leader_step_seconds_count"
        return (await scrape_metrics(api)).value(steps) > before.value(steps)

    await until(has_stepped)  # the controller runs in a task of its own


async def test_a_single_node_exports_its_raft_state_and_connection_limits(api: ApiClient):
    metrics = await scrape_metrics(api)
    assert metrics.value("raft_leader_changes_total") == 1
    assert metrics.value("raft_members") == 1
    assert metrics.value("raft_applied_index") <= metrics.value("raft_commit_index")
    assert 1 <= metrics.value("http_connections") <= metrics.value("http_connections_max")
    # The default limit on open long polls.
    assert metrics.value("watch_waiters_max") == 10_000


async def test_unassigned_shards_are_counted_and_timed(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=3)
    name = namespace_name(ns_path)

    async def get_unassigned_for_s() -> float | None:
        """Return for how long the namespace has had unassigned shards."""
        metrics = await scrape_metrics(api)
        return metrics.value("shards_unassigned_for_seconds", namespace=name)

    async def is_unassigned_for_a_while() -> bool:
        return (await get_unassigned_for_s() or 0.0) > 0.1

    async def is_all_assigned() -> bool:
        return await get_unassigned_for_s() == 0.0

    await until(is_unassigned_for_a_while)
    assert (await scrape_metrics(api)).value("shards_unassigned", namespace=name) == 3
    await api.join(ns_path, "e1")
    await until(is_all_assigned)
    metrics = await scrape_metrics(api)
    # Three shards, each without an owner for over 0.1 s.
    assert metrics.value("shards_unowned_seconds_total", namespace=name) >= 0.3


async def test_pins_drains_and_pauses_are_counted(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=2)
    name = namespace_name(ns_path)
    await api.join(ns_path, "e1")
    await api.look_up_owner(ns_path, "0")
    await api.post(f"{ns_path}/shards/0/pin", {"executor": "e1", "reason": "r"})
    await api.post(f"{ns_path}/hosts/h9/drain", {"reason": "r"})
    await api.post(f"{ns_path}/balance/pause", {"reason": "r"})
    metrics = await scrape_metrics(api)
    for metric in ("shards_pinned", "drains", "balance_paused"):
        assert metrics.value(metric, namespace=name) == 1, metric


async def test_namespaces_over_the_limit_are_omitted_and_counted(
    api: ApiClient, node: Node, monkeypatch: pytest.MonkeyPatch
):
    for _ in range(2):
        await api.join(await api.create_namespace(), "e1", "e2", "e3")
    total = len(node.store.state.namespaces)
    monkeypatch.setattr("coordinator.metrics.namespaces.NAMESPACES_MAX", 1)
    monkeypatch.setattr("coordinator.metrics.collector.EXECUTORS_MAX", 2)
    metrics = await scrape_metrics(api)
    assert metrics.value("namespaces") == total > 1
    assert metrics.value("namespaces_unlisted") == total - 1
    samples = metrics.samples()
    names = {sample.labels["namespace"] for sample in samples if "namespace" in sample.labels}
    assert len(names) == 1
    assert len(metrics.samples("executor_shards")) <= 2


async def test_scrape_size_is_bounded(api: ApiClient, monkeypatch: pytest.MonkeyPatch):
    """Names chosen by clients cannot create unbounded series."""
    monkeypatch.setattr("coordinator.metrics.collector.EXECUTORS_MAX", 5)
    before = len((await api.get("/metrics")).raw.splitlines())
    ns_path = await api.create_namespace()
    for number in range(20):
        long_name = f"e{number}-" + "x" * 50
        assert (await api.heartbeat(ns_path, long_name)).status == 200
        await api.get(f"{ns_path}/shards/{'k' * 200}{number}/owner?create=false")
        await api.get(f"/nowhere/{number}")
    text = (await api.get("/metrics")).text
    # One namespace and at most five executors add fewer than 200 lines. Keys and paths add none.
    assert len(text.splitlines()) - before < 200
    assert "kkkk" not in text
    assert "nowhere" not in text


@needs_promtool
async def test_promtool_accepts_a_scrape(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=2, balancer={"high_mark": 0.5})
    await api.join(ns_path, "e1")
    await api.look_up_owner(ns_path, "0")
    body = (await api.get("/metrics")).raw
    result = await asyncio.to_thread(
        subprocess.run, [PROMTOOL, "check", "metrics"], input=body, capture_output=True, check=False
    )
    assert (result.returncode, result.stdout, result.stderr) == (0, b"", b"")


def series_of(metrics: Metrics, namespace: str) -> set[str]:
    """Return the series, such as `name{label="value"}`, of the node and of this namespace.

    Other namespaces belong to other tests, and their executors may expire at any time.
    """
    series = {
        line.rpartition(" ")[0] for line in metrics.text.splitlines() if not line.startswith("#")
    }
    return {name for name in series if 'namespace="' not in name or f'"{namespace}"' in name}


async def test_a_scrape_in_batches_and_a_thread_loses_no_series(
    api: ApiClient, monkeypatch: pytest.MonkeyPatch
):
    """A large scrape reads executors in batches, and encodes its samples in a thread.

    The test lowers both thresholds, so that five executors make a large scrape.
    """
    ns_path = await api.create_namespace(
        "fixed", shard_count=8, lease_ttl_s=60, balancer={"mode": "off"}
    )
    name = namespace_name(ns_path)
    await api.join(ns_path, "e1", "e2", "e3", "e4", "e5")
    # The series of an executor change when it gets its first shard.
    await api.get_until(
        f"{ns_path}/shards", lambda body: all(shard["executor"] for shard in body["shards"])
    )
    at_once = await scrape_metrics(api)
    monkeypatch.setattr("coordinator.metrics.collector.EXECUTORS_PER_BATCH", 2)
    monkeypatch.setattr("coordinator.metrics.collector.INLINE_SAMPLES_MAX", 1)
    batched = await scrape_metrics(api)
    assert series_of(batched, name) >= series_of(at_once, name)
    assert batched.value("executor_shards", namespace=name, executor="e5") is not None


async def test_executor_removed_during_a_scrape_has_no_series(
    api: ApiClient, node: Node, monkeypatch: pytest.MonkeyPatch
):
    ns_path = await api.create_namespace()
    name = namespace_name(ns_path)
    await api.join(ns_path, "e1", "e2")
    monkeypatch.setattr("coordinator.metrics.collector.EXECUTORS_PER_BATCH", 1)

    # Remove e1 from the state in the middle of the scrape, and restore it afterwards.
    def list_and_remove_e1(namespace: NamespaceState, limit: int) -> list[str]:
        listed = listed_executors(namespace, limit)
        if namespace.info.name == name:
            del namespace.executors["e1"]
        return listed

    monkeypatch.setattr("coordinator.metrics.collector.listed_executors", list_and_remove_e1)
    records = node.store.state.namespaces[name].executors
    saved = dict(records)
    metrics = await scrape_metrics(api)
    records.update(saved)
    # e1 was removed after the scrape had listed it, and before its values were read.
    assert metrics.value("executor_shards", namespace=name, executor="e1") is None
    assert metrics.value("executor_shards", namespace=name, executor="e2") is not None


async def test_followers_omit_leader_only_metrics():
    async with (
        running_nodes(*cluster_settings(count=3)) as nodes,
        api_client(nodes[0]) as first,
        api_client(nodes[1]) as second,
    ):
        await wait_until_ready(first)
        await wait_until_ready(second)
        response = await first.request("PUT", "/v1/namespaces/shared", {"kind": "open"})
        assert response.status == 201
        await until(lambda: all("shared" in node.store.state.namespaces for node in nodes))
        (leader,) = [node for node in nodes if node.leader.is_leading]
        for node in nodes:
            async with api_client(node) as client:
                metrics = await scrape_metrics(client)
            is_leader = node is leader
            assert metrics.value("raft_is_leader") == is_leader
            assert metrics.value("raft_members") == 3
            assert metrics.value("raft_peers_connected") == 2
            # Every node exports replicated state, such as the open claim window. Only the leader
            # knows which executors are silent.
            assert metrics.value("claims_open", namespace="shared") == 1
            silent = metrics.value("executors_silent", namespace="shared")
            assert silent == (0 if is_leader else None)
            assert 0.0 <= metrics.value("raft_leader_contact_seconds") < 20.0
