"""The lightweight executors of the benchmarks can join real nodes and follow a failover.

They send heartbeats and poll for assignments, but run no shards. An executor's `epochs` maps each
shard that it owns to its epoch.
"""

import asyncio

import pytest

from tests.rig.nodes import running_nodes
from tests.rig.simulated_executors import Group, count, simulate

pytestmark = pytest.mark.slow

# `initial_hold_s` is the wait for more executors before the first shards are assigned.
POLICY = {"lease_ttl_s": 3.0, "heartbeat_interval_s": 0.5, "initial_hold_s": 0.2}


async def until_they_own(executors, shards):
    while count(executors).shards != shards:  # noqa: ASYNC110 - bounded by the test's timeout
        await asyncio.sleep(0.05)


async def test_a_crashed_executor_loses_its_lease_and_the_others_get_its_shards(tmp_path):
    async with running_nodes(tmp_path) as nodes:
        body = {"kind": "fixed", "shard_count": 12, "policy": POLICY}
        await nodes.request_leader("PUT", "/v1/namespaces/jobs", body)
        async with simulate(Group(nodes.urls, "jobs", executors=4, join_s=0.0)) as executors:
            await until_they_own(executors, shards=12)
            crashed = max(executors, key=lambda one: len(one.epochs))
            crashed.crash()
            others = [one for one in executors if one is not crashed]
            await until_they_own(others, shards=12)
    epochs = {key: epoch for one in others for key, epoch in one.epochs.items()}
    assert all(epochs[key] > epoch for key, epoch in crashed.epochs.items())
    assert count([crashed]).lost == 1  # its lease has run out
