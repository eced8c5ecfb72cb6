"""The benchmarks' simulated executors can join real nodes and take over a crashed one's shards.

They send heartbeats and poll for assignments, but run no shards.
"""

import pytest

from tests.rig.nodes import running_nodes
from tests.rig.simulated_executors import SimulatedGroup, count_executors, running_simulated_group
from tests.waiting import until

pytestmark = pytest.mark.slow

SHARD_COUNT = 12
# `initial_hold_s` is the wait for more executors before the first shards are assigned.
POLICY = {"lease_ttl_s": 3.0, "heartbeat_interval_s": 0.5, "initial_hold_s": 0.2}


async def wait_until_they_own_all_shards(executors):
    await until(lambda: count_executors(executors).shards_owned == SHARD_COUNT, within_s=50)


async def test_a_crashed_executor_loses_its_lease_and_the_others_get_its_shards(tmp_path):
    async with running_nodes(tmp_path) as nodes:
        body = {"kind": "fixed", "shard_count": SHARD_COUNT, "policy": POLICY}
        await nodes.request_leader("PUT", "/v1/namespaces/jobs", body)
        group = SimulatedGroup(nodes.urls, "jobs", executor_count=4, join_spread_s=0.0)
        async with running_simulated_group(group) as executors:
            await wait_until_they_own_all_shards(executors)
            crashed = max(executors, key=lambda executor: len(executor.epoch_by_shard))
            old_epochs = dict(crashed.epoch_by_shard)
            assert old_epochs
            crashed.crash()
            survivors = [executor for executor in executors if executor is not crashed]
            await wait_until_they_own_all_shards(survivors)
    new_epochs = {}
    for survivor in survivors:
        new_epochs |= survivor.epoch_by_shard
    assert all(new_epochs[key] > old_epoch for key, old_epoch in old_epochs.items())
    # The benchmarks count a lease as lost once the executor's own deadline has passed.
    assert count_executors([crashed]).lost_lease == 1
