"""A cluster of the last release is upgraded node by node while that release's kit uses it.

The nodes are subprocesses that compact their logs often, so that the versions also exchange
snapshots. A cluster's *format* is the version of its log entries and snapshots, which must not rise
while an old node remains.

`ReleasedClients` keeps declaring shards in the namespace "jobs", and runs two executors. Their
shards keep writing to a `FencingStore`, a SQLite file that logs each write as accepted or, if its
epoch is outdated, as refused. `release_dir` holds the source of that release.
"""

import asyncio
from functools import partial

import pytest

from shard_coordinator import Executor, Operator, Router
from tests.compat.released_programs import (
    JOBS_NAMESPACE_SETTINGS,
    ReleasedClients,
    released_executor_command,
    released_node_program,
)
from tests.fencing_store import FencingStore
from tests.system.cluster import COMPACTING_SERVER, NodeProcesses
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

NEWEST_FORMAT = 10
"""The highest format that the last release can read."""


@pytest.fixture(params=["journal", "memory"])
async def nodes(request, tmp_path, processes, release_dir):
    """Three running nodes of the release, with their Raft state on disk or only in memory."""
    async with NodeProcesses(
        tmp_path,
        processes,
        has_journal=request.param == "journal",
        extra_settings=JOBS_NAMESPACE_SETTINGS,
        program=released_node_program(release_dir),
    ) as started:
        yield started


async def test_no_shard_stops_and_all_nodes_end_with_equal_state(
    tmp_path, processes, nodes: NodeProcesses, release_dir
):
    released_server = released_node_program(release_dir)
    last = nodes.names[-1]
    clients = ReleasedClients(release_dir, tmp_path, processes)
    with FencingStore(tmp_path / "store.sqlite") as store:
        async with Operator(nodes.urls) as operator:
            await nodes.write_until_snapshot(operator)
            await clients.start(nodes.urls)
            await clients.wait_for_more_shards()
            cluster_id = (await operator.cluster()).cluster_id

            # Upgrade all nodes but the last. After each, both versions take a turn as leader.
            for name in nodes.names[:-1]:
                await nodes.restart_as(name, COMPACTING_SERVER)
                # A released node must read the snapshot and the entries of an upgraded leader.
                await nodes.make_leader(operator, name)
                await nodes.write_until_snapshot(operator)
                await nodes.restart_as(last, released_server)
                await operator.create_namespace(f"created-by-{name}")
                await clients.wait_for_more_shards()
                # An upgraded node must also follow a released leader.
                await nodes.make_leader(operator, last)
                await nodes.write_until_snapshot(operator)
                await clients.wait_for_more_shards()
                assert (await operator.cluster()).format == NEWEST_FORMAT

            # From here on the cluster may raise its format.
            await nodes.restart_as(last, COMPACTING_SERVER)
            await operator.create_namespace("created-after-upgrade")
            await clients.wait_for_more_shards()
            await clients.stop_declaring_shards()
            assert (await operator.cluster()).cluster_id == cluster_id

        await until(nodes.replicas_are_equal)
        await assert_no_shard_stopped_or_moved(nodes, clients, store)


@pytest.mark.parametrize("nodes", ["memory"], indirect=True)
async def test_nodes_without_journals_get_them_during_the_upgrade(
    tmp_path, processes, nodes: NodeProcesses, release_dir
):
    clients = ReleasedClients(release_dir, tmp_path, processes)
    with FencingStore(tmp_path / "store.sqlite") as store:
        await clients.start(nodes.urls)
        nodes.has_journal = True  # as of each node's next start
        for name in nodes.names:
            await clients.wait_for_more_shards()
            await nodes.restart_as(name, COMPACTING_SERVER)
            assert (await until(partial(nodes.cluster_view, name))).storage == "journal"
        await clients.stop_declaring_shards()
        await assert_no_shard_stopped_or_moved(nodes, clients, store)


@pytest.mark.parametrize("nodes", ["journal"], indirect=True)
async def test_a_stop_is_clean_in_each_mix_of_the_releases(
    tmp_path, processes, nodes: NodeProcesses, release_dir
):
    starts = asyncio.Queue()

    def current_executor(name):
        async def run(shard):
            starts.put_nowait(shard.last_stop_was_clean)
            yield

        executor = Executor(nodes.urls, namespace="jobs", name=name)
        executor.shard(run)
        return executor

    async def is_move_clean(to):
        await operator.move_shard("jobs", "k", to, reason="test")
        return await starts.get()

    async def is_owned_by(name):
        view = await operator.shard("jobs", "k")
        return (view.executor, view.health) == (name, "running")

    async with Operator(nodes.urls) as operator, current_executor("x"):
        await operator.declare_shards("jobs", ["k"])
        assert not await starts.get()
        async with current_executor("y"):
            assert await is_move_clean("y")
            for name in nodes.names[:-1]:
                await nodes.restart_as(name, COMPACTING_SERVER)
            await nodes.make_leader(operator, nodes.names[0])
            assert await is_move_clean("x")
            assert (await operator.cluster()).format == NEWEST_FORMAT

            await nodes.restart_as(nodes.names[-1], COMPACTING_SERVER)
            assert await is_move_clean("y")

            command = released_executor_command(
                release_dir, tmp_path, name="old", urls=nodes.urls, namespace="jobs", pause_s=0.5
            )
            await processes.start("old", command)

            async def has_joined():
                return "old" in {view.executor for view in await operator.executors("jobs")}

            await until(has_joined, within_s=60)
            await operator.move_shard("jobs", "k", "old", reason="test")
            await until(partial(is_owned_by, "old"))
            assert await is_move_clean("x")
            await until(nodes.replicas_are_equal)


async def assert_no_shard_stopped_or_moved(
    nodes: NodeProcesses, clients: ReleasedClients, store: FencingStore
):
    # Outlast the 10 s lease: only renewals by upgraded nodes can keep the shards running.
    await asyncio.sleep(11)
    # Every shard is still being written to, and each was started exactly once.
    writes_before = len(store.accepted_writes())

    def keys_written_since():
        return {write.shard for write in store.accepted_writes()[writes_before:]}

    await until(lambda: keys_written_since() == clients.declared_keys)
    assert clients.stopped_keys() == []
    assert sorted(clients.started_keys()) == sorted(clients.declared_keys)
    assert store.refused_writes() == []
    async with Router(nodes.urls, namespace="jobs") as router:
        await router.ready(timeout_s=20)
        owners = {(owner.key, owner.executor, owner.epoch) for owner in router.owners().values()}
    # Every write came from the final owner at its final epoch, so no shard ever moved.
    assert {(write.shard, write.writer, write.epoch) for write in store.accepted_writes()} == owners
