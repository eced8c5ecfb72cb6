"""Real processes distinguish lost log entries from a restart that loses nothing.

After a forced recovery from a node that lags, executors run shards of which the cluster has no
record, and their claims must be accepted. After a restart from complete journals, an outdated claim
must not be. `--force-new-cluster` makes a node continue from its own journal under a new cluster
ID.

A tenure is one executor's run of one shard, from start to stop, as that executor recorded it. Its
`valid_until` is the executor's latest lease deadline.

`fleet.serves_lookups` becomes true once the cluster has recovered and answers a lookup of the first
key.
"""

import shutil
import signal

import pytest

from shard_coordinator._support.clock import lease_now_s
from tests.system.recorded_fleet import RecordedFleet, assert_exclusive_ownership, running_fleet
from tests.waiting import until

pytestmark = pytest.mark.timeout(240)

LEASE_S = 6.0
LONG_LEASE_S = 15.0
"""Outlasts the restart of the nodes."""
WITHIN_S = 60.0


def running_small_fleet(folder):
    """Run three nodes with journals, and six shards on "executor-1" and "executor-2"."""
    return running_fleet(
        folder, executors=2, shards=6, has_routers=False, lease_s=LEASE_S, has_journal=True
    )


async def incarnation_of(fleet: RecordedFleet, name: str) -> str | None:
    views = await fleet.operator.executors(fleet.namespace)
    return next((view.incarnation for view in views if view.executor == name), None)


async def test_a_restarted_executor_keeps_shards_whose_assignment_was_in_lost_entries(tmp_path):
    """executor-1 crashes and restarts. Its new incarnation, the successor, gets no shards at first.

    It must wait until the crashed incarnation's lease expires. n3 is down by then, so it misses
    those assignments, and the cluster is later recovered from n3 alone.
    """
    async with running_small_fleet(tmp_path) as fleet:
        nodes, processes, operator = fleet.nodes, fleet.processes, fleet.operator
        old_cluster_id = await nodes.cluster_id_of("n3")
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
        await until(nodes.replicas_are_equal, WITHIN_S)
        await nodes.kill("n3")
        assert not shards_of_successor(), "n3 must know the successor only as waiting"
        await until(shards_of_successor, WITHIN_S)
        # n3 also misses a move from executor-2 to the successor.
        key = fleet.keys_routed_to("executor-2")[0]
        await operator.move_shard(fleet.namespace, key, "executor-1", reason="test")
        await until(lambda: key in shards_of_successor(), WITHIN_S)
        before = fleet.running_shards()

        # Lose the only two journals that have those assignments.
        for name in ("n1", "n2"):
            await nodes.kill(name)
            shutil.rmtree(nodes.journal_dir(name))
        await nodes.start("n3", "--force-new-cluster", old_cluster_id)
        for name in ("n1", "n2"):
            await nodes.start(name)
        await nodes.wait_until_ready(nodes.names, WITHIN_S)
        await until(fleet.serves_lookups, WITHIN_S)

        # The cluster accepted the successor's claims, and no shard was stopped or restarted.
        assert (await operator.shard(fleet.namespace, key)).executor == "executor-1"
        assert fleet.running_shards() == before
        live = [tenure for tenure in fleet.tenures() if tenure.incarnation != crashed_incarnation]
        assert_exclusive_ownership(live)


async def test_a_retired_shard_stays_retired_after_a_restart_of_all_nodes(tmp_path):
    """The shard's owner is paused throughout, so it returns without knowing of the retirement."""
    async with running_small_fleet(tmp_path) as fleet:
        nodes, processes, operator = fleet.nodes, fleet.processes, fleet.operator
        # Not the first key, which `serves_lookups` looks up and would create again.
        key = next(key for key in fleet.keys[1:] if fleet.owner_of(key) == "executor-1")
        cluster_id = await nodes.cluster_id_of("n1")
        paused_incarnation = await incarnation_of(fleet, "executor-1")
        processes.send_signal("executor-1", signal.SIGSTOP)
        await operator.retire_shard(fleet.namespace, key)

        async def is_deleted():
            return key not in {shard.key async for shard in operator.shards(fleet.namespace)}

        async def has_rejoined():
            return await incarnation_of(fleet, "executor-1") not in (paused_incarnation, None)

        # Once the shard is deleted, restart all nodes from their journals and resume the owner.
        await until(is_deleted, WITHIN_S)
        await nodes.kill_all()
        await nodes.start_all()
        processes.send_signal("executor-1", signal.SIGCONT)
        await until(has_rejoined, WITHIN_S)
        await until(fleet.serves_lookups, WITHIN_S)

        assert await nodes.cluster_id_of(await nodes.wait_for_leader()) == cluster_id
        assert await is_deleted()
        assert len(fleet.tenures_by_key()[key]) == 1  # never started again
