"""The members of a simulated Raft cluster change safely, whatever the nodes' settings say.

`cluster_with_command_1` starts Raft nodes n1, n2 and so on in virtual time, and commits the command
1; commands are just numbers. Of its `size` machines, the first `founders` are members at the start.
A cluster is *settled* when all members vote, follow one leader and have applied the same entries.

A node has a member list in its settings, `cluster.peers[name]`, and another in its *journal*, the
Raft state on its disk. A node that starts empty is *quarantined*, and does not vote, until it has
caught up and is *admitted*.
"""

import pytest

from coordinator.consensus import ChangeRefused
from coordinator.consensus.storage.disk import JournalRefused
from tests.sim.checker import ConsensusChecker
from tests.sim.manual_cluster import cluster_with_command_1


def test_a_member_that_never_starts_costs_no_quorum_and_can_be_removed():
    cluster = cluster_with_command_1(size=5, founders=3, has_disks=True)
    lost = cluster.follower_names()[0]
    cluster.propose_adding("n4")  # it never starts
    # No other change is accepted until that one is committed.
    with pytest.raises(ChangeRefused, match="being committed"):
        cluster.propose_removing(lost)
    # Two nodes still commit, so n4 does not count towards the quorum.
    cluster.kill_and_wipe(lost)
    cluster.commit(2)
    with pytest.raises(ChangeRefused, match="n4 is still joining"):
        cluster.propose_adding("n5")
    cluster.boot(lost)
    cluster.run_until(lambda: cluster.nodes[lost].is_admitted)
    cluster.propose_removing("n4")
    cluster.run_until_settled()
    assert cluster.members == ["n1", "n2", "n3"]


def test_membership_changes_are_refused_while_a_needed_member_is_down():
    cluster = cluster_with_command_1(size=5, founders=3, has_disks=True)
    down, up = cluster.follower_names()
    cluster.kill(down)
    cluster.run_for(seconds=1)
    with pytest.raises(ChangeRefused, match="no quorum"):
        cluster.propose_removing(up)
    with pytest.raises(ChangeRefused, match="must reach every voter"):
        cluster.propose_adding("n4")


def test_an_uncommitted_removal_is_undone_when_a_new_leader_truncates_it():
    cluster = cluster_with_command_1(has_disks=True)
    old_leader, others = cluster.leader(), cluster.follower_names()
    # The leader appends a removal, and is paused before it can send it. The other two elect a new
    # leader, whose log lacks that entry.
    cluster.propose_removing(others[0])
    cluster.pause(old_leader.name)
    cluster.run_for(seconds=3)
    assert len(old_leader.raft.quorum.voters) == 2  # a change applies as soon as it is appended
    cluster.resume(old_leader.name)
    cluster.run_until_settled()
    assert len(old_leader.raft.quorum.voters) == 3


def test_members_survive_snapshots_restarts_and_a_lost_journal_with_old_settings():
    cluster = cluster_with_command_1(size=5, founders=1, has_disks=True)
    for name in cluster.names[1:]:
        cluster.add_member(name)
    cluster.commit(*range(2, 40))
    cluster.run_for(seconds=1)
    for name in cluster.names:
        # The membership entries were among the first 20, so only a snapshot has the members now.
        assert cluster.nodes[name].raft.engine.first_index > 20
        cluster.kill(name)
    # n2 restarts empty, with settings that list only two of the five members.
    cluster.disks["n2"].wipe()
    assert cluster.peers["n2"] == ["n1", "n2"]  # as when n2 joined
    cluster.boot_all_and_settle()
    assert cluster.members == cluster.names
    assert cluster.applied_numbers() == list(range(1, 40))


def test_a_forced_cluster_has_the_members_in_the_settings_and_can_grow():
    cluster = cluster_with_command_1(founders=1, has_disks=True)
    cluster.propose_cluster_id("old")
    cluster.add_member("n2")
    cluster.add_member("n3")
    cluster.kill_all()
    # Force a new cluster on n3, whose settings list only itself. A real node would already have
    # noted the old cluster id in its journal.
    cluster.disks["n3"].notes["cluster_id"] = "old"
    cluster.peers = {"n3": ["n3"]}
    cluster.force_new_cluster("n3", former_id="old", new_id="new")
    cluster.boot("n3")
    # The checker of Raft's invariants starts afresh, from the new cluster's member list.
    cluster.checker = ConsensusChecker()
    cluster.checker.members = cluster.nodes["n3"].raft.quorum.latest
    cluster.boot_all_and_settle()
    cluster.add_member("n1")
    assert cluster.members == ["n1", "n3"]
    assert cluster.applied_numbers() == [1]


@pytest.mark.parametrize("peers", [["n1"], ["n1", "n2", "n3", "n4"]])
def test_a_node_with_edited_peers_follows_its_journal_and_never_leads_alone(peers, caplog):
    cluster = cluster_with_command_1(has_disks=True)
    cluster.kill_all()
    cluster.peers["n1"] = peers
    cluster.boot("n1")
    cluster.run_for(seconds=5)
    assert cluster.nodes["n1"].raft.leader is None
    assert "peers_outdated node=n1" in caplog.text
    cluster.boot_all_and_settle()
    assert cluster.nodes["n1"].raft.quorum.voters == set(cluster.names)


@pytest.mark.parametrize(
    ("founders", "peers", "members"), [(1, ["n1", "n2", "n3"], "n1"), (3, ["n1"], "n1, n2, n3")]
)
def test_edited_peers_are_refused_on_a_journal_without_a_member_list(founders, peers, members):
    cluster = cluster_with_command_1(founders=founders, has_disks=True)
    cluster.kill("n1")
    # `notes` is the journal's metadata. Version 0.1.0 did not store the member list there.
    del cluster.disks["n1"].notes["members"]
    cluster.peers["n1"] = peers
    # The node infers the members from the peers that it has met.
    with pytest.raises(JournalRefused, match=f"but the members are {members}:"):
        cluster.boot("n1")


@pytest.mark.parametrize("has_disks", [False, True])
@pytest.mark.parametrize("peers", [["n1", "n2"], ["n1", "n2", "n3", "n4"]])
def test_an_empty_node_with_edited_peers_takes_the_members_from_the_cluster(peers, has_disks):
    cluster = cluster_with_command_1(has_disks=has_disks)
    cluster.kill_and_wipe("n1")
    cluster.peers["n1"] = peers
    cluster.pause("n3")
    cluster.boot("n1")
    cluster.run_for(seconds=6)
    assert cluster.nodes["n1"].raft.is_quarantined  # n3 may hold a vote that n1 has forgotten
    cluster.resume("n3")
    cluster.run_until_settled()
    assert cluster.nodes["n1"].raft.quorum.voters == set(cluster.names)
    assert cluster.applied_numbers() == [1]
