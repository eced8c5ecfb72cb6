"""After two of three nodes lose their disks, an operator forces the survivor into a new cluster.

`force_new_cluster` converts the survivor's *journal* (its Raft state on disk, with metadata called
*notes*) to a new cluster id. An empty node may not vote until it is *admitted*, which normally
needs replies from all other members. A forced survivor instead *adopts* the empty nodes.

`ManualCluster` runs Raft nodes n1, n2 and so on in virtual time. It is *settled* when all members
vote, follow one leader and have applied the same entries. Commands are just numbers.
`tests/consensus` and `tests/system` cover the real journal and real processes.
"""

import itertools
import random
from unittest.mock import patch

import pytest

from coordinator.consensus import ConsensusError
from tests.sim.checker import ConsensusChecker
from tests.sim.disk import Fault, PowerCut
from tests.sim.manual_cluster import FORCED_EPOCH_BASE, ManualCluster


def cluster_after_losing_two_disks(
    survivor, *, seed=1, command_count=20, compaction_entries=100_000
):
    """Commit the commands 1 to `command_count` in the cluster "old". Then stop it and wipe it.

    Only `survivor` keeps its disk.
    """
    cluster = ManualCluster(seed, has_disks=True, compaction_entries=compaction_entries)
    cluster.boot_all_and_settle()
    cluster.propose_cluster_id("old")
    cluster.commit(*range(1, command_count + 1))
    cluster.run_until_settled()
    for node in cluster.nodes.values():  # real nodes take this from the replicated state
        node.raft.engine.log.note("cluster_id", "old")
        node.schedule_step()
    cluster.run_for(0.2)
    cluster.kill_all()
    for name in cluster.names:
        if name != survivor:
            cluster.disks[name].wipe()
    # Forget the old cluster's leaders and entries, which the new one may contradict.
    cluster.checker = ConsensusChecker()
    return cluster


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(12))
def test_new_members_join_the_survivor_in_any_order_despite_crashes(seed):
    rng = random.Random(seed)
    survivor = rng.choice(["n1", "n2", "n3"])
    # With a snapshot every 10 entries, the new members catch up from a snapshot. With 100,000, they
    # catch up from the log.
    cluster = cluster_after_losing_two_disks(
        survivor, seed=seed, command_count=20, compaction_entries=rng.choice([10, 100_000])
    )
    assert cluster.force_new_cluster(survivor, former_id="old", new_id="new") == "new"

    def kill_if_running(name):
        if name in cluster.nodes:
            cluster.kill(name)

    for name in cluster.names:
        cluster.world.call_after(rng.uniform(0, 2.0), cluster.boot, name)
    for _ in range(6):  # restart them while they join, keeping their disks
        name = rng.choice(cluster.names)
        delay_s = rng.uniform(2.0, 4.0)
        cluster.world.call_after(delay_s, kill_if_running, name)
        cluster.world.call_after(delay_s + rng.uniform(0.01, 0.5), cluster.boot, name)
    cluster.run_for(5.0)
    cluster.run_until_settled()
    cluster.commit(21)
    cluster.run_until_settled()
    assert cluster.applied_numbers() == list(range(1, 22))
    for node in cluster.nodes.values():
        state = node.machine.product_machine.state
        assert state.cluster_id == "new"
        assert state.next_epoch == FORCED_EPOCH_BASE  # forcing makes the epochs jump to this
        # No node is marked as the sole survivor any more.
        assert not node.raft.engine.log.notes.get("sole")


def test_new_members_form_no_cluster_without_the_survivor():
    cluster = cluster_after_losing_two_disks(survivor="n2")
    for name in ("n1", "n3"):
        cluster.boot(name)
    cluster.run_for(20.0)
    assert not any(node.is_admitted for node in cluster.nodes.values())


def test_a_survivor_that_was_not_forced_admits_no_empty_node_and_no_leader_is_elected():
    cluster = cluster_after_losing_two_disks(survivor="n2")
    cluster.boot_all()
    cluster.run_for(20.0)
    assert [name for name, node in cluster.nodes.items() if node.is_admitted] == ["n2"]
    assert not cluster.has_leader()


def test_each_member_name_is_adopted_only_once():
    """A second empty process under an adopted name is not admitted: the first may have voted."""
    cluster = cluster_after_losing_two_disks(survivor="n2")
    cluster.force_new_cluster("n2", former_id="old", new_id="new")
    cluster.boot("n2")
    cluster.boot("n1")
    # Run until n2 has stored the adoption in this note, a JSON object that starts empty.
    cluster.run_until(lambda: cluster.disks["n2"].notes["adopted"] != "{}")
    # The adopted node loses its disk again.
    cluster.kill("n1")
    cluster.disks["n1"].wipe()
    cluster.boot("n1")
    cluster.run_for(10.0)
    assert not cluster.nodes["n1"].is_admitted
    cluster.kill_all()
    # The remedy is to force again.
    assert cluster.force_new_cluster("n2", former_id="new", new_id="newer") == "newer"
    cluster.checker = ConsensusChecker()
    cluster.boot_all_and_settle()


def force_with_power_cut(cluster, fault, commits_before_cut):
    """Force a new cluster on n1, whose power fails at one commit. Return whether it got there."""
    disk = cluster.disks["n1"]
    commit, failing_commit = disk.commit, disk.commits + commits_before_cut

    def commit_or_fail(batch):
        if disk.commits == failing_commit:
            disk.fail_next_commit(fault)
        commit(batch)

    try:
        with patch.object(disk, "commit", commit_or_fail):
            cluster.force_new_cluster("n1", former_id="old", new_id="new")
    except PowerCut:
        return True
    return False


@pytest.mark.parametrize("fault", [Fault.POWER_CUT_BEFORE_WRITE, Fault.POWER_CUT_AFTER_WRITE])
def test_forcing_can_be_retried_after_a_power_cut_at_any_point(fault):
    # Cut the power at the first disk commit, then at the second, and so on until forcing finishes.
    for commits_before_cut in itertools.count():
        cluster = cluster_after_losing_two_disks(survivor="n1", command_count=3)
        if not force_with_power_cut(cluster, fault, commits_before_cut):
            break
        cluster.force_new_cluster("n1", former_id="old", new_id="new")
        cluster.boot_all_and_settle()
        assert cluster.applied_numbers() == [1, 2, 3]
        for node in cluster.nodes.values():
            assert node.machine.product_machine.state.cluster_id == "new"
    assert commits_before_cut > 3  # the loop did interrupt several commits


def test_forcing_a_second_time_leaves_the_journal_unchanged():
    cluster = cluster_after_losing_two_disks(survivor="n1")
    assert cluster.force_new_cluster("n1", former_id="old", new_id="new") == "new"
    before = cluster.disks["n1"].load()
    # None means that the journal was already converted.
    assert cluster.force_new_cluster("n1", former_id="old", new_id="other") is None
    assert cluster.disks["n1"].load() == before


@pytest.mark.parametrize(
    ("notes", "former_id", "reason"),
    [
        ({}, "ancient", "belongs to cluster old, not ancient"),
        # A node that has caught up copies its nonce, the id of its state, to the note `admitted`.
        ({"admitted": "another nonce"}, "old", "never caught up"),
    ],
)
def test_wrong_or_incomplete_journal_is_left_unchanged(notes, former_id, reason):
    cluster = cluster_after_losing_two_disks(survivor="n1")
    disk = cluster.disks["n1"]
    disk.notes.update(notes)
    before = disk.load()
    with pytest.raises(ConsensusError, match=reason):
        cluster.force_new_cluster("n1", former_id=former_id, new_id="new")
    assert disk.load() == before


def test_empty_journal_is_rejected():
    cluster = cluster_after_losing_two_disks(survivor="n1")
    with pytest.raises(ConsensusError, match="belongs to no cluster yet"):
        cluster.force_new_cluster("n2", former_id="old", new_id="new")  # one of the two wiped nodes


def test_forcing_fails_on_a_full_disk_and_succeeds_once_it_has_space():
    cluster = cluster_after_losing_two_disks(survivor="n1")
    cluster.disks["n1"].is_full = True
    with pytest.raises(ConsensusError, match="no space left"):
        cluster.force_new_cluster("n1", former_id="old", new_id="new")
    cluster.disks["n1"].is_full = False
    assert cluster.force_new_cluster("n1", former_id="old", new_id="new") == "new"
