"""Simulated Raft leadership under an unreliable link, clock drift and a long pause.

In the classic case, the leader and one follower are partitioned but both reach the third node.
Without pre-vote, in which a node first asks whether it could win, that follower repeatedly deposes
the leader. Pre-vote is one of the *patches* that this project applies to its Raft library.

`cluster.world` is the virtual clock, `node.raft` a node's Raft member, and `node.machine.commands`
the numbers that it has applied. `cluster.checker` records the leader of each term (`leaders`) and
the commands that were `acknowledged`. A *ready* leader can commit. The cluster is *settled* when
all members vote, follow one leader and have applied the same entries.
"""

import pytest

from coordinator.consensus.node import PATCHES
from tests.sim.cluster import SimCluster


def start_cluster(*without, skew=0.0):
    """Start three nodes without the named patches. Return the cluster, leader and followers."""
    cluster = SimCluster(
        "flapping",
        patches=[patch for patch in PATCHES if patch.name not in without],
        delay_s=(0.0002, 0.002),
        batch_bytes=65_536,
        chunk_bytes=2048,
        compaction_entries=100,
        skew=skew,
    )
    for name in cluster.names:
        cluster.boot(name)
    cluster.network.start(cluster.names)
    cluster.world.run_until(10.0, stop_when=cluster.is_settled)
    assert cluster.is_settled()
    cluster.world.run_until(cluster.world.now + 1.0)
    leader = next(name for name, node in cluster.nodes.items() if node.raft.is_ready_leader)
    return cluster, leader, [name for name in cluster.names if name != leader]


def leadership_and_term(cluster, leader):
    """Return whether this node still leads, and the highest term that has had a leader."""
    return cluster.nodes[leader].raft.is_ready_leader, max(cluster.checker.leaders)


@pytest.mark.parametrize(
    ("without", "keeps_leader"),
    [((), True), (("pre-vote",), False)],
    ids=["pre-vote", "no pre-vote"],
)
@pytest.mark.parametrize("cut", ["from everyone", "from the leader", "one way, from the leader"])
def test_a_flapping_minority_changes_no_leader_only_with_pre_vote(without, keeps_leader, cut):
    cluster, leader, (flapping, third) = start_cluster(*without)
    before = leadership_and_term(cluster, leader)
    pairs = [(leader, flapping)]
    if cut != "one way, from the leader":
        pairs += [(flapping, leader)]
    if cut == "from everyone":
        pairs += [(flapping, third), (third, flapping)]
    for _ in range(10):  # cut the follower off and reconnect it
        for pair in pairs:
            cluster.network.block(*pair)
        cluster.world.run_until(cluster.world.now + 1.7)  # longer than an election timeout
        for pair in pairs:
            cluster.network.unblock(*pair)
        cluster.world.run_until(cluster.world.now + 0.4)
    assert (leadership_and_term(cluster, leader) == before) is keeps_leader


def test_a_cluster_whose_clocks_differ_by_a_tenth_keeps_its_leader():
    cluster, leader, _ = start_cluster(skew=0.1)
    before = leadership_and_term(cluster, leader)
    cluster.world.run_until(cluster.world.now + 60.0)
    assert leadership_and_term(cluster, leader) == before


def test_a_leader_replaced_while_paused_serves_no_write_or_read_on_resume():
    cluster, leader, _ = start_cluster()
    node = cluster.nodes[leader]
    responses = []
    cluster.pause(leader)
    cluster.world.run_until(cluster.world.now + 20.0)
    node.propose(7)  # a write and a read reach the leader, which has been replaced meanwhile
    node.look_up(lambda machine: list(machine.commands), lambda *result: responses.append(result))
    cluster.resume(leader)
    cluster.world.run_until(cluster.world.now + 2.0)
    # The write was not acknowledged, and the read was refused without naming a leader.
    assert cluster.checker.acknowledged == {}
    assert responses == [("refused", None)]
    assert not node.raft.engine.is_leader
    assert cluster.is_settled()
