"""A cluster of each earlier release is upgraded node by node while that release's kit uses it.

`release` is the release's source, unpacked from git. The nodes are subprocesses that compact their
logs often, so that the versions also exchange snapshots. A cluster's *format* is the version of its
log entries and snapshots, which must not rise while an old node remains.

`python_args_for_release(release, module)` gives the Python arguments that run a module of the
release. `tests.system.worker` is an executor whose shards write every `pause_s` seconds to a
`FencingStore`, a SQLite file that logs each write as accepted or, if its epoch is outdated, as
refused. `released_traffic.py` keeps declaring shards, and prints each key once it is routed.
`nodes.cluster_view(name)` returns a node's Raft status, or None if it does not respond.
"""

import asyncio
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from shard_coordinator import Conflict, Operator, Router
from tests.fencing_store import FencingStore
from tests.rig.processes import Processes
from tests.rig.releases import (
    RELEASE_COMMITS,
    ReleaseUnavailableError,
    python_args_for_release,
    unpack_release,
)
from tests.system.cluster import NodeProcesses
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

WORKERS = ("a", "b")
# Without balancing, nothing but a failed upgrade can stop a shard.
SETTINGS = """
[namespaces.jobs]
kind = "open"
policy = { heartbeat_interval_s = 0.5, balancer = { mode = "off" } }
"""
NEWEST_FORMAT = {"0.1.0": 1, "0.2.0": 2}
"""The highest format that each release can read."""
CURRENT_SERVER = ("-m", "tests.system.compacting")


@pytest.fixture(scope="module", params=RELEASE_COMMITS)
def version(request):
    return request.param


@pytest.fixture(scope="module")
def release(tmp_path_factory, version):
    try:
        folder = unpack_release(tmp_path_factory.mktemp("release"), version)
    except ReleaseUnavailableError as error:
        pytest.skip(str(error))
    shutil.copy(Path(__file__).with_name("released_traffic.py"), folder)
    # The installed `client` is an alias of the current kit, so check that the release's is used.
    (folder / "locate_kit.py").write_text("import client; print(client.router.__file__)")
    argv = [sys.executable, *python_args_for_release(folder, "locate_kit")]
    assert Path(subprocess.check_output(argv, text=True, timeout=30).strip()).is_relative_to(folder)
    return folder


@pytest.fixture
async def processes(tmp_path):
    async with Processes(tmp_path) as started:
        yield started


@pytest.fixture(params=["journal", "memory"])
async def nodes(request, tmp_path, processes, release):
    cluster = NodeProcesses(
        tmp_path,
        processes,
        has_journal=request.param == "journal",
        extra_settings=SETTINGS,
        program=python_args_for_release(release, "tests.system.compacting"),
    )
    try:
        await cluster.start_all()
        yield cluster
    finally:
        await cluster.close_connections()


class ReleasedClients:
    """Released executors that write to a fenced store, and a released operator and router."""

    def __init__(self, folder, processes):
        self.folder = folder
        self.processes = processes
        self.keys = set()

    async def start(self, release, urls):
        for name in WORKERS:
            task = {
                "name": name,
                "urls": urls,
                "namespace": "jobs",
                "store": str(self.folder / "store.sqlite"),
                "told": str(self.folder / f"{name}.events"),  # its log of starts and stops
                "lock_dir": str(self.folder),
                "pause_s": 0.5,
            }
            worker = python_args_for_release(release, "tests.system.worker")
            await self.processes.start(name, [sys.executable, *worker, json.dumps(task)])
        traffic = [
            sys.executable,
            *python_args_for_release(release, "released_traffic"),
            "jobs",
            *urls,
        ]
        self.traffic = await self.processes.start("traffic", traffic, has_output=True)
        self.reader = asyncio.create_task(self._read_keys())

    async def _read_keys(self):
        async for line in self.traffic.stdout:
            self.keys.add(line.decode().strip())

    async def wait_for_progress(self):
        """Wait until the released operator and router have created and routed ten more shards."""
        target = len(self.keys) + 10
        await until(lambda: len(self.keys) >= target or self.reader.done(), within_s=60)
        assert not self.reader.done(), f"the released kit failed; see the logs in {self.folder}"

    async def stop_traffic(self):
        assert await self.processes.terminate("traffic") == 0
        await self.reader

    def events(self, kind):
        """Return the shard key of each "start" or "stop" that the executors have logged."""
        text = "".join((self.folder / f"{name}.events").read_text() for name in WORKERS)
        return [value for _, event, value in map(str.split, text.splitlines()) if event == kind]


async def restart(nodes, name, program):
    """Restart a node with `program`, the released or the current server."""
    assert await nodes.terminate(name) == 0
    nodes.program = program
    await nodes.start(name)
    await nodes.wait_until_ready(nodes.names)


async def make_leader(nodes, operator, name):
    async def transferred():
        try:
            await operator.transfer_leadership(to=name)
        except Conflict:  # the node is still catching up
            return False
        return await nodes.wait_for_leader() == name

    await until(transferred)


async def write_until_snapshot(nodes, operator):
    """Make the leader compact its log, so that an empty node needs its snapshot."""
    leader = await nodes.wait_for_leader()
    before = await until(lambda: nodes.cluster_view(leader))

    async def has_snapshot():
        for _ in range(10):
            await operator.create_namespace("scratch")
            await operator.delete_namespace("scratch")
        status = await nodes.cluster_view(leader)
        return status and status.snapshot_index > before.applied_index

    await until(has_snapshot, within_s=60)


async def test_no_shard_stops_and_all_nodes_end_with_equal_state(
    tmp_path, processes, nodes, release, version
):
    released_server, last = nodes.program, nodes.names[-1]
    clients = ReleasedClients(tmp_path, processes)
    with FencingStore(tmp_path / "store.sqlite") as store:
        async with Operator(nodes.urls) as operator:
            await write_until_snapshot(nodes, operator)
            await clients.start(release, nodes.urls)
            await clients.wait_for_progress()
            if version != "0.1.0":  # makes the cluster use format 2
                await operator.change_policy("jobs", {"mass_failure_hold_s": 90})
            cluster_id = (await operator.cluster()).cluster_id

            # Upgrade all nodes but the last. After each, both versions take a turn as leader.
            for name in nodes.names[:-1]:
                await restart(nodes, name, CURRENT_SERVER)
                # A released node must read the snapshot and the entries of an upgraded leader.
                await make_leader(nodes, operator, name)
                await write_until_snapshot(nodes, operator)
                await restart(nodes, last, released_server)
                await operator.create_namespace(f"created-by-{name}")
                await clients.wait_for_progress()
                # An upgraded node must also follow a released leader.
                await make_leader(nodes, operator, last)
                await write_until_snapshot(nodes, operator)
                await clients.wait_for_progress()
                assert (await operator.cluster()).format == NEWEST_FORMAT[version]

            # From here on the cluster may raise its format.
            await restart(nodes, last, CURRENT_SERVER)
            await operator.create_namespace("created-after-upgrade")
            await clients.wait_for_progress()
            await clients.stop_traffic()
            assert (await operator.cluster()).cluster_id == cluster_id

        # All nodes reach the same state.
        await until(nodes.replicas_are_equal)
        # Outlast the 10 s lease: only renewals by upgraded nodes can keep the shards running.
        await asyncio.sleep(11)
        # Every shard is still being written to, and each was started exactly once.
        written = len(store.accepted_writes())
        await until(
            lambda: {write.shard for write in store.accepted_writes()[written:]} == clients.keys
        )
        assert clients.events("stop") == []
        assert sorted(clients.events("start")) == sorted(clients.keys)
        assert store.refused_writes() == []
        async with Router(nodes.urls, namespace="jobs") as router:
            await router.ready(timeout_s=20)
            owners = {
                (owner.key, owner.executor, owner.epoch) for owner in router.owners().values()
            }
        # Every write came from the final owner at its final epoch, so no shard ever moved.
        assert {
            (write.shard, write.writer, write.epoch) for write in store.accepted_writes()
        } == owners
