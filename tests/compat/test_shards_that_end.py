"""Shards that end by themselves, in a mix of this version and release 0.1.0.

A shard is retired when its owner calls `shard.finish()`, or after `idle_shard_ttl_s` without use.
Release 0.1.0 has neither feature, so with its nodes or its executors the shard must keep running
under the same epoch.
"""

import asyncio

import pytest

from shard_coordinator import Executor, Operator, Router, Switchboard
from tests.client.callback_log import noop
from tests.client.cluster import NAMESPACE, InProcessCluster
from tests.compat.released_programs import released_executor_command, released_node_program
from tests.fencing_store import FencingStore
from tests.system.cluster import NodeProcesses
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SETTINGS = """
[namespaces.jobs]
kind = "open"
policy = { lease_ttl_s = 5, heartbeat_interval_s = 0.5, initial_hold_s = 0 }
"""


@pytest.fixture(scope="module")
def release_version():
    """Selects the release whose source the fixture `release_dir` unpacks."""
    return "0.1.0"


async def test_a_shard_keeps_serving_if_released_nodes_refuse_to_finish_it(
    tmp_path, processes, release_dir, caplog
):
    async def finish_and_return_epoch(shard):
        shard.finish()
        return shard.epoch

    program = released_node_program(release_dir)
    options = {"name": "a", "on_start": noop, "on_stop": noop}
    async with (
        NodeProcesses(tmp_path, processes, extra_settings=SETTINGS, program=program) as nodes,
        Executor(nodes.urls, namespace="jobs", **options) as executor,
        Router(nodes.urls, namespace="jobs") as router,
    ):
        # A switchboard calls its first function if the shard is local, as it always is here, and
        # its second to forward the call.
        switchboard = Switchboard(executor, router)
        epochs = set()
        for _ in range(3):  # each call asks to finish the shard
            epochs.add(await switchboard.call("job", finish_and_return_epoch, noop, timeout_s=60))
    # Had a call retired the shard, the next would have created it again under a higher epoch.
    assert len(epochs) == 1
    assert "shard_not_finished" in caplog.text  # the executor's warning about the refusal


async def test_a_released_executor_keeps_its_shards_under_a_ttl(tmp_path, processes, release_dir):
    cluster = InProcessCluster(node_count=1)
    await cluster.start()
    # This executor's shards write every `pause_s` seconds to the store that is opened below.
    command = released_executor_command(
        release_dir, tmp_path, name="old", urls=cluster.endpoints, namespace=NAMESPACE, pause_s=0.1
    )
    try:
        with FencingStore(tmp_path / "store.sqlite") as store:
            async with (
                Operator(cluster.endpoints) as operator,
                Router(cluster.endpoints, namespace=NAMESPACE) as router,
            ):
                policy = {"idle_shard_ttl_s": 0.5, "lease_ttl_s": 10}
                await operator.change_policy(NAMESPACE, policy)
                await processes.start("old", command)
                owner = await router.lookup("room", timeout_s=60)
                # The first write shows that the shard runs.
                await until(store.accepted_writes, within_s=60)
                await asyncio.sleep(2)  # four times the idle timeout
                assert (await operator.shard(NAMESPACE, "room")).epoch == owner.epoch
    finally:
        await cluster.stop()
