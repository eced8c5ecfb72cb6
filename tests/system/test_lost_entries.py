"""Real processes distinguish lost log entries from a restart that loses nothing.

After a forced recovery from a node that lags, executors run shards of which the cluster has no
record, and their claims must be accepted. After a restart from complete journals, an outdated claim
must not be. A tenure is one executor's run of one shard, from start to stop, as that executor
recorded it.

`running` starts three nodes with journals, and the executor processes. `--force-new-cluster` makes
a node continue from its own journal under a new cluster ID. `replicas_are_equal` tells whether the
replicas are equal, and `can_be_looked_up` whether the recovery is over. `overlaps` and
`epoch_faults` list double owners and epochs that did not grow.
"""

import shutil
import signal

import pytest

from coordinator.demo.ownership import epoch_faults, overlaps
from shard_coordinator._support.clock import lease_now_s
from tests.system.cluster import replicas_are_equal
from tests.system.running import running
from tests.system.test_survivor import can_be_looked_up, running_shards
from tests.waiting import until

pytestmark = pytest.mark.timeout(240)

LEASE_S = 6.0
LONG_LEASE_S = 15.0
"""Outlasts the restart of the nodes."""
WITHIN_S = 60.0


async def incarnation_of(fleet, name):
    views = await fleet.operator.executors(fleet.namespace)
    return next((view.incarnation for view in views if view.executor == name), None)


async def test_a_restarted_executor_keeps_shards_whose_assignment_was_in_lost_entries(tmp_path):
    """executor-1 crashes and restarts. Its new incarnation, the successor, gets no shards at first.

    It must wait until the crashed incarnation's lease expires. n3 is down by then, so it misses
    those assignments, and the cluster is later recovered from n3 alone.
    """
    options = {"routers": False, "lease_s": LEASE_S, "has_journal": True}
    async with running(tmp_path, executors=2, shards=6, **options) as fleet:
        nodes, processes, operator = fleet.nodes, fleet.processes, fleet.operator
        old_cluster_id = (await nodes.cluster_view("n3")).cluster_id
        crashed_incarnation = await incarnation_of(fleet, "executor-1")
        policy = {"lease_ttl_s": LONG_LEASE_S, "heartbeat_interval_s": LONG_LEASE_S / 5}
        await operator.change_policy(fleet.namespace, policy)
        # Wait until both executors have renewed with the long lease.
        long_deadline = lease_now_s() + LONG_LEASE_S - 1.0
        await until(
            lambda: min(tenure.valid_until for tenure in fleet.tenures()) > long_deadline, WITHIN_S
        )
        await processes.kill("executor-1")
        await fleet.start_executor("executor-1")

        async def has_restarted():
            return await incarnation_of(fleet, "executor-1") not in (crashed_incarnation, None)

        def shards_of_successor():
            live = (tenure for tenure in fleet.tenures() if tenure.ended_at is None)
            return {
                tenure.key
                for tenure in live
                if tenure.executor == "executor-1" and tenure.incarnation != crashed_incarnation
            }

        # n3 records that the successor has joined, and is killed before any shard is assigned.
        await until(has_restarted, WITHIN_S)
        await until(lambda: replicas_are_equal(nodes), WITHIN_S)
        await nodes.kill("n3")
        assert not shards_of_successor(), "n3 must know the successor only as waiting"
        await until(shards_of_successor, WITHIN_S)
        # n3 also misses a move from executor-2 to the successor.
        key = next(key for key in fleet.keys if fleet.owner_of(key) == "executor-2")
        await operator.move_shard(fleet.namespace, key, "executor-1", reason="test")
        await until(lambda: key in shards_of_successor(), WITHIN_S)
        before = running_shards(fleet)

        # Lose the only two journals that have those assignments.
        for name in ("n1", "n2"):
            await nodes.kill(name)
            shutil.rmtree(nodes.journal_dir(name))
        await nodes.start("n3", "--force-new-cluster", old_cluster_id)
        for name in ("n1", "n2"):
            await nodes.start(name)
        await nodes.wait_until_ready(nodes.names, WITHIN_S)
        await until(lambda: can_be_looked_up(fleet), WITHIN_S)

        # The cluster accepted the successor's claims, and no shard was stopped or restarted.
        assert (await operator.shard(fleet.namespace, key)).executor == "executor-1"
        assert running_shards(fleet) == before
        live = [tenure for tenure in fleet.tenures() if tenure.incarnation != crashed_incarnation]
        assert (overlaps(live), epoch_faults(live)) == ([], [])


async def test_a_retired_shard_stays_retired_after_a_restart_of_all_nodes(tmp_path):
    """The shard's owner is paused throughout, so it returns without knowing of the retirement."""
    options = {"routers": False, "lease_s": LEASE_S, "has_journal": True}
    async with running(tmp_path, executors=2, shards=6, **options) as fleet:
        nodes, processes, operator = fleet.nodes, fleet.processes, fleet.operator
        # Not the first key, which `can_be_looked_up` looks up and would create again.
        key = next(key for key in fleet.keys[1:] if fleet.owner_of(key) == "executor-1")
        cluster_id = (await nodes.cluster_view("n1")).cluster_id
        paused_incarnation = await incarnation_of(fleet, "executor-1")
        processes.send_signal("executor-1", signal.SIGSTOP)
        await operator.retire_shard(fleet.namespace, key)

        async def keys():
            return {shard.key async for shard in operator.shards(fleet.namespace)}

        async def is_deleted():
            return key not in await keys()

        async def has_rejoined():
            return await incarnation_of(fleet, "executor-1") not in (paused_incarnation, None)

        # Once the shard is deleted, restart all nodes from their journals and resume the owner.
        await until(is_deleted, WITHIN_S)
        for name in nodes.names:
            await nodes.kill(name)
        await nodes.start_all()
        processes.send_signal("executor-1", signal.SIGCONT)
        await until(has_rejoined, WITHIN_S)
        await until(lambda: can_be_looked_up(fleet), WITHIN_S)

        assert (await nodes.cluster_view(await nodes.wait_for_leader())).cluster_id == cluster_id
        assert await is_deleted()
        assert sum(tenure.key == key for tenure in fleet.tenures()) == 1  # never started again
