"""Surviving executors keep their shards when all three node processes lose their state.

The nodes have no journal, so killing all of them starts a new cluster, which learns the owners from
the executors' claims. The executors are "executor-1" to "executor-4". A tenure is one executor's
run of one shard, from start to stop, as that executor recorded it.
"""

import asyncio
import signal

import pytest

from shard_coordinator._support.clock import lease_now_s
from tests.system.recorded_fleet import (
    NAMESPACE,
    RecordedFleet,
    assert_exclusive_ownership,
    running_fleet,
)
from tests.waiting import until

SHARDS = 40
SLACK_S = 10.0
"""For three interpreters to start and a leader to be elected on a busy machine."""


def fleet_with_configured_namespace(folder, lease_s):
    """Declare the namespace in the nodes' settings, so that a new cluster recreates it."""
    policy = f"lease_ttl_s = {lease_s}, heartbeat_interval_s = 0.3, initial_hold_s = 0.2"
    settings = (
        f'[namespaces.{NAMESPACE}]\nkind = "open"\n'
        f'policy = {{ {policy}, balancer = {{ mode = "off" }} }}\n'
    )
    return running_fleet(
        folder, shards=SHARDS, has_routers=False, lease_s=lease_s, node_settings=settings
    )


def running_owners(fleet: RecordedFleet) -> dict[str, str]:
    """Map running shards to executors, from the executors' own records."""
    return {key: executor for key, (executor, _) in fleet.running_shards().items()}


async def restart_nodes_empty(fleet, *, downtime_s):
    """Kill every node, start them empty after `downtime_s`, and return the old cluster's ID."""
    old_cluster_id = fleet.router.cursor.cluster_id
    await fleet.nodes.kill_all()
    await asyncio.sleep(downtime_s)
    await fleet.nodes.start_all()
    return old_cluster_id


async def wait_for_recovery(fleet, old_cluster_id, keys, lease_s):
    """Wait until a new cluster's routing table has an owner for each of these shards."""

    def has_recovered():
        cursor = fleet.router.cursor
        return cursor.cluster_id != old_cluster_id and set(keys) <= set(fleet.router.owners())

    await until(has_recovered, within_s=lease_s + SLACK_S)


@pytest.mark.slow
async def test_executors_with_expired_leases_get_their_shards_back(tmp_path):
    lease_s = 2.0
    async with fleet_with_configured_namespace(tmp_path, lease_s) as fleet:
        before = running_owners(fleet)
        old_epochs = {key: owner.epoch for key, owner in fleet.router.owners().items()}
        since = lease_now_s()
        old_cluster_id = await restart_nodes_empty(fleet, downtime_s=3 * lease_s)
        await wait_for_recovery(fleet, old_cluster_id, before, lease_s)
        await until(lambda: running_owners(fleet) == before, within_s=SLACK_S)
        assert fleet.count_owner_changes(since) == 0
        assert_exclusive_ownership(fleet.tenures())
        after = fleet.router.owners()
        assert {key: owner.executor for key, owner in after.items()} == before
        assert all(after[key].epoch > old_epochs[key] for key in before)


@pytest.mark.slow
async def test_valid_leases_continue_and_a_paused_executors_lease_is_respected(tmp_path):
    """A paused executor cannot claim its shards, yet none may start elsewhere within its lease."""
    lease_s = 10.0 + SLACK_S  # the others' leases must outlast the restart
    async with fleet_with_configured_namespace(tmp_path, lease_s) as fleet:
        paused = "executor-4"
        before = running_owners(fleet)
        unmoved = {key: name for key, name in before.items() if name != paused}
        await asyncio.sleep(1.0)  # let it record its lease deadline, which the overlap check uses
        since = lease_now_s()
        fleet.processes.send_signal(paused, signal.SIGSTOP)
        old_cluster_id = await restart_nodes_empty(fleet, downtime_s=0.0)
        # Unclaimed shards of an open namespace are lost, so declare them again.
        await fleet.operator.declare_shards(NAMESPACE, fleet.keys)
        await wait_for_recovery(fleet, old_cluster_id, before, lease_s)
        fleet.processes.send_signal(paused, signal.SIGCONT)
        await until(lambda: len(fleet.router.owners()) == SHARDS, within_s=SLACK_S)

        def has_all_new_epochs():
            """Whether the executors have recorded each shard's epoch from the routing table."""
            latest = {
                key: tenures[-1].epoch_last for key, tenures in fleet.tenures_by_key().items()
            }
            return all(latest[key] == owner.epoch for key, owner in fleet.router.owners().items())

        # An executor can get its assignments over a second after the router has its table.
        await until(has_all_new_epochs, within_s=SLACK_S)
        await asyncio.sleep(1.0)  # let the resumed executor record its stops
        assert_exclusive_ownership(fleet.tenures())
        tenures_by_key = fleet.tenures_by_key()
        for key, name in unmoved.items():
            (only,) = tenures_by_key[key]  # it was never stopped
            assert (only.executor, only.ended_at) == (name, None)
            assert only.epoch_last > only.epoch_first  # the new cluster raised the epoch in place
        # Only the paused executor's shards may have moved.
        paused_keys = [key for key in before if key not in unmoved]
        assert {tenures_by_key[key][0].executor for key in paused_keys} == {paused}
        assert fleet.count_owner_changes(since) <= len(paused_keys)
