"""Shards that end by themselves, in a mix of this version and release 0.1.0.

A shard is retired when its owner calls `shard.finish()`, or after `idle_shard_ttl_s` without use.
Release 0.1.0 has neither feature, so with its nodes or its executors the shard must keep running
under the same epoch.

`release` is the unpacked source of 0.1.0, and `python_args_for_release` runs one of its modules:
`tests.system.compacting` is its server, and `tests.system.worker` an executor whose shards keep
writing to a `FencingStore`. `Nodes` runs node processes, and `InProcessCluster(node_count=1)` is
one node of the current code in this process.
"""

import asyncio
import json
import sys

import pytest

from shard_coordinator import Executor, Operator, Router, Switchboard
from tests.client.cluster import NAMESPACE, InProcessCluster
from tests.compat.test_rolling_upgrade import processes, release  # noqa: F401 - fixtures
from tests.fencing_store import FencingStore
from tests.rig.nodes import Nodes
from tests.rig.releases import python_args_for_release
from tests.waiting import until

# ruff: noqa: F811 - the fixtures
pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SETTINGS = """
[namespaces.jobs]
kind = "open"
policy = { lease_ttl_s = 5, heartbeat_interval_s = 0.5, initial_hold_s = 0 }
"""


@pytest.fixture(scope="module")
def version():
    return "0.1.0"


async def test_a_shard_keeps_serving_if_released_nodes_refuse_to_finish_it(
    tmp_path, processes, release, caplog
):
    async def nothing(_):
        pass

    async def finish(shard):
        shard.finish()
        return shard.epoch

    program = python_args_for_release(release, "tests.system.compacting")
    nodes = Nodes(tmp_path, processes, has_journal=False, extra_settings=SETTINGS, program=program)
    options = {"name": "a", "on_start": nothing, "on_stop": nothing, "leave_timeout_s": 0.5}
    try:
        await nodes.start_all()
        async with (
            Executor(nodes.urls, namespace="jobs", **options) as executor,
            Router(nodes.urls, namespace="jobs") as router,
        ):
            # Each call runs `finish` on the local shard; there is nobody to forward to.
            call = Switchboard(executor, router).call
            epochs = {await call("job", finish, nothing, timeout_s=60) for _ in range(3)}
    finally:
        await nodes.close_connections()
    # A retired shard would have come back under a higher epoch. The executor logged the refusal.
    assert len(epochs) == 1
    assert "shard_not_finished" in caplog.text


async def test_a_released_executor_keeps_its_shards_under_a_ttl(tmp_path, processes, release):
    cluster = InProcessCluster(node_count=1)
    await cluster.start()
    task = {
        "name": "old",
        "urls": cluster.endpoints,
        "namespace": NAMESPACE,
        "store": str(tmp_path / "store.sqlite"),
        "told": str(tmp_path / "events"),  # its log of starts and stops
        "lock_dir": str(tmp_path),
        "pause_s": 0.1,
    }
    worker = [
        sys.executable,
        *python_args_for_release(release, "tests.system.worker"),
        json.dumps(task),
    ]
    try:
        with FencingStore(tmp_path / "store.sqlite") as store:
            async with (
                Operator(cluster.endpoints) as operator,
                Router(cluster.endpoints, namespace=NAMESPACE) as router,
            ):
                policy = {"idle_shard_ttl_s": 0.5, "lease_ttl_s": 10}
                await operator.change_policy(NAMESPACE, policy)
                await processes.start("old", worker)
                owner = await router.lookup("room", timeout_s=60)
                await until(store.accepted_writes, 60)  # the first write shows that the shard runs
                await asyncio.sleep(2)  # four times the idle timeout
                assert (await operator.shard(NAMESPACE, "room")).epoch == owner.epoch
    finally:
        await cluster.stop()
