"""Simulated Raft leadership under an unreliable link, clock drift and a long pause.

In the classic case, the leader and one follower are partitioned but both reach the third node.
Without pre-vote, in which a node first asks whether it could win, that follower repeatedly deposes
the leader. Pre-vote is one of the *patches* that this project applies to its Raft library.

`ManualCluster` runs Raft nodes n1, n2 and so on in virtual time. It is *settled* when all members
vote, follow one leader and have applied the same entries. Commands are just numbers.
`cluster.checker` records the leader of each term and the acknowledged commands.
"""

import pytest

from tests.sim.manual_cluster import ManualCluster


def settled_cluster(**options):
    cluster = ManualCluster(delay_s=(0.0002, 0.002), **options)
    cluster.boot_all_and_settle()
    cluster.run_for(1.0)
    return cluster


def highest_term_with_a_leader(cluster):
    return max(cluster.checker.leaders)


@pytest.mark.parametrize(
    ("without", "keeps_leader"),
    [((), True), (("pre-vote",), False)],
    ids=["pre-vote", "no pre-vote"],
)
@pytest.mark.parametrize("cut", ["from everyone", "from the leader", "one way, from the leader"])
def test_a_flapping_minority_changes_no_leader_only_with_pre_vote(without, keeps_leader, cut):
    cluster = settled_cluster(without=without)
    leader, term = cluster.leader(), highest_term_with_a_leader(cluster)
    flapping, third = cluster.follower_names()
    one_way = [(leader.name, flapping)]
    both_ways = [*one_way, (flapping, leader.name)]
    blocked_directions = {
        "one way, from the leader": one_way,
        "from the leader": both_ways,
        "from everyone": [*both_ways, (flapping, third), (third, flapping)],
    }[cut]
    for _ in range(10):  # cut the follower off and reconnect it
        for sender, receiver in blocked_directions:
            cluster.network.block(sender, receiver)
        cluster.run_for(1.7)  # longer than an election timeout
        for sender, receiver in blocked_directions:
            cluster.network.unblock(sender, receiver)
        cluster.run_for(0.4)
    is_unchanged = leader.raft.is_ready_leader and highest_term_with_a_leader(cluster) == term
    assert is_unchanged is keeps_leader


def test_a_cluster_whose_clocks_differ_by_a_tenth_keeps_its_leader():
    cluster = settled_cluster(skew=0.1)
    leader, term = cluster.leader(), highest_term_with_a_leader(cluster)
    cluster.run_for(60.0)
    assert cluster.leader() is leader
    assert highest_term_with_a_leader(cluster) == term


def test_a_leader_replaced_while_paused_serves_no_write_or_read_on_resume():
    cluster = settled_cluster()
    node = cluster.leader()
    responses = []
    cluster.pause(node.name)
    cluster.run_for(20.0)
    node.propose(7)  # a write and a read reach the leader, which has been replaced meanwhile
    node.read_linearizably(
        lambda machine: list(machine.applied_numbers), lambda *result: responses.append(result)
    )
    cluster.resume(node.name)
    cluster.run_for(2.0)
    # The write was not acknowledged, and the read was refused without naming a leader.
    assert cluster.checker.acknowledged == {}
    assert responses == [("refused", None)]
    assert not node.raft.engine.is_leader
    assert cluster.is_settled()
