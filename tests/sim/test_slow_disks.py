"""On slow disks, and under constant writes, a leader stays and a failover takes one election."""

import itertools

import pytest

from tests.sim.manual_cluster import cluster_with_command_1

pytestmark = pytest.mark.usefixtures("no_logging")


def busy_cluster(syncs_s, seed=0, **options):
    """Return a cluster whose disks take `syncs_s`, starting with the leader's."""
    cluster = cluster_with_command_1(seed, has_disks=True, size=len(syncs_s), **options)
    names = sorted(cluster.names, key=lambda name: name != cluster.leader().name)
    for name, sync_s in zip(names, syncs_s, strict=True):
        cluster.disks[name].sync_s = sync_s
    numbers = itertools.count(2)

    def write():
        cluster.world.call_after(0.3, write)
        for node in cluster.nodes.values():
            if node.raft.is_ready_leader:
                node.propose(next(numbers))

    write()
    return cluster


@pytest.mark.parametrize("syncs_s", [(0.65,) * 3, (2, 2, 2), (2, 0, 0), (0, 2, 2), (2,)], ids=str)
def test_a_leader_stays_and_is_confirmed_at_once(syncs_s):
    cluster = busy_cluster(syncs_s)
    leader, confirmed = cluster.leader(), []
    term = leader.raft.engine.term
    for count in range(1, 51):
        leader.raft.confirm(confirmed.append)
        cluster.run_for(0.2)
        assert confirmed == [term] * count
    assert len(cluster.checker.acknowledged) >= 20


@pytest.mark.heavy
@pytest.mark.parametrize("at_s", [2.2, 3.5], ids=["early in a sync", "late in a sync"])
@pytest.mark.parametrize("fault", ["kill", "pause"])
@pytest.mark.parametrize(
    "syncs_s", [(0, 0, 0), (1.2,) * 3, (2, 2, 2), (2, 0, 2), (2,) * 5], ids=str
)
def test_a_failover_takes_about_three_syncs(syncs_s, fault, at_s):
    cluster = busy_cluster(syncs_s)
    cluster.run_for(at_s)
    term = cluster.leader().raft.engine.term
    getattr(cluster, fault)(cluster.leader().name)
    cluster.run_for(max(1.2, 0.4 + 3 * max(syncs_s)))
    assert max(cluster.checker.ready_s) == term + 1


def test_a_hung_disk_under_the_leader_stops_no_write():
    cluster = busy_cluster((1000, 0, 0))
    hung = cluster.leader()
    for _ in range(10):
        before = len(cluster.checker.acknowledged)
        cluster.run_for(2.0)
        assert len(cluster.checker.acknowledged) > before
    assert cluster.leader() is not hung


def test_a_new_member_is_promoted():
    cluster = busy_cluster((1.2,) * 4, founders=3)
    cluster.propose_adding("n4")
    cluster.reset_machine("n4")
    cluster.boot("n4")
    cluster.run_until(lambda: "n4" in cluster.checker.members.voters)
