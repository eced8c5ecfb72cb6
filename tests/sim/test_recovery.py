"""Simulated Raft clusters in which several nodes lose their state together, or the members change.

Commands are just numbers. Every cluster starts by committing command 1, and a leader that is
elected after a possible loss of entries commits command 0 to report it. A history of `(1, 0)` thus
means that the write survived and that a recovery was reported.

`founders` is how many of the `size` machines are members at first, and `peers` is the member list
in a node's settings. A *journal* is a node's log on disk. An empty node is *quarantined*, and does
not vote, until it has caught up and is *admitted*. `change_member` removes a node if it is a member
and adds it otherwise.

`cluster.world` is the virtual clock, `node.raft` a node's Raft member, and `node.machine.commands`
the numbers that it has applied. `cluster.checker` records the leader of each term (`leaders`) and
the commands that were `acknowledged`. A *ready* leader can commit. The cluster is *settled* when
all members vote, follow one leader and have applied the same entries. `provision` gives a stopped
machine an empty disk and settings that list the current members.
"""

import pytest

from coordinator.consensus import ChangeRefused
from coordinator.consensus.node import PATCHES
from coordinator.consensus.storage.disk import JournalRefused
from coordinator.core.commands import Bootstrap
from tests.sim.checker import ConsensusChecker
from tests.sim.cluster import SimCluster
from tests.sim.test_forced_recovery import OLD, force_recovery, run_until_true
from tests.store.encoding import encode_entry


def start_cluster(seed=0, **options):
    """Start a cluster, commit one entry and let it settle."""
    cluster = SimCluster(
        f"recovery {seed}",
        patches=PATCHES,
        delay_s=(0.001, 0.02),
        batch_bytes=1200,
        chunk_bytes=256,
        compaction_entries=10,
        **options,
    )
    cluster.network.start(cluster.names)
    start_all(cluster)
    write(cluster, 1)
    run_until_true(cluster, cluster.is_settled)
    return cluster


def start_all(cluster):
    """Start the stopped nodes, and wait until all members vote and have the same entries."""
    for name in cluster.names:
        cluster.boot(name)
    run_until_true(cluster, cluster.is_settled)


def leader(cluster):
    return next(node for node in cluster.nodes.values() if node.raft.is_ready_leader)


def followers(cluster):
    return [name for name in cluster.members if name != leader(cluster).name]


def write(cluster, *commands):
    """Propose these numbered commands, and wait until the last one is acknowledged."""
    for command in commands:
        leader(cluster).propose(command)
    run_until_true(cluster, lambda: commands[-1] in cluster.checker.acknowledged)


def wait(cluster, seconds):
    cluster.world.run_until(cluster.world.now + seconds)


def wipe(cluster, names):
    """Kill these nodes and erase their state. They stay down."""
    for name in names:
        cluster.kill(name)
        cluster.provision(name)


def histories(cluster):
    """The distinct command sequences of the members. Command 0 reports a possible loss."""
    return {tuple(cluster.nodes[name].machine.commands) for name in cluster.members}


def add(cluster, name):
    leader(cluster).change_member(name)
    cluster.provision(name)
    start_all(cluster)
    assert name in cluster.checker.members.voters


def test_two_empty_followers_of_five_catch_up_without_an_election():
    cluster = start_cluster(size=5)
    terms = dict(cluster.checker.leaders)
    wipe(cluster, followers(cluster)[:2])
    start_all(cluster)
    assert histories(cluster) == {(1,)}
    # No new term had a leader.
    assert cluster.checker.leaders == terms


@pytest.mark.parametrize("bootstrap", [False, True])
@pytest.mark.parametrize("seed", range(6))
def test_two_empty_nodes_of_three_continue_from_the_survivor(seed, bootstrap):
    cluster = start_cluster(seed)
    # Even with `--bootstrap`, the two empty nodes must not found a new cluster of their own.
    cluster.bootstrap = bootstrap
    wipe(cluster, [name for name in cluster.names if name != cluster.names[seed % 3]])
    start_all(cluster)
    assert histories(cluster) == {(1, 0)}


def test_recovery_waits_for_every_member_and_uses_the_longest_log():
    cluster = start_cluster(size=5)
    first, (behind, ahead, *rest) = leader(cluster).name, followers(cluster)
    # `behind` misses command 2, which `ahead` receives.
    cluster.pause(behind)
    wait(cluster, seconds=2)
    write(cluster, 2)
    wait(cluster, seconds=1)
    # The other three restart empty. While `ahead` is paused, nobody may be elected.
    cluster.pause(ahead)
    wipe(cluster, [first, *rest])
    cluster.resume(behind)
    for name in cluster.names:
        cluster.boot(name)
    wait(cluster, seconds=10)
    assert not any(node.raft.engine.is_leader for node in cluster.nodes.values())
    # `available` lists the nodes that are connected and not quarantined.
    assert cluster.nodes[behind].raft.available() == {behind}
    # With `ahead` back, the recovery uses its log, which has command 2.
    cluster.resume(ahead)
    start_all(cluster)
    assert histories(cluster) == {(1, 2, 0)}


@pytest.mark.parametrize("size", [2, 4])
def test_a_cluster_recovers_when_half_of_its_journals_are_lost(size):
    cluster = start_cluster(size=size, has_disks=True)
    wipe(cluster, [leader(cluster).name, *followers(cluster)][: size // 2])
    start_all(cluster)
    assert histories(cluster) == {(1, 0)}


def test_a_member_that_never_starts_costs_no_quorum_and_can_be_removed():
    cluster = start_cluster(size=5, founders=3, has_disks=True)
    lost = followers(cluster)[0]
    leader(cluster).change_member("n4")  # add n4, which never starts
    # No other change is accepted until that one is committed.
    with pytest.raises(ChangeRefused, match="being committed"):
        leader(cluster).change_member(lost)
    # Two nodes still commit, so n4 does not count towards the quorum.
    wipe(cluster, [lost])
    write(cluster, 2)
    with pytest.raises(ChangeRefused, match="n4 is still joining"):
        leader(cluster).change_member("n5")
    cluster.boot(lost)
    run_until_true(cluster, lambda: cluster.nodes[lost].is_admitted)
    leader(cluster).change_member("n4")  # remove it again
    run_until_true(cluster, cluster.is_settled)
    assert cluster.members == ["n1", "n2", "n3"]


def test_membership_changes_are_refused_while_a_needed_member_is_down_or_outdated():
    cluster = start_cluster(size=5, founders=3, has_disks=True)
    down, up = followers(cluster)
    cluster.kill(down)
    wait(cluster, seconds=1)
    # Removing the running follower and adding n4 are both refused.
    for name, reason in ((up, "no quorum"), ("n4", "must reach every voter")):
        with pytest.raises(ChangeRefused, match=reason):
            leader(cluster).change_member(name)
    # Even the stopped follower cannot be removed while the running one has an older version.
    leader(cluster).raft.is_upgraded = lambda _peer: False
    with pytest.raises(ChangeRefused, match=f"upgrade these members first: {up}"):
        leader(cluster).change_member(down)


def test_an_uncommitted_removal_is_undone_when_a_new_leader_truncates_it():
    cluster = start_cluster(has_disks=True)
    old, others = leader(cluster), followers(cluster)
    # The leader appends a removal, and is paused before it can send it. The other two elect a new
    # leader, whose log lacks that entry.
    old.change_member(others[0])
    cluster.pause(old.name)
    wait(cluster, seconds=3)
    assert len(old.raft.quorum.voters) == 2  # a change applies as soon as it is appended
    cluster.resume(old.name)
    run_until_true(cluster, cluster.is_settled)
    assert len(old.raft.quorum.voters) == 3


def test_members_survive_snapshots_restarts_and_a_lost_journal_with_old_settings():
    cluster = start_cluster(size=5, founders=1, has_disks=True)
    for name in cluster.names[1:]:
        add(cluster, name)
    write(cluster, *range(2, 40))
    wait(cluster, seconds=1)
    for name in cluster.names:
        # A snapshot has replaced the membership entries.
        assert cluster.nodes[name].raft.engine.first_index > 20
        cluster.kill(name)
    # n2 restarts empty, with settings that list only two of the five members.
    cluster.disks["n2"].wipe()
    assert cluster.peers["n2"] == ["n1", "n2"]  # as when n2 joined
    start_all(cluster)
    assert cluster.members == cluster.names
    assert histories(cluster) == {tuple(range(1, 40))}


def test_a_forced_cluster_has_the_members_in_the_settings_and_can_grow():
    cluster = start_cluster(founders=1, has_disks=True)
    leader(cluster).submit(encode_entry(Bootstrap(cluster_id=OLD, epoch_base=1)), lambda *_: None)
    add(cluster, "n2")
    add(cluster, "n3")
    for name in cluster.names:
        cluster.kill(name)
    # Force a new cluster on n3, whose settings list only itself. A real node would already have
    # noted the old cluster id in its journal.
    cluster.disks["n3"].notes["cluster_id"] = OLD
    cluster.peers = {"n3": ["n3"]}
    force_recovery(cluster, "n3")
    cluster.boot("n3")
    cluster.checker = ConsensusChecker()  # the old one knows the former members
    cluster.checker.members = cluster.nodes["n3"].raft.quorum.latest
    start_all(cluster)
    add(cluster, "n1")
    assert cluster.members == ["n1", "n3"]
    assert histories(cluster) == {(1,)}


@pytest.mark.parametrize("peers", [["n1"], ["n1", "n2", "n3", "n4"]])
def test_a_node_with_edited_peers_follows_its_journal_and_never_leads_alone(peers, caplog):
    cluster = start_cluster(has_disks=True)
    for name in cluster.names:
        cluster.kill(name)
    cluster.peers["n1"] = peers
    cluster.boot("n1")
    wait(cluster, seconds=5)
    assert cluster.nodes["n1"].raft.leader is None
    assert "peers_outdated node=n1" in caplog.text
    start_all(cluster)
    assert cluster.nodes["n1"].raft.quorum.voters == set(cluster.names)


@pytest.mark.parametrize(("founders", "peers"), [(1, ["n1", "n2", "n3"]), (3, ["n1"])])
def test_edited_peers_are_refused_on_a_journal_without_a_member_list(founders, peers):
    cluster = start_cluster(founders=founders, has_disks=True)
    cluster.kill("n1")
    # `notes` is the journal's metadata, in which a node normally stores the member list.
    del cluster.disks["n1"].notes["members"]
    cluster.peers["n1"] = peers
    with pytest.raises(JournalRefused, match="but the members are n1"):
        cluster.boot("n1")


@pytest.mark.parametrize("has_disks", [False, True])
@pytest.mark.parametrize("peers", [["n1", "n2"], ["n1", "n2", "n3", "n4"]])
def test_an_empty_node_with_edited_peers_takes_the_members_from_the_cluster(peers, has_disks):
    cluster = start_cluster(has_disks=has_disks)
    cluster.kill("n1")
    cluster.provision("n1")
    cluster.peers["n1"] = peers
    cluster.pause("n3")
    cluster.boot("n1")
    wait(cluster, seconds=6)
    assert cluster.nodes["n1"].raft.is_quarantined  # n3 may hold a vote that n1 has forgotten
    cluster.resume("n3")
    run_until_true(cluster, cluster.is_settled)
    assert cluster.nodes["n1"].raft.quorum.voters == set(cluster.names)
    assert histories(cluster) == {(1,)}
