"""A rolling upgrade of real in-process nodes to a version with one more command.

Each log entry has a format number, and a node's `Formats` says which it can read. The leader uses a
new format only once every node can read it. The tests invent two versions: `OLD_VERSION` reads
format 1 and lacks `ResumeBalancer`, and `NEW_VERSION` adds that command in format 2. The
route `balance/resume` issues it.
"""

import asyncio
import logging

import pytest

from coordinator.consensus import UnknownEntry
from coordinator.core.commands import ResumeBalancer
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import Formats, encode_snapshot
from coordinator.store.store import StateMachine
from tests.mixed_versions import ALL_COMMANDS, OLD_VERSION, MixedVersionCluster
from tests.waiting import until

NODES = ("n1", "n2", "n3")
NAMESPACE = "/v1/namespaces/upgraded"
OLD_FORMAT, NEW_FORMAT = 1, 2
# `Formats` takes the format that introduced each command.
NEW_VERSION = Formats(dict.fromkeys(ALL_COMMANDS, OLD_FORMAT) | {ResumeBalancer: NEW_FORMAT})
NEW_FORMAT_ENTRY = NEW_VERSION.encode(ResumeBalancer(namespace="ns"), NEW_FORMAT)


@pytest.fixture
async def cluster():
    created = MixedVersionCluster()
    try:
        for name in created.settings:
            await created.start_node(name, OLD_VERSION)
        for name in created.settings:
            await created.wait_until_ready(name)
        yield created
    finally:
        await created.stop_all()


@pytest.mark.parametrize(("n3", "expected"), [(NEW_VERSION, NEW_FORMAT), (OLD_VERSION, OLD_FORMAT)])
async def test_a_new_cluster_uses_the_newest_format_that_all_its_founders_read(n3, expected):
    cluster = MixedVersionCluster()
    try:
        for name, version in zip(NODES, (NEW_VERSION, NEW_VERSION, n3), strict=True):
            await cluster.start_node(name, version)
        for name in NODES:
            await cluster.wait_until_ready(name)
        assert (await cluster.request("n3", "PUT", NAMESPACE, {"kind": "open"})).status == 201
        await until(cluster.replicas_are_equal)
        await until(lambda: cluster.nodes["n3"].store.state.format == expected)
    finally:
        await cluster.stop_all()


@pytest.mark.heavy
async def test_a_new_command_waits_for_all_nodes_and_then_excludes_old_versions(
    cluster: MixedVersionCluster, caplog
):
    assert (await cluster.request("n1", "PUT", NAMESPACE, {"kind": "open"})).status == 201
    assert (await cluster.request("n1", "POST", f"{NAMESPACE}/balance/pause", {})).status == 200
    await upgrade_one_node_at_a_time(cluster)
    await check_a_stopped_node_holds_back_the_new_command(cluster)

    # With all three nodes upgraded and running, the command succeeds and raises the format.
    leader = await until(cluster.leader)
    assert (await cluster.request(leader, "POST", f"{NAMESPACE}/balance/resume", {})).status == 200
    current = (await cluster.request(leader, "GET", "/v1/cluster")).body
    assert current["format"] == NEW_FORMAT
    # Each node reports the oldest and the newest format that it reads.
    assert [node["formats"] for node in current["nodes"]] == [[OLD_FORMAT, NEW_FORMAT]] * 3

    # All nodes hold the same bytes, including those that caught up from a snapshot.
    await until(cluster.replicas_are_equal)

    await check_an_old_version_is_refused(cluster, caplog)


async def upgrade_one_node_at_a_time(cluster: MixedVersionCluster):
    """Old commands keep working throughout, and the new one is refused."""
    for upgraded_count, name in enumerate(NODES):
        if upgraded_count > 0:
            # Even an upgraded leader refuses the new command while an old node remains.
            upgraded_nodes = NODES[:upgraded_count]
            leader = await cluster.transfer_leadership_to(*upgraded_nodes)  # to any one of them
            response = await cluster.request(leader, "POST", f"{NAMESPACE}/balance/resume", {})
            assert (response.status, response.reason) == (409, "conflict")
            assert "Upgrade every node first" in response.body["detail"]
            dry_run = await cluster.request(
                leader, "POST", f"{NAMESPACE}/balance/resume?dry_run=true", {}
            )
            assert dry_run.status == 409
        await cluster.restart_node(name, NEW_VERSION)
        declared = {"keys": [f"while {name} was upgraded"]}
        assert (await cluster.request(name, "POST", f"{NAMESPACE}/shards", declared)).status == 201
        # No entry has used the new format yet, so the cluster still runs on the old one.
        assert cluster.nodes[name].consensus.status().format_in_force == OLD_FORMAT


async def check_a_stopped_node_holds_back_the_new_command(cluster: MixedVersionCluster):
    """A node that is down could return with any version."""
    leader = await until(cluster.leader)
    follower = next(name for name in NODES if name != leader)
    await cluster.stop_node(follower)
    assert (await cluster.request(leader, "POST", f"{NAMESPACE}/balance/resume", {})).status == 409
    await cluster.start_node(follower, NEW_VERSION)
    await cluster.wait_until_ready(follower)


async def check_an_old_version_is_refused(cluster: MixedVersionCluster, caplog):
    leader = await until(cluster.leader)
    follower = next(name for name in NODES if name != leader)
    caplog.set_level(logging.WARNING)
    await cluster.stop_node(follower)
    await cluster.start_node(follower, OLD_VERSION)
    expected = (
        f"{follower} reads formats 1 to 1, and this cluster uses 2:"
        f" {follower} needs a newer version"
    )
    await until(lambda: expected in caplog.text)
    await asyncio.sleep(0.5)  # gives the old node time to join, which it must not
    assert not cluster.nodes[follower].consensus.status().has_quorum
    assert (await cluster.request(follower, "GET", "/readyz")).status == 503
    await cluster.restart_node(follower, NEW_VERSION)
    await until(cluster.replicas_are_equal)


def test_an_old_version_does_not_apply_newer_entries():
    machine = StateMachine(OLD_VERSION)
    # An image is a copy of the whole replicated state.
    before = machine.state.image()
    with pytest.raises(UnknownEntry, match=r"format 2, this version reads 1 to 1.*newer version"):
        machine.apply(1, NEW_FORMAT_ENTRY)
    assert machine.state.image() == before


def test_an_old_version_does_not_install_a_newer_snapshot():
    state = ClusterState()
    state.format = NEW_FORMAT
    with pytest.raises(UnknownEntry, match="snapshot format 2, this version reads 1 to 1"):
        # `prepare` is a generator that decodes a snapshot in slices. Its first slice must fail.
        next(StateMachine(OLD_VERSION).prepare(encode_snapshot(state.image())))
