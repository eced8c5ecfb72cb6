"""Simulated Raft clusters recover when several nodes lose their state together.

`cluster_with_command_1` starts Raft nodes n1, n2 and so on in virtual time, and commits the command
1. A cluster is *settled* when all members vote, follow one leader and have applied the same
entries. Commands are just numbers. An empty node is *quarantined*, and does not vote, until it has
caught up. A *journal* is a node's Raft state on disk.
"""

import pytest

from tests.sim.manual_cluster import cluster_with_command_1

LOSS_REPORT = 0
"""The command that a leader commits if it was elected after a possible loss of entries."""


def test_two_empty_followers_of_five_catch_up_without_an_election():
    cluster = cluster_with_command_1(size=5)
    leaders_by_term = dict(cluster.checker.leaders)
    cluster.kill_and_wipe(*cluster.follower_names()[:2])
    cluster.boot_all_and_settle()
    assert cluster.applied_numbers() == [1]
    assert cluster.checker.leaders == leaders_by_term


@pytest.mark.parametrize("bootstrap", [False, True])
@pytest.mark.parametrize("seed", range(6))
def test_two_empty_nodes_of_three_continue_from_the_survivor(seed, bootstrap):
    cluster = cluster_with_command_1(seed)
    # Even with `--bootstrap`, the two empty nodes must not found a new cluster of their own.
    cluster.bootstrap = bootstrap
    survivor = cluster.names[seed % 3]
    cluster.kill_and_wipe(*(name for name in cluster.names if name != survivor))
    cluster.boot_all_and_settle()
    assert cluster.applied_numbers() == [1, LOSS_REPORT]


def test_recovery_waits_for_every_member_and_uses_the_longest_log():
    cluster = cluster_with_command_1(size=5)
    old_leader = cluster.leader().name
    behind, ahead, *rest = cluster.follower_names()
    # `behind` misses command 2, which `ahead` receives.
    cluster.pause(behind)
    cluster.run_for(seconds=2)
    cluster.commit(2)
    cluster.run_for(seconds=1)
    # The other three restart empty. While `ahead` is paused, nobody may be elected.
    cluster.pause(ahead)
    cluster.kill_and_wipe(old_leader, *rest)
    cluster.resume(behind)
    cluster.boot_all()
    cluster.run_for(seconds=10)
    assert not cluster.has_leader()
    # `available` lists the nodes that are connected and not quarantined.
    assert cluster.nodes[behind].raft.available() == {behind}
    # With `ahead` back, the recovery uses its log, which has command 2.
    cluster.resume(ahead)
    cluster.boot_all_and_settle()
    assert cluster.applied_numbers() == [1, 2, LOSS_REPORT]


@pytest.mark.parametrize("size", [2, 4])
def test_a_cluster_recovers_when_half_of_its_journals_are_lost(size):
    cluster = cluster_with_command_1(size=size, has_disks=True)
    leader_first = [cluster.leader().name, *cluster.follower_names()]
    cluster.kill_and_wipe(*leader_first[: size // 2])
    cluster.boot_all_and_settle()
    assert cluster.applied_numbers() == [1, LOSS_REPORT]
