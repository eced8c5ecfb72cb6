"""After two of three nodes lose their disks, an operator forces the survivor into a new cluster.

`force_new_cluster` converts the survivor's *journal* (its log on disk, with metadata called
*notes*) to a new cluster id. An empty node may not vote until it is *admitted*, which normally
needs replies from all other members. A forced survivor instead *adopts* the empty nodes.

These tests use simulated disks and time, and commands that are just numbers. `tests/consensus` and
`tests/system` cover the real journal and real processes.

`cluster.world` is the virtual clock, `node.raft` a node's Raft member, and `node.machine.commands`
the numbers that it has applied. `cluster.checker` records the leader of each term (`leaders`) and
the commands that were `acknowledged`. A *ready* leader can commit. The cluster is *settled* when
all members vote, follow one leader and have applied the same entries. `node.machine.registry.state`
is the product's replicated state.
"""

import random

import pytest

from coordinator.consensus import ConsensusError
from coordinator.consensus.forced_recovery import force_new_cluster
from coordinator.consensus.node import PATCHES
from coordinator.core.commands import Bootstrap, ForceNewCluster
from tests.sim.checker import ConsensusChecker
from tests.sim.cluster import SimCluster
from tests.sim.disk import Fault, PowerCut
from tests.sim.machine import SimStateMachine
from tests.store.encoding import encode_entry

OLD, NEW = "old", "new"


def start_cluster(seed, entries=20, compaction=100_000):
    """Start a cluster with disks, and commit some entries."""
    cluster = SimCluster(
        f"survivor {seed}",
        patches=PATCHES,
        delay_s=(0.001, 0.02),
        batch_bytes=1200,
        chunk_bytes=256,
        compaction_entries=compaction,
        has_disks=True,
    )
    for name in cluster.names:
        cluster.boot(name)
    cluster.network.start(cluster.names)
    run_until_true(cluster, cluster.is_settled)
    leader = next(n for n in cluster.nodes.values() if n.raft.is_ready_leader)
    leader.submit(encode_entry(Bootstrap(cluster_id=OLD, epoch_base=1)), lambda *_result: None)
    for command in range(1, entries + 1):
        leader.propose(command)
    run_until_true(cluster, lambda: len(cluster.checker.acknowledged) == entries)
    run_until_true(cluster, cluster.is_settled)
    for node in cluster.nodes.values():  # real nodes take this from the replicated state
        node.raft.engine.log.note("cluster_id", OLD)
        node.schedule_step()
    cluster.world.run_until(cluster.world.now + 0.2)
    return cluster


def run_until_true(cluster, condition, within_s=20.0):
    """Run the simulation until the condition holds. Fail if that takes longer than `within_s`."""
    cluster.world.run_until(cluster.world.now + within_s, stop_when=condition)
    assert condition()


def resource_of(outcome):
    """Return the cluster id from the outcome of a `ForceNewCluster` command."""
    return outcome.resource


def force_recovery(cluster, name, former_id=OLD, cluster_id=NEW):
    """Force a new cluster on a stopped node. Return the new id, or None if already forced."""
    command = ForceNewCluster(
        cluster_id=cluster_id, former_id=former_id, epoch_base=1 << 40, at_ms=1
    )
    return force_new_cluster(
        cluster.config(name),
        SimStateMachine(),
        former_id=former_id,
        payload=lambda: encode_entry(command),
        cluster_id_of=resource_of,
        rng=random.Random(1),
        open_disk=lambda: cluster.disks[name],
    )


def lose_two_disks(cluster, survivor):
    """Kill all nodes and wipe two disks. Return the wiped nodes and the survivor's commands."""
    lost = [name for name in cluster.names if name != survivor]
    survivor_commands = cluster.nodes[survivor].machine.commands[:]
    for name in list(cluster.nodes):
        cluster.kill(name)
    for name in lost:
        cluster.disks[name].wipe()
    # Start a new record, because the new cluster may lack writes that only the lost nodes had.
    cluster.checker = ConsensusChecker()
    return lost, survivor_commands


@pytest.mark.parametrize("seed", range(12))
def test_new_members_join_the_survivor_in_any_order_despite_crashes(seed):
    rng = random.Random(seed)
    # With a snapshot every 10 entries, the new members catch up from a snapshot. With 100,000, they
    # catch up from the log.
    cluster = start_cluster(seed, compaction=rng.choice([10, 100_000]))
    survivor = rng.choice(cluster.names)
    lost, survivor_commands = lose_two_disks(cluster, survivor)
    assert force_recovery(cluster, survivor) == NEW
    names = [survivor, *lost]
    for name in names:
        cluster.world.after(rng.uniform(0, 2.0), cluster.boot, name)
    for _ in range(6):  # restart them while they join, keeping their disks
        name = rng.choice(names)
        at_s = rng.uniform(2.0, 4.0)
        cluster.world.after(at_s, lambda name=name: name in cluster.nodes and cluster.kill(name))
        cluster.world.after(at_s + rng.uniform(0.01, 0.5), cluster.boot, name)
    cluster.world.run_until(cluster.world.now + 5.0)
    run_until_true(cluster, cluster.is_settled)
    leader = next(n for n in cluster.nodes.values() if n.raft.is_ready_leader)
    leader.propose(99)  # one more write, to show that the new cluster can commit
    run_until_true(cluster, lambda: 99 in cluster.checker.acknowledged)
    run_until_true(cluster, cluster.is_settled)
    for node in cluster.nodes.values():
        assert node.machine.commands == [*survivor_commands, 99]
        assert node.machine.registry.state.cluster_id == NEW
        assert (
            node.machine.registry.state.next_epoch == 1 << 40
        )  # the epoch base of the forced cluster
        # No node is marked as the only survivor any more.
        assert node.raft.engine.log.notes.get("sole", "") == ""


def test_new_members_form_no_cluster_without_the_survivor():
    cluster = start_cluster(seed=1)
    lost, _ = lose_two_disks(cluster, survivor="n2")
    for name in lost:
        cluster.boot(name)
    cluster.world.run_until(cluster.world.now + 20.0)
    assert not any(node.is_admitted for node in cluster.nodes.values())


def test_a_survivor_that_was_not_forced_admits_no_empty_node_and_no_leader_is_elected():
    cluster = start_cluster(seed=1)
    lose_two_disks(cluster, survivor="n2")
    for name in cluster.names:
        cluster.boot(name)
    cluster.world.run_until(cluster.world.now + 20.0)
    assert [name for name, node in cluster.nodes.items() if node.is_admitted] == ["n2"]
    assert not any(node.raft.engine.is_leader for node in cluster.nodes.values())


def test_each_member_name_is_adopted_only_once():
    """A second empty process under an adopted name is not admitted: the first may have voted."""
    cluster = start_cluster(seed=1)
    (first, _), _ = lose_two_disks(cluster, survivor="n2")
    force_recovery(cluster, "n2")
    cluster.boot("n2")
    cluster.boot(first)
    # Run until n2 has stored the adoption.
    run_until_true(cluster, lambda: cluster.disks["n2"].notes["adopted"] != "{}")
    # The adopted node loses its disk again.
    cluster.kill(first)
    cluster.disks[first].wipe()
    cluster.boot(first)
    cluster.world.run_until(cluster.world.now + 10.0)
    assert not cluster.nodes[first].is_admitted
    for name in list(cluster.nodes):
        cluster.kill(name)
    assert (
        force_recovery(cluster, "n2", former_id=NEW, cluster_id="newer") == "newer"
    )  # the remedy is to force again
    cluster.checker = ConsensusChecker()
    for name in cluster.names:
        cluster.boot(name)
    run_until_true(cluster, cluster.is_settled)


@pytest.mark.parametrize("fault", [Fault.POWER_CUT_BEFORE_WRITE, Fault.POWER_CUT_AFTER_WRITE])
def test_forcing_can_be_retried_after_a_power_cut_at_any_point(fault):
    # Cut the power at the first disk commit, then at the second, and so on until forcing finishes.
    commits_before_cut = 0
    while True:
        cluster = start_cluster(seed=1, entries=3)
        _, survivor_commands = lose_two_disks(cluster, survivor="n1")
        disk = cluster.disks["n1"]
        before = disk.commits
        disk.commit = commit_failing_at(disk, disk.commit, before + commits_before_cut, fault)
        try:
            force_recovery(cluster, "n1")
        except PowerCut:
            del disk.commit  # restore the normal method
            force_recovery(cluster, "n1")
        else:
            break
        commits_before_cut += 1
        for name in cluster.names:
            cluster.boot(name)
        run_until_true(cluster, cluster.is_settled)
        for node in cluster.nodes.values():
            assert node.machine.commands == survivor_commands
            assert node.machine.registry.state.cluster_id == NEW
    assert commits_before_cut > 3  # the loop did interrupt several commits


def commit_failing_at(disk, commit, number, fault):
    """Wrap `commit` so that the fault strikes once the disk has made `number` commits."""

    def commit_or_fail(batch):
        if disk.commits == number:
            disk.fail_next_commit(fault)
        commit(batch)

    return commit_or_fail


def test_forcing_a_second_time_leaves_the_journal_unchanged():
    cluster = start_cluster(seed=1)
    lose_two_disks(cluster, survivor="n1")
    assert force_recovery(cluster, "n1") == NEW
    before = cluster.disks["n1"].load()
    assert force_recovery(cluster, "n1", cluster_id="other") is None
    assert cluster.disks["n1"].load() == before


@pytest.mark.parametrize(
    ("notes", "former_id", "reason"),
    [
        ({}, "ancient", "belongs to cluster old, not ancient"),
        # The admission on record is not for this journal.
        ({"admitted": "another"}, OLD, "never caught up"),
    ],
)
def test_wrong_or_incomplete_journal_is_left_unchanged(notes, former_id, reason):
    cluster = start_cluster(seed=1)
    lose_two_disks(cluster, survivor="n1")
    disk = cluster.disks["n1"]
    disk.notes.update(notes)
    before = disk.load()
    with pytest.raises(ConsensusError, match=reason):
        force_recovery(cluster, "n1", former_id)
    assert disk.load() == before


def test_empty_journal_is_rejected():
    cluster = start_cluster(seed=1)
    lose_two_disks(cluster, survivor="n1")
    with pytest.raises(ConsensusError, match="belongs to no cluster yet"):
        force_recovery(cluster, "n2")  # one of the two wiped nodes


def test_forcing_fails_on_a_full_disk_and_succeeds_once_it_has_space():
    cluster = start_cluster(seed=1)
    lose_two_disks(cluster, survivor="n1")
    cluster.disks["n1"].is_full = True
    with pytest.raises(ConsensusError, match="no space left"):
        force_recovery(cluster, "n1")
    cluster.disks["n1"].is_full = False
    assert force_recovery(cluster, "n1") == NEW
