"""A node restarts from its journal, its Raft state on disk, and refuses one that is inconsistent.

`Harness` runs member n1 of three on a manual clock, and the test plays n2 and n3. Its `engine` is
the Raft library's object, with the term and the log. `SimDisk` is an in-memory disk, and a second
`Harness` on the same one is a restart. The state machine stores its values in a list. The journal
comes from `durable`, one of our patches to the Raft library. The last two tests use a real node and
SQLite.

Unless its arguments say otherwise, `receive_append` delivers entries from the leader n2 in term 1,
which follow the placeholder entry at index 1 and are not committed.
"""

import pytest

from coordinator.consensus import ConsensusError
from coordinator.consensus.base.codec import decode_message
from coordinator.consensus.patches.durable import DurableLog
from coordinator.consensus.storage.disk import JournalRefused
from tests.consensus.cluster import Cluster, running_cluster
from tests.consensus.harness import Harness
from tests.sim.disk import SimDisk


def run_compacting_leader(disk):
    """Run a leader on `disk` that commits 30 values, and takes a snapshot every 10 entries."""
    harness = Harness(disk=disk, compaction_min_entries=10)
    harness.become_leader()
    harness.commit_one_by_one(30)
    return harness


def test_a_restart_restores_the_snapshot_and_then_replays_the_rest_of_the_log():
    disk = SimDisk("n1")
    harness = run_compacting_leader(disk)
    snapshot_index = harness.raft.snapshots.index
    assert snapshot_index > 10
    assert harness.engine.first_index < snapshot_index
    restarted = Harness(disk=disk)
    assert restarted.engine.applied_index == restarted.engine.commit_index == snapshot_index
    values_in_snapshot = snapshot_index - 2  # the log starts with a placeholder and a no-op
    assert restarted.machine.values == harness.machine.values[:values_in_snapshot]
    assert restarted.engine.log[-1] == harness.engine.log[-1]
    restarted.become_leader()
    assert restarted.machine.values == harness.machine.values


def test_a_restarted_node_keeps_compacting():
    disk = SimDisk("n1")
    for number in range(4):
        harness = run_compacting_leader(disk)
        assert len(harness.machine.values) == 30 * (number + 1)
        assert len(disk.entries) < 40  # without compaction, each run would add 31
        # The current snapshot, and one being written or deleted.
        assert len({snapshot_index for snapshot_index, _chunk_number in disk.chunks}) <= 2


def test_an_installed_snapshot_is_synced_before_it_is_acknowledged():
    disk = SimDisk("n1")
    source = run_compacting_leader(SimDisk("n2"))
    encoded = bytes(source.raft.snapshots._encoded)
    harness = Harness(disk=disk)
    harness.receive_append(term=1)
    harness.step()
    harness.discard_sent()
    # A message either goes to `send_early` or waits in the outbox until the step has synced.
    sent_before_sync = {}
    harness.raft.send_early = sent_before_sync.update

    harness.receive_snapshot(encoded, leader="n2", term=1, chunk_count=1, commit_index=1)
    harness.step()

    assert not any(decode_message(frame)["success"] for frame in sent_before_sync["n2"])
    assert harness.take_acked_indexes("n2") == [source.raft.snapshots.index]
    assert disk.snapshot is not None
    restarted = Harness(disk=disk)
    assert restarted.machine.values == harness.machine.values
    assert restarted.machine.values
    assert restarted.engine.applied_index == harness.engine.applied_index
    assert restarted.log_terms_by_index() == harness.log_terms_by_index()
    assert len(restarted.log_terms_by_index()) == 2  # a snapshot carries its last two entries


# Journals refused at startup.


def test_an_unreadable_snapshot_is_rejected_with_the_journal_path_and_advice():
    disk = SimDisk("n1")
    run_compacting_leader(disk)
    chunk_id = next(iter(disk.chunks))
    disk.chunks[chunk_id] = disk.chunks[chunk_id][:-1] + b"?"
    with pytest.raises(
        JournalRefused, match=rf"{disk.path}: its snapshot is invalid: .*move the directory aside"
    ):
        Harness(disk=disk)


@pytest.mark.parametrize(
    ("damage", "expected"),
    [
        (lambda disk: disk.entries.clear(), "its log is missing"),
        (lambda disk: setattr(disk, "term_and_vote", (0, None)), "above the stored term"),
        (lambda disk: setattr(disk, "snapshot", None), "does not continue its snapshot"),
    ],
)
def test_an_inconsistent_log_is_rejected(damage, expected):
    disk = SimDisk("n1")
    run_compacting_leader(disk)
    damage(disk)
    with pytest.raises(JournalRefused, match=expected):
        Harness(disk=disk)


def test_a_refused_journal_is_a_consensus_error():
    assert issubclass(JournalRefused, ConsensusError)


def test_a_log_is_durable_only_with_a_disk_and_the_durable_patch():
    assert not Harness().engine.log.is_durable
    assert Harness(disk=SimDisk("n1")).engine.log.is_durable
    assert DurableLog.name == "durable"  # the name by which `without` omits that patch
    assert not Harness(without=["durable"], disk=SimDisk("n1")).engine.log.is_durable


async def test_a_single_node_recovers_its_state(tmp_path):
    async with running_cluster(size=1, storage_dir=str(tmp_path)) as cluster:
        node = await cluster.wait_for_leader()
        node.set_cluster_id("c1")  # synced in the next step
        for number in range(3):
            await node.propose(f"v{number}".encode())
        await cluster.stop_node("n1")
        await cluster.start_node("n1")
        restarted = await cluster.wait_for_leader()
        assert await restarted.propose(b"v3") == 4  # the fourth value
        assert cluster.machines["n1"].values == ["v0", "v1", "v2", "v3"]
        assert (restarted.status().storage, restarted.status().cluster_id) == ("journal", "c1")


async def test_an_unusable_directory_fails_at_construction(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(ConsensusError, match="cannot be used"):
        await Cluster(size=1, storage_dir=str(tmp_path / "file")).start_node("n1")
