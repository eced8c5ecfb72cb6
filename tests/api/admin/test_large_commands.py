"""Commands that affect many shards, with and without log format 2.

With format 2, the leader splits such a command into batches or compresses it. It may do so only if
every member can read that format, and the request must succeed either way. Of the cluster's three
nodes, n3 reads only format 1 until `upgrade_n3`. Each test lowers the size from which a command
counts as large to 100 shards.

The `cluster` fixture runs real nodes with the open namespace `jobs`. n1 is the leader, and
`cluster.state` is its replicated state. `state.format` stays 1 until an entry in format 2 is
written, so a value of 2 is the evidence that a command was batched or compressed.
"""

import pytest

from coordinator.core.ownership.decisions import membership
from coordinator.store import store
from tests.api.admin.upgrading_cluster import UpgradingCluster
from tests.api.client import api_client
from tests.claim_window import close_claim_window
from tests.waiting import until

pytestmark = pytest.mark.long


@pytest.mark.parametrize("expected_format", [1, 2])
async def test_a_large_namespace_can_be_created(
    cluster: UpgradingCluster, monkeypatch, expected_format
):
    monkeypatch.setattr(store, "UNPREPARED_MAX", 100)
    await cluster.start_with_old_n3_stopped()
    if expected_format == 2:
        await cluster.upgrade_n3()

    async def create_and_get_status(name, count):
        body = {"kind": "fixed", "shard_count": count}
        return (await cluster.request("n2", "PUT", f"/v1/namespaces/{name}", body)).status

    # Neither a small namespace nor a rejected large request raises the format.
    assert await create_and_get_status("small", count=100) == 201
    assert await create_and_get_status("small", count=6_000) == 409  # it exists with another size
    assert cluster.state.format == 1
    assert await create_and_get_status("large", count=6_000) == 201
    assert await create_and_get_status("large", count=6_000) == 200  # it exists with this size
    assert len(cluster.state.namespaces["large"].shards) == 6_000

    # `prepared` holds the shards built in batches ahead of a creation. None may be left over.
    assert (cluster.state.format, cluster.state.prepared.count) == (expected_format, 0)


@pytest.mark.parametrize("expected_format", [2])
@pytest.mark.usefixtures("_oldest_format")
async def test_a_large_executor_can_announce_a_restart(
    cluster: UpgradingCluster, monkeypatch, expected_format
):
    monkeypatch.setattr(membership, "UNBATCHED_MAX", 100)
    await cluster.start_with_old_n3_stopped()
    if expected_format == 2:
        await cluster.upgrade_n3()
    async with api_client(cluster.nodes["n1"]) as api:
        ns_path, policy = "/v1/namespaces/large", {"initial_hold_s": 0, "lease_ttl_s": 60}
        await api.request("PUT", ns_path, {"kind": "fixed", "shard_count": 3_000, "policy": policy})
        namespace = cluster.state.namespaces["large"]
        await close_claim_window(cluster.nodes.values(), "large")
        await api.join(ns_path, "e1", incarnation="e1-a")
        # Once e1 owns every shard, it leaves for a restart and rejoins as the incarnation e1-b.
        await until(lambda: not namespace.placeable)  # no shard is waiting for an owner
        await api.heartbeat(ns_path, "e1", sequence=2, status="leaving", back_within_s=60)
        response = await api.request("DELETE", f"{ns_path}/executors/e1?incarnation=e1-a")
        assert response.status == 204
        await until(lambda: namespace.reserved_count == 3_000)
        joined = await api.heartbeat(ns_path, "e1", incarnation="e1-b")
        await until(lambda: len(namespace.assignments("e1", "e1-b")) == 3_000)
        path = f"{ns_path}/executors/e1/assignments?incarnation=e1-b"
        full = (await api.get(path)).body
        assert [row["key"] for row in full["assignments"]] == sorted(namespace.shards)
        if expected_format == 2:
            # The changes since the join are all 3,000 assignments, with none removed.
            delta = await api.get(f"{path}&after={joined.body['cursor']}", Prefer="delta")
            assert delta.body == full | {"removed": []}
    assert cluster.state.format == expected_format


@pytest.mark.parametrize("expected_format", [2])
async def test_only_entries_of_a_large_namespace_are_compressed(
    cluster: UpgradingCluster, monkeypatch, expected_format
):
    monkeypatch.setattr(store, "LARGE_SHARDS", 100)
    await cluster.start_with_old_n3_stopped()
    if expected_format == 2:
        await cluster.upgrade_n3()
    keys = [f"tenant-{number}" for number in range(2_000)]
    # The namespace is empty before the first batch, so only the second one may be compressed.
    await cluster.request("n1", "POST", "/v1/namespaces/jobs/shards", {"keys": keys[:1_000]})
    assert cluster.state.format == 1
    await cluster.request("n1", "POST", "/v1/namespaces/jobs/shards", {"keys": keys[1_000:]})
    assert cluster.state.format == expected_format
    await until(lambda: set(cluster.nodes["n2"].store.state.namespaces["jobs"].shards) == set(keys))
