"""Surviving executors keep their shards when all three node processes lose their state.

The nodes have no journal, so killing all of them starts a new cluster, which learns the owners from
the executors' claims. A tenure is one executor's run of one shard, from start to stop, as that
executor recorded it. `overlaps`, `epoch_faults` and `moves` find double owners, epochs that did not
grow and owner changes in the tenures.
"""

import asyncio
import contextlib
import signal

import pytest

from coordinator.demo.fleet import Fleet
from coordinator.demo.ownership import by_key, epoch_faults, moves, overlaps
from coordinator.demo.workload import Workload, read_series
from shard_coordinator._support.clock import lease_now_s
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes

NAMESPACE = "flights"
EXECUTORS = {f"executor-{number}": f"host-{number}" for number in range(1, 5)}
SHARDS = 40
SLACK_S = 10.0
"""For three interpreters to start and a leader to be elected on a busy machine."""


class NodesWithNamespace(Nodes):
    """Nodes with the namespace in their configuration, so that a new cluster recreates it."""

    lease_s = 2.0

    def write_config(self, name):
        path = super().write_config(name)
        policy = f"lease_ttl_s = {self.lease_s}, heartbeat_interval_s = 0.3, initial_hold_s = 0.2"
        path.write_text(
            f'{path.read_text()}[namespaces.{NAMESPACE}]\nkind = "open"\n'
            f'policy = {{ {policy}, balancer = {{ mode = "off" }} }}\n'
        )
        return path


@contextlib.asynccontextmanager
async def fleet_with_running_shards(folder, lease_s):
    """Yield a fleet that runs every shard, with the balancer off."""
    series = read_series()
    async with Processes(folder) as processes:
        nodes = NodesWithNamespace(folder, processes)
        nodes.lease_s = lease_s
        fleet = Fleet(
            folder,
            processes,
            namespace=NAMESPACE,
            executors=EXECUTORS,
            keys=sorted(series)[:SHARDS],
            workload=Workload(series, lease_now_s()),
            nodes=nodes,
        )
        try:
            await fleet.start_nodes({})  # the policy is in the nodes' settings
            await fleet.start_executors()
            await fleet.place(SLACK_S + lease_s)
            assert await fleet.until(lambda: len(running_owners(fleet)) == SHARDS, SLACK_S)
            yield fleet
        finally:
            await fleet.close()


def running_owners(fleet):
    """Map running shards to executors, from the executors' own records."""
    return {tenure.key: tenure.executor for tenure in fleet.tenures() if tenure.ended_at is None}


async def restart_nodes_empty(fleet, *, for_s):
    """Kill every node, start them empty after `for_s`, and return the old cluster's ID."""
    old_cluster_id = fleet.router.cursor.cluster_id
    for name in fleet.nodes.names:
        await fleet.nodes.kill(name)
    await asyncio.sleep(for_s)
    await fleet.nodes.start_all()
    return old_cluster_id


async def wait_for_recovery(fleet, old_cluster_id, keys, lease_s):
    """Return whether a new cluster's routing table gets an owner for each shard in time."""

    def has_recovered():
        cursor = fleet.router.cursor
        return cursor.cluster_id != old_cluster_id and set(keys) <= set(fleet.router.owners())

    return await fleet.until(has_recovered, lease_s + SLACK_S)


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_executors_with_expired_leases_get_their_shards_back(tmp_path):
    lease_s = 2.0
    async with fleet_with_running_shards(tmp_path, lease_s) as fleet:
        # `before` maps keys to executor names. `old_routes` also has their epochs.
        before, old_routes = running_owners(fleet), fleet.router.owners()
        since = lease_now_s()
        old_cluster_id = await restart_nodes_empty(fleet, for_s=3 * lease_s)
        assert await wait_for_recovery(fleet, old_cluster_id, before, lease_s)
        assert await fleet.until(lambda: running_owners(fleet) == before, SLACK_S)
        tenures = fleet.tenures()
        assert moves(tenures, since, lease_now_s()) == 0
        assert (overlaps(tenures), epoch_faults(tenures)) == ([], [])
        after = fleet.router.owners()
        assert {key: owner.executor for key, owner in after.items()} == before
        assert all(after[key].epoch > old_routes[key].epoch for key in before)


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_valid_leases_continue_and_a_paused_executors_lease_is_respected(tmp_path):
    """A paused executor cannot claim its shards, yet none may start elsewhere within its lease."""
    lease_s = 10.0
    async with fleet_with_running_shards(tmp_path, lease_s) as fleet:
        paused = "executor-4"
        before = running_owners(fleet)
        unmoved = {key: name for key, name in before.items() if name != paused}
        await asyncio.sleep(1.0)  # let it record its lease deadline, which the overlap check uses
        since = lease_now_s()
        fleet.processes.send_signal(paused, signal.SIGSTOP)
        old_cluster_id = await restart_nodes_empty(fleet, for_s=0.0)
        # Unclaimed shards of an open namespace are lost, so declare them again.
        await fleet.operator.declare_shards(NAMESPACE, fleet.keys)
        assert await wait_for_recovery(fleet, old_cluster_id, before, lease_s)
        fleet.processes.send_signal(paused, signal.SIGCONT)
        assert await fleet.until(lambda: len(fleet.router.owners()) == SHARDS, SLACK_S)
        await asyncio.sleep(1.0)
        tenures = fleet.tenures()
        assert (overlaps(tenures), epoch_faults(tenures)) == ([], [])
        tenures_by_key = by_key(tenures)
        for key, name in unmoved.items():
            (only,) = tenures_by_key[key]  # it was never stopped
            assert (only.executor, only.ended_at) == (name, None)
            assert only.epoch_last > only.epoch_first  # the new cluster raised the epoch in place
        # Only the paused executor's shards may have moved.
        paused_keys = [key for key in before if key not in unmoved]
        assert {tenures_by_key[key][0].executor for key in paused_keys} == {paused}
        assert moves(tenures, since, lease_now_s()) <= len(paused_keys)
