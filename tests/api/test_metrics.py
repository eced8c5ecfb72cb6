"""The values of the Prometheus metrics, scraped from real nodes.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `value_of` returns None if a series is absent. `api.look_up_owner` looks up a shard and
waits until it is assigned.

`api.join` and `api.heartbeat` simulate executors, and `api.acknowledge_releases` acknowledges their
pending stops. `namespace_name(ns_path)` is the namespace's name.
"""

import asyncio
import math
import subprocess
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families as parse_metrics

from coordinator.api.app import APP_CONTEXT
from coordinator.core.state.namespace import NamespaceState
from coordinator.metrics.definitions import PREFIX
from coordinator.metrics.namespaces import listed_executors
from coordinator.node import Node
from coordinator.runtime.clock import SystemClock
from tests.api.client import ApiClient, api_client, namespace_name, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes
from tests.metrics.promtool import PROMTOOL, needs_promtool
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")

Samples = dict[tuple[str, frozenset[tuple[str, str]]], float]


async def scrape(api: ApiClient) -> Samples:
    text = (await api.get("/metrics")).text
    return {
        (sample.name.removeprefix(PREFIX), frozenset(sample.labels.items())): sample.value
        for family in parse_metrics(text)
        for sample in family.samples
    }


def value_of(samples: Samples, name: str, **labels: str) -> float | None:
    return samples.get((name, frozenset(labels.items())))


class AdvancedClock(SystemClock):
    """Runs ahead by just over half of a 60 s lease, so that every executor counts as silent."""

    def monotonic(self) -> float:
        return super().monotonic() + 31.0


async def test_executor_load_is_absent_when_unknown(
    api: ApiClient, node: Node, monkeypatch: pytest.MonkeyPatch
):
    ns_path = await api.create_namespace(lease_ttl_s=60)
    name = namespace_name(ns_path)
    await api.join(ns_path, "e1", "e2", "e3")
    await api.post(f"{ns_path}/executors/e3/cordon", {"reason": "it stays empty"})
    owned = {key: await api.look_up_owner(ns_path, key) for key in "0123"}
    held = {
        key: {"epoch": owner["epoch"], "load": 2.0}
        for key, owner in owned.items()
        if owner["executor"] == "e1"
    }
    process = {"event_loop_lag_s": 0.125}
    await asyncio.sleep(0.05)  # a mean needs a nonzero interval
    assert (
        await api.heartbeat(ns_path, "e1", sequence=2, shards=held, process=process)
    ).status == 200
    samples = await scrape(api)

    # e1 has reported a load of 2 for each of its shards.
    labels = {"namespace": name, "executor": "e1"}
    assert value_of(samples, "executor_load", **labels) == pytest.approx(2.0 * len(held))
    assert value_of(samples, "executor_shards", **labels) == len(held)
    assert value_of(samples, "executor_loop_lag_seconds", **labels) == 0.125
    age_s = value_of(samples, "executor_heartbeat_age_seconds", **labels)
    assert age_s is not None
    assert 0.0 <= age_s < 30.0
    assert 0 < len(held) < 4
    # e2 has reported no loads, so its load is unknown. e3 has no shards, so its load is 0.
    other = {"namespace": name, "executor": "e2"}
    assert value_of(samples, "executor_load", **other) is None
    assert value_of(samples, "executor_shards", **other) == 4 - len(held)
    assert value_of(samples, "executor_loop_lag_seconds", **other) is None
    assert value_of(samples, "executor_load", namespace=name, executor="e3") == 0.0
    assert value_of(samples, "shards_unmeasured", namespace=name) == 4 - len(held)
    assert value_of(samples, "lease_seconds", namespace=name) == 60.0

    # The smallest remaining fraction of any lease. The bound allows for a slow test machine.
    left = value_of(samples, "lease_left_min_ratio", namespace=name)
    assert left is not None
    assert 0.4 < left <= 1.0
    # The last load of a silent executor is stale, so it is not exported.
    monkeypatch.setattr(node.app[APP_CONTEXT].metrics, "_clock", AdvancedClock())
    samples = await scrape(api)
    assert value_of(samples, "executor_load", **labels) is None
    assert value_of(samples, "executors_silent", namespace=name) == 3
    assert value_of(samples, "heartbeat_age_max_seconds", namespace=name) >= 30.0


async def test_fleet_metrics_match_the_balance_route(api: ApiClient):
    """Drained executors are excluded, so that a drain does not look like imbalance."""
    ns_path = await api.create_namespace(balancer={"mode": "off"})
    name = namespace_name(ns_path)
    await api.join(ns_path, "e1", "e2", "e3")
    held: dict[str, dict[str, Any]] = {}
    for key in "abcd":
        owner = await api.look_up_owner(ns_path, key)
        reported = held.setdefault(owner["executor"], {})
        reported[key] = {"epoch": owner["epoch"], "load": 0.1 * (1 + len(reported))}
    # Drain the executor that got no shard, or e3 if each got some.
    without_shards = {"e1", "e2", "e3"} - held.keys()
    (drained,) = without_shards or {"e3"}
    for executor, shards in held.items():
        if executor != drained:
            await asyncio.sleep(0.02)
            assert (await api.heartbeat(ns_path, executor, sequence=2, shards=shards)).status == 200
    await api.post(f"{ns_path}/executors/{drained}/drain", {"reason": "kernel", "force": True})

    async def is_drained() -> bool:
        await api.acknowledge_releases(ns_path, drained)
        return (await api.get(f"{ns_path}/executors/{drained}")).body["status"] == "drained"

    await until(is_drained)
    balance, samples = (await api.get(f"{ns_path}/balance")).body, await scrape(api)
    for metric, field in (
        ("fleet_load_max", "hottest"),
        ("fleet_load_mean", "mean"),
        ("fleet_load_min", "coldest"),
        ("fleet_load_spread_ratio", "spread"),
    ):
        assert value_of(samples, metric, namespace=name) == pytest.approx(balance[field]), metric
    # If the drained executor were included, the lowest utilisation would be 0.
    assert balance["coldest"] > 0.0


async def test_executors_needed_requires_a_high_mark(api: ApiClient):
    """`high_mark` is the highest utilisation that the fleet should be sized for."""
    marked = await api.create_namespace("fixed", shard_count=2, balancer={"high_mark": 0.5})
    plain = await api.create_namespace("fixed", shard_count=2)
    for ns_path in (marked, plain):
        await api.join(ns_path, "e1")
        epochs = {key: (await api.look_up_owner(ns_path, key))["epoch"] for key in "01"}
        await asyncio.sleep(0.02)
        shards = {key: {"epoch": epoch, "load": 0.6} for key, epoch in epochs.items()}
        assert (await api.heartbeat(ns_path, "e1", sequence=2, shards=shards)).status == 200
    samples = await scrape(api)
    # A load of 1.2 on executors of capacity 1 that are to be half full.
    assert value_of(samples, "executors_needed", namespace=namespace_name(marked)) == 3
    assert value_of(samples, "executors_needed", namespace=namespace_name(plain)) is None


async def test_requests_are_timed_by_route_except_long_polls(api: ApiClient):
    ns_path = await api.create_namespace()
    route = "/v1/namespaces/{namespace}/routing"

    async def count_timed_requests() -> float:
        samples = await scrape(api)
        return value_of(samples, "http_request_seconds_count", route=route) or 0.0

    before = await count_timed_requests()
    cursor = (await api.get(f"{ns_path}/routing")).body["cursor"]
    assert await count_timed_requests() == before + 1
    assert (await api.get(f"{ns_path}/routing?after={cursor}&wait=0.1s")).status == 304
    assert await count_timed_requests() == before + 1
    samples = await scrape(api)
    buckets = {
        labels: count
        for (name, labels), count in samples.items()
        if name == "http_request_seconds_bucket" and ("route", route) in labels
    }
    assert buckets[frozenset({("route", route), ("le", "+Inf")})] == before + 1


async def test_commits_and_steps_are_timed_and_node_gauges_are_consistent(api: ApiClient):
    before = await scrape(api)
    await api.create_namespace()
    after = await scrape(api)
    commits = value_of(after, "raft_commit_seconds_count") - value_of(
        before, "raft_commit_seconds_count"
    )
    assert commits >= 1
    assert value_of(after, "raft_commit_seconds_sum") > value_of(before, "raft_commit_seconds_sum")
    assert value_of(after, "leader_step_seconds_count") > value_of(
        before, "leader_step_seconds_count"
    )
    assert value_of(after, "raft_leader_changes_total") == 1
    assert value_of(after, "raft_members") == 1
    assert value_of(after, "raft_applied_index") <= value_of(after, "raft_commit_index")
    assert 1 <= value_of(after, "http_connections") <= value_of(after, "http_connections_max")
    # The default limit on open long polls.
    assert value_of(after, "watch_waiters_max") == 10_000


async def test_unassigned_shards_are_counted_and_timed(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=3)
    name = namespace_name(ns_path)

    async def scrape_if_unassigned_for_a_while() -> Samples | None:
        samples = await scrape(api)
        since = value_of(samples, "shards_unassigned_for_seconds", namespace=name)
        return samples if since is not None and since > 0.1 else None

    samples = await until(scrape_if_unassigned_for_a_while)
    assert value_of(samples, "shards_unassigned", namespace=name) == 3
    await api.join(ns_path, "e1")
    for key in "012":
        await api.look_up_owner(ns_path, key)

    async def scrape_if_all_assigned() -> Samples | None:
        samples = await scrape(api)
        return (
            samples
            if value_of(samples, "shards_unassigned_for_seconds", namespace=name) == 0.0
            else None
        )

    samples = await until(scrape_if_all_assigned)
    # Three shards, each without an owner for over 0.1 s.
    assert value_of(samples, "shards_unowned_seconds_total", namespace=name) >= 0.3


async def test_pins_drains_and_pauses_are_counted(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=2)
    name = namespace_name(ns_path)
    await api.join(ns_path, "e1")
    await api.look_up_owner(ns_path, "0")
    await api.post(f"{ns_path}/shards/0/pin", {"executor": "e1", "reason": "r"})
    await api.post(f"{ns_path}/hosts/h9/drain", {"reason": "r"})
    await api.post(f"{ns_path}/balance/pause", {"reason": "r"})
    samples = await scrape(api)
    for metric in ("shards_pinned", "drains", "balance_paused"):
        assert value_of(samples, metric, namespace=name) == 1, metric


async def test_namespaces_over_the_limit_are_omitted_and_counted(
    api: ApiClient, node: Node, monkeypatch: pytest.MonkeyPatch
):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1", "e2", "e3")
    total = len(node.store.state.namespaces)
    monkeypatch.setattr("coordinator.metrics.namespaces.NAMESPACES_MAX", 1)
    monkeypatch.setattr("coordinator.metrics.collector.EXECUTORS_MAX", 2)
    samples = await scrape(api)
    assert value_of(samples, "namespaces") == total > 1
    assert value_of(samples, "namespaces_unlisted") == total - 1
    names = {value for _, labels in samples for label, value in labels if label == "namespace"}
    assert len(names) == 1
    executors = {labels for metric, labels in samples if metric == "executor_shards"}
    assert len(executors) <= 2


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
    # One namespace and at most five executors add series. The keys and paths add none.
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


async def test_batched_and_threaded_scrape_has_the_same_series(
    api: ApiClient, monkeypatch: pytest.MonkeyPatch
):
    ns_path = await api.create_namespace("fixed", shard_count=8, lease_ttl_s=60)
    name = namespace_name(ns_path)
    await api.join(ns_path, "e1", "e2", "e3", "e4", "e5")
    samples = await scrape(api)
    monkeypatch.setattr("coordinator.metrics.collector.EXECUTORS_PER_BATCH", 2)
    monkeypatch.setattr("coordinator.metrics.collector.INLINE_SAMPLES_MAX", 1)
    sliced = await scrape(api)
    # Ignore other tests' namespaces, whose executors may expire meanwhile.
    expected_series = {
        (metric, labels)
        for metric, labels in samples
        if dict(labels).get("namespace", name) == name and metric != "http_requests_total"
    }
    assert sliced.keys() >= expected_series
    assert value_of(sliced, "executor_shards", namespace=name, executor="e5") is not None


async def test_executor_removed_during_a_scrape_has_no_series(
    api: ApiClient, node: Node, monkeypatch: pytest.MonkeyPatch
):
    ns_path = await api.create_namespace()
    name = namespace_name(ns_path)
    await api.join(ns_path, "e1", "e2")
    monkeypatch.setattr("coordinator.metrics.collector.EXECUTORS_PER_BATCH", 1)

    # Remove e1 from the state in the middle of the scrape, and restore it afterwards.
    names = iter(["e1", "e2"])

    def list_and_remove_one(namespace: NamespaceState, limit: int) -> list[str]:
        listed = listed_executors(namespace, limit)
        if namespace.info.name == name:
            namespace.executors.pop(next(names))
        return listed

    monkeypatch.setattr("coordinator.metrics.collector.listed_executors", list_and_remove_one)
    records = node.store.state.namespaces[name].executors
    saved = dict(records)
    samples = await scrape(api)
    records.update(saved)
    # e1 was removed after the scrape had listed it, and before its values were read.
    assert value_of(samples, "executor_shards", namespace=name, executor="e1") is None
    assert value_of(samples, "executor_shards", namespace=name, executor="e2") is not None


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

        async def is_replicated() -> bool:
            return all("shared" in node.store.state.namespaces for node in nodes)

        await until(is_replicated)
        (leader,) = [node for node in nodes if node.leader.is_leading]
        for node in nodes:
            async with api_client(node) as client:
                samples = await scrape(client)
            is_leader = node is leader
            assert value_of(samples, "raft_is_leader") == is_leader
            assert value_of(samples, "raft_members") == 3
            assert value_of(samples, "raft_peers_connected") == 2
            # Every node exports replicated state, such as the open claim window. Only the leader
            # knows which executors are silent.
            assert value_of(samples, "claims_open", namespace="shared") == 1
            silent = value_of(samples, "executors_silent", namespace="shared")
            assert silent == (0 if is_leader else None)
            contact_s = value_of(samples, "raft_leader_contact_seconds")
            assert contact_s is not None
            assert 0.0 <= contact_s < 20.0
            assert not math.isnan(contact_s)
