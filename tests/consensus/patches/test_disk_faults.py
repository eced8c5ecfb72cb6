"""A node whose disk is full or failing sends nothing that it has not stored.

`Harness` runs member n1 of three on a manual clock, and the test plays n2 and n3. Its `engine` is
the Raft library's object, with the term and the log. `SimDisk` is an in-memory disk, which the
member writes to in each `step`. `raft.disk_fault` describes a fault that the node can outlast, and
`raft.fatal` one that makes it exit. A log starts with a placeholder at index 1. The last tests use
a real node and SQLite.

Unless its arguments say otherwise, `receive_append` delivers entries from the leader n2 in term 1,
which follow the placeholder entry at index 1 and are not committed.
"""

import asyncio
import threading

import pytest

from coordinator.consensus import NotLeader, OutcomeUnknown
from coordinator.consensus.raft.member import DISK_RETRY_S
from coordinator.consensus.storage.sqlite import JournalFile
from tests.consensus.cluster import running_cluster
from tests.consensus.harness import Harness, entry
from tests.sim.disk import Fault, SimDisk
from tests.waiting import until


def test_a_leader_with_a_full_disk_steps_down_and_sends_nothing():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    term = harness.become_leader()
    before = harness.log_terms_by_index()
    # While the disk is full, n1 sends nothing and refuses proposals.
    disk.is_full = True
    harness.propose(b"late")
    harness.advance(0.3)
    assert harness.take_sent() == []
    assert not harness.engine.is_leader
    assert "no space" in harness.raft.disk_fault
    with pytest.raises(NotLeader):
        harness.propose(b"refused")
    confirmed_terms = []
    # `confirm` calls back with the term once a quorum confirms the leader, or with None.
    harness.raft.confirm(confirmed_terms.append)
    harness.advance(0.7)
    assert harness.take_sent() == []
    assert harness.proposal_results == []  # the outcome is still unknown

    # With room again, it recovers and has lost no entry.
    disk.is_full = False
    harness.advance(0.6)
    assert confirmed_terms == [None]  # the leadership was not confirmed
    assert harness.raft.disk_fault is None
    assert harness.raft.fatal is None
    assert harness.engine.term >= term
    assert before.items() <= disk.terms_by_index().items()
    harness.become_leader()
    # The proposal with the unknown outcome was committed after all.
    assert harness.machine.values == ["late"]


def test_a_follower_with_a_full_disk_ignores_messages_until_there_is_room():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.receive_append(term=3, entries=[entry(index=2, term=3)])
    harness.step()
    harness.discard_sent()
    disk.is_full = True
    harness.receive_append(term=3, entries=[entry(index=3, term=3)], prev_index=2, prev_term=3)
    harness.step()
    harness.receive_append(
        term=9, leader="n3", entries=[entry(index=4, term=9)], prev_index=3, prev_term=3
    )
    harness.receive_vote_request("n3", term=11)
    harness.advance(1.0)
    assert harness.take_sent() == []
    assert harness.engine.term == 3
    disk.is_full = False
    harness.now += DISK_RETRY_S
    # This append is still ignored, because only the step after it retries the write.
    harness.receive_append(term=3, entries=[entry(index=3, term=3)], prev_index=2, prev_term=3)
    harness.step()
    # The leader repeats it, and gets the only acknowledgement.
    harness.receive_append(term=3, entries=[entry(index=3, term=3)], prev_index=2, prev_term=3)
    harness.step()
    assert harness.take_acked_indexes("n2") == [3]
    assert disk.terms_by_index() == harness.log_terms_by_index() == {1: 0, 2: 3, 3: 3}


@pytest.mark.parametrize("is_stored", [True, False])
def test_an_io_error_is_fatal_before_anything_is_sent(is_stored):
    """A write that reports an error may still have reached the disk (`is_stored`)."""
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.step()
    harness.discard_sent()
    disk.fail_next_commit(Fault.IO_ERROR, is_stored=is_stored)
    harness.receive_vote_request("n2", term=5)
    harness.step()
    assert harness.take_voted_terms() == []
    assert "a journal write failed" in harness.raft.fatal
    harness.advance(2.0)
    assert harness.take_sent() == []


async def test_a_node_whose_disk_fills_up_reports_unknown_outcomes(tmp_path):
    async with running_cluster(size=1, storage_dir=str(tmp_path)) as cluster:
        node = await cluster.wait_for_leader()
        database = node._raft.engine.log._disk._file._db
        database.execute("pragma query_only = on")  # writes now fail, as on a full disk
        with pytest.raises(OutcomeUnknown):
            await node.propose(b"x")
        assert "readonly" in node.status().disk_fault
        with pytest.raises(NotLeader):
            await node.propose(b"y")
        with pytest.raises(NotLeader):
            await node.confirm_leadership()
        database.execute("pragma query_only = off")
        await cluster.wait_for_leader()
        assert node.status().disk_fault is None
        assert cluster.machines["n1"].values == ["x"]  # the unknown outcome was a late commit


async def test_a_node_confirms_its_leadership_while_a_write_waits_for_the_disk(
    tmp_path, monkeypatch
):
    began, may_end, commit = threading.Event(), threading.Event(), JournalFile.commit

    def slow_commit(file, batch):
        began.set()
        may_end.wait(30)
        commit(file, batch)

    async with running_cluster(size=1, storage_dir=str(tmp_path)) as cluster:
        node = await cluster.wait_for_leader()
        monkeypatch.setattr(JournalFile, "commit", slow_commit)
        write = asyncio.create_task(node.propose(b"x", timeout_s=30))
        await until(began.is_set)
        assert await node.confirm_leadership() == node.status().term
        assert not write.done()
        may_end.set()
        assert await write == 1
