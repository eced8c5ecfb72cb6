"""Forced recovery after two of three nodes and their disks are lost, with executors running.

`--force-new-cluster ID` makes the surviving node continue from its journal under a new cluster ID,
and the two empty nodes then join it. A tenure is one executor's run of one shard, from start to
stop, as that executor recorded it.

`nodes.create_namespace_with_retries(name)` creates a namespace of that name, and
`replicas_are_equal` tells whether all replicas are equal.
"""

import asyncio
import shutil

import pytest

from tests.system.cluster import replicas_are_equal
from tests.system.running import running
from tests.waiting import until

LEASE_S = 20.0
"""Outlasts the failure and the recovery, so no executor has to stop."""


async def start_and_fail(nodes, processes, folder, name, *options):
    """Start a node that is expected to exit with an error, and return its log."""
    log = folder / f"{name}.log"
    log.unlink(missing_ok=True)
    await nodes.start(name, *options)
    async with asyncio.timeout(20):
        assert await processes.running[name].wait() == 1
    await processes.kill(name)
    return log.read_text()


def running_shards(fleet):
    """Map running shards to their executor and start time, from the executors' own records."""
    return {
        tenure.key: (tenure.executor, tenure.began_at)
        for tenure in fleet.tenures()
        if tenure.ended_at is None
    }


@pytest.mark.slow
async def test_survivor_keeps_all_shards_and_two_new_members_join_it(tmp_path):
    async with running(tmp_path, executors=3, shards=30, routers=False, has_journal=True) as fleet:
        nodes, processes = fleet.nodes, fleet.processes
        await fleet.operator.change_policy(fleet.namespace, {"lease_ttl_s": LEASE_S})
        await nodes.create_namespace_with_retries("kept")
        await asyncio.sleep(1.0)  # let each executor renew with the longer lease
        old_cluster_id = (await nodes.cluster_view("n1")).cluster_id
        before = running_shards(fleet)
        assert len(before) == 30
        await until(lambda: replicas_are_equal(nodes), within_s=10.0)
        for name in nodes.names:
            await nodes.kill(name)
        shutil.copytree(nodes.journal_dir("n2"), tmp_path / "old-n2")
        shutil.rmtree(nodes.journal_dir("n2"))
        shutil.rmtree(nodes.journal_dir("n3"))

        # Operator mistakes are rejected and change nothing.
        error = await start_and_fail(
            nodes, processes, tmp_path, "n1", "--force-new-cluster", "mistyped"
        )
        assert f"belongs to cluster {old_cluster_id}, not mistyped" in error
        nodes.has_journal = False
        error = await start_and_fail(
            nodes, processes, tmp_path, "n3", "--force-new-cluster", old_cluster_id
        )
        assert "needs a journal, but storage.dir is not set" in error
        nodes.has_journal = True

        # The correct recovery: all three nodes share a new cluster ID, and the data is kept.
        await nodes.start("n1", "--force-new-cluster", old_cluster_id)
        await nodes.start("n2")
        await nodes.start("n3")
        await nodes.wait_until_ready(nodes.names)
        views = [await nodes.cluster_view(name) for name in nodes.names]
        assert len({view.cluster_id for view in views}) == 1
        assert views[0].cluster_id != old_cluster_id
        _, body = await nodes.request("GET", f"{nodes.api_urls['n3']}/v1/namespaces", timeout_s=2)
        assert b'"kept"' in body
        await until(lambda: replicas_are_equal(nodes), within_s=10.0)

        # The new cluster assigns nothing until the old one's leases could have expired.
        await until(lambda: can_be_looked_up(fleet), 2 * LEASE_S)
        assert running_shards(fleet) == before  # no shard was stopped

        # A node with the old cluster's journal is rejected.
        await nodes.kill("n2")
        shutil.rmtree(nodes.journal_dir("n2"))
        shutil.copytree(tmp_path / "old-n2", nodes.journal_dir("n2"))
        error = await start_and_fail(nodes, processes, tmp_path, "n2")
        assert (
            f"belongs to cluster {old_cluster_id}, but a majority of the members is in another"
            in error
        )
        shutil.rmtree(nodes.journal_dir("n2"))
        await nodes.start("n2")
        await nodes.wait_until_ready(nodes.names)

        # The option is idempotent, so it may stay on the command line.
        cluster_id = (await nodes.cluster_view("n3")).cluster_id
        await nodes.kill("n1")
        await nodes.start("n1", "--force-new-cluster", old_cluster_id)
        await nodes.wait_until_ready(nodes.names)
        assert (await nodes.cluster_view("n1")).cluster_id == cluster_id


async def can_be_looked_up(fleet):
    """Return whether n2 answers a lookup of the first shard, which shows that recovery is over."""
    status, _ = await fleet.nodes.request(
        "GET",
        f"{fleet.nodes.api_urls['n2']}/v1/namespaces/{fleet.namespace}/shards/{fleet.keys[0]}/owner",
        timeout_s=2,
    )
    return status == 200
