"""The patches that correct how PySyncObj, the Raft library, replicates entries and snapshots.

`Harness` runs member n1 of three on a manual clock, and the test plays n2 and n3. Patch names
passed to `Harness` are left out, to show the defect that each patch corrects. Logs are shown as
(index, term). They start with the placeholder (1, 0), and a leader appends a no-op, so the first
proposal has index 3. `next_node_idx` is the response to an append, and names the next index that
the follower needs. A snapshot travels in the field `serialized`, as (chunk, is_first, is_last).

`follow` delivers an append from a leader, with entries built by `entry(index, term)`. `lead` makes
n1 the leader. `sent` returns the matching messages, and empties the whole outbox.
"""

import itertools
import random

import pytest

from coordinator.consensus import ConsensusConfig
from coordinator.consensus.base.adapter import SUCCESS, Member
from coordinator.consensus.node import PATCHES
from coordinator.consensus.raft.member import RaftMember
from tests.consensus.cluster import ListMachine
from tests.consensus.harness import Harness, entry
from tests.consensus.snapshots import encode_snapshot

FOUR_ENTRIES = [entry(index, 1) for index in (2, 3, 4, 5)]


def acknowledged_follower(*without):
    """n1 has acknowledged the entries 2 to 5 of the leader n2."""
    harness = Harness(*without)
    harness.follow(entries=FOUR_ENTRIES)
    (ack,) = harness.sent("n2", "next_node_idx")
    assert (ack["next_node_idx"], ack["success"]) == (6, True)
    return harness


# prefix-match: only a real conflict truncates the log.


def test_a_late_resend_drops_no_acknowledged_entry():
    harness = acknowledged_follower()
    harness.follow(entries=FOUR_ENTRIES[:2])
    assert harness.engine.last_index == 5
    (ack,) = harness.sent("n2", "next_node_idx")
    # The resend ends at entry 3, so the response confirms no more than that.
    assert (ack["next_node_idx"], ack["success"]) == (4, True)


def test_without_prefix_match_a_late_resend_drops_acknowledged_entries():
    harness = acknowledged_follower("prefix-match")
    harness.follow(entries=FOUR_ENTRIES[:2])
    assert harness.engine.last_index == 3


def test_an_old_empty_append_drops_nothing_and_commits_no_further_than_it_proves():
    harness = acknowledged_follower()
    harness.follow(prev=(3, 1), commit=5)
    assert harness.engine.last_index == 5
    assert harness.engine.commit_index == 3


def test_a_real_conflict_still_truncates_the_log():
    harness = acknowledged_follower()
    harness.follow(term=2, leader="n3", entries=[FOUR_ENTRIES[0], entry(3, 2)])
    assert harness.log() == [(1, 0), (2, 1), (3, 2)]


def test_a_conflict_below_the_commit_index_is_fatal():
    harness = acknowledged_follower()
    harness.follow(prev=(5, 1), commit=5)
    harness.follow(term=2, leader="n3", entries=[entry(2, 2)])
    assert harness.engine.last_index == 5
    assert "conflicts below the commit index" in harness.raft.fatal


@pytest.mark.parametrize(
    ("without", "expected"), [((), 9), (("prefix-match",), 5)], ids=["patched", "unpatched"]
)
def test_only_the_patch_keeps_a_partial_acknowledgement_from_lowering_the_next_index(
    without, expected
):
    harness = Harness(*without)
    harness.lead()
    for _ in range(6):
        harness.propose()
    harness.step()
    assert harness.engine.next_index[Member("n2")] == 9  # entries 3 to 8 were sent
    harness.acknowledge("n2", index=4)
    assert harness.match("n2") == 4
    assert harness.engine.next_index[Member("n2")] == expected


# ack-term: acknowledgements count only in their term, and votes only once.


@pytest.mark.parametrize(
    ("without", "commit"), [((), 2), (("ack-term",), 3)], ids=["patched", "unpatched"]
)
def test_an_acknowledgement_of_another_term_commits_nothing_only_with_the_patch(without, commit):
    harness = Harness(*without)
    term = harness.lead()
    harness.propose()
    harness.step()
    harness.acknowledge("n3", index=3, term=term + 7)
    harness.step()
    assert harness.engine.commit_index == commit


@pytest.mark.parametrize(
    ("without", "is_leader"), [((), False), (("ack-term",), True)], ids=["patched", "unpatched"]
)
def test_a_vote_that_comes_twice_counts_once_only_with_the_patch(without, is_leader):
    names = [f"n{number}" for number in range(1, 6)]
    raft = RaftMember(
        ConsensusConfig(name="n1", peers={name: f"{name}:1" for name in names}, api_url=""),
        ListMachine(),
        [patch() for patch in PATCHES if patch.name not in {"quarantine", "pre-vote", *without}],
        rng=random.Random(1),
        clock=itertools.count(100.0, 1e-4).__next__,
    )
    for peer in names[1:]:
        raft.link_opened(peer)
    raft.engine.set_election_deadline(0.0)
    raft.step()
    # Of five members, n1 needs the votes of two others.
    vote = {"type": "response_vote", "term": raft.engine.term, "stamp": raft.engine.term}
    raft.receive("n2", vote)
    raft.receive("n2", vote)
    assert raft.engine.is_leader is is_leader
    raft.receive("n3", vote)
    assert raft.engine.is_leader


def test_every_message_carries_the_term_of_its_sender():
    harness = Harness()
    harness.lead()
    harness.propose()
    harness.step()
    messages = harness.sent()
    assert messages
    assert {message["stamp"] for message in messages} == {harness.engine.term}


# reset-order: every mismatch is answered with the commit index plus one.


def indexes_requested_after_mismatches(*without):
    """The responses to two pipelined appends that are both beyond the local log."""
    harness = acknowledged_follower(*without)
    harness.follow(prev=(5, 1), commit=3)  # 3 is committed here, 4 and 5 may still be cut
    harness.sent()
    harness.follow(term=2, leader="n3", prev=(5, 2))
    harness.follow(term=2, leader="n3", prev=(9, 2))
    return [message["next_node_idx"] for message in harness.sent("n3", "next_node_idx")]


def test_pipelined_mismatches_both_ask_for_the_entry_after_the_commit_index():
    assert indexes_requested_after_mismatches() == [4, 4]


def test_without_reset_order_pipelined_mismatches_contradict_each_other():
    assert indexes_requested_after_mismatches("reset-order") == [5, 6]


# snapshot-cap: snapshots are sent in bounded steps and count only once installed.


def uncommitted_tail(*without):
    """n1 has the uncommitted entries 2 to 5 of a previous leader; n3 leads the next term."""
    harness = acknowledged_follower(*without)
    harness.step()
    assert harness.engine.commit_index == 1
    return harness


def send_snapshot(harness, encoded, parts=3, term=2, commit=9):
    """Deliver a snapshot from n3 in `parts` chunks, followed by the empty last chunk."""
    size = len(encoded) // parts + 1
    chunks = [encoded[at : at + size] for at in range(0, len(encoded), size)]
    for number, chunk in enumerate([*chunks, b""]):
        is_last = number == len(chunks)
        harness.receive(
            "n3",
            "append_entries",
            term=term,
            commit_index=commit,
            serialized=(chunk, number == 0, is_last),
            stamp=term,
        )


def acknowledgements(harness):
    """Return the acknowledgements sent to n3, excluding keepalives."""
    return [message for message in harness.sent("n3", "next_node_idx") if message["success"]]


def snapshot(index, term, values='["snapshot"]'):
    """Encode a snapshot up to `index`. It carries its last two entries."""
    return encode_snapshot((entry(index - 1, term), entry(index, term)), values.encode())


@pytest.mark.parametrize(
    ("without", "commit"), [((), 1), (("snapshot-cap",), 5)], ids=["patched", "unpatched"]
)
def test_a_snapshot_that_is_not_installed_yet_commits_nothing_only_with_the_patch(without, commit):
    harness = uncommitted_tail(*without)
    harness.receive("n3", "append_entries", term=2, commit_index=9, serialized=None, stamp=2)
    assert harness.engine.commit_index == commit
    first = (b"x", True, False)
    harness.receive("n3", "append_entries", term=2, commit_index=9, serialized=first, stamp=2)
    assert harness.engine.commit_index == commit


def test_an_installed_snapshot_replaces_state_and_log_and_is_acknowledged():
    harness = uncommitted_tail()
    harness.sent()
    send_snapshot(harness, snapshot(index=8, term=2))
    assert harness.machine.values == ["snapshot"]
    assert harness.log() == [(7, 2), (8, 2)]
    assert (harness.engine.commit_index, harness.engine.applied_index) == (8, 8)
    (ack,) = acknowledgements(harness)
    assert ack["next_node_idx"] == 9


@pytest.mark.parametrize(
    ("without", "acks"), [((), 0), (("snapshot-cap",), 1)], ids=["patched", "unpatched"]
)
def test_only_the_patch_keeps_a_corrupt_snapshot_from_being_acknowledged(without, acks):
    harness = uncommitted_tail(*without)
    harness.sent()
    encoded = bytearray(snapshot(index=8, term=2))
    encoded[-1] ^= 1
    send_snapshot(harness, bytes(encoded), commit=1)
    assert harness.machine.values == []
    assert harness.log()[-1] == (5, 1)
    assert len(acknowledgements(harness)) == acks


def test_a_snapshot_the_machine_cannot_restore_is_never_acknowledged(caplog):
    harness = uncommitted_tail()
    harness.sent()
    send_snapshot(harness, snapshot(index=8, term=2, values="not json"))
    assert [record.getMessage() for record in caplog.records] == [
        "snapshot_refused why='not restored'"
    ]
    assert harness.log()[-1] == (5, 1)
    assert harness.engine.applied_index == 1
    assert acknowledgements(harness) == []


def test_a_snapshot_of_existing_entries_keeps_later_ones(caplog):
    harness = acknowledged_follower()
    send_snapshot(harness, snapshot(index=4, term=1), term=1)
    assert caplog.records == []  # no error is logged
    assert harness.log()[-1] == (5, 1)  # acknowledged, and so possibly committed
    assert harness.engine.commit_index == 4
    ack = harness.sent("n3", "next_node_idx")[-1]
    assert (ack["next_node_idx"], ack["success"]) == (5, True)
    harness.step()
    assert harness.machine.values == ["x", "x", "x"]


def test_a_snapshot_replaces_entries_that_have_its_index_but_another_term():
    harness = uncommitted_tail()
    send_snapshot(harness, snapshot(index=4, term=2))
    harness.step()
    assert harness.machine.values == ["snapshot"]
    assert harness.log() == [(3, 2), (4, 2)]


def test_without_snapshot_cap_a_redundant_snapshot_drops_acknowledged_entries():
    harness = acknowledged_follower("snapshot-cap")
    send_snapshot(harness, snapshot(index=4, term=1), term=1)
    assert harness.log()[-1] == (4, 1)


def compact(harness):
    for _ in range(4):
        harness.step()
    assert harness.engine.first_index > 2
    harness.sent()


def test_a_leader_sends_a_bounded_number_of_snapshot_chunks_in_one_step():
    harness = Harness(compaction_min_entries=4)
    harness.lead()
    harness.raft.snapshots.chunk_bytes = 4
    for _ in range(12):
        harness.propose(b"0123456789")
    harness.step()
    harness.acknowledge("n2")
    harness.step()
    assert [error for _, error in harness.results] == [SUCCESS] * 12
    compact(harness)
    harness.acknowledge("n3", index=1, reset=True, success=False)  # n3 has nothing
    chunks_by_step = []
    for _ in range(30):
        harness.now += 0.03
        harness.step()
        chunks_by_step.append(
            [m for m in harness.sent("n3", "append_entries") if "serialized" in m]
        )
    content = b"".join(m["serialized"][0] for step_chunks in chunks_by_step for m in step_chunks)
    assert max(map(len, chunks_by_step)) <= 9  # eight chunks, and possibly the empty last one
    assert sum(map(len, chunks_by_step)) > 20  # so the snapshot needed several steps
    assert content[: len(harness.raft.snapshots._encoded)] == harness.raft.snapshots._encoded


@pytest.mark.parametrize("without", [(), ("snapshot-cap",)], ids=["patched", "unpatched"])
def test_only_the_patch_prevents_a_busy_loop_while_a_snapshot_is_pending(without):
    harness = Harness(*without, compaction_min_entries=4)
    harness.lead()
    for _ in range(12):
        harness.propose()
    harness.step()
    harness.acknowledge("n2")
    compact(harness)
    harness.raft.snapshots._encoded = None  # as while the first one is being made
    harness.acknowledge("n3", index=1, reset=True, success=False)
    harness.engine.replicate()
    empty = [m for m in harness.sent("n3", "append_entries") if "serialized" in m]
    if without:
        assert len(empty) > 100
    else:
        assert len(empty) == 1


def commit_and_compact(harness, count, *, rounds=4):
    """Commits entries with n2 alone, and lets the log be compacted."""
    for _ in range(count):
        harness.propose(b"0123456789")
    for _ in range(rounds):
        harness.step()
        harness.acknowledge("n2")


@pytest.mark.parametrize(
    ("without", "keeps_entries"),
    [((), True), (("snapshot-cap",), False)],
    ids=["patched", "unpatched"],
)
def test_a_slow_receiver_can_continue_from_its_snapshot(without, keeps_entries):
    harness = Harness(*without, compaction_min_entries=10)
    harness.lead()
    commit_and_compact(harness, count=15)
    snapshots, member = harness.raft.snapshots, Member("n3")
    first_snapshot_index = snapshots.index
    snapshots.chunk_bytes = 8
    _, is_first, _ = snapshots.getTransmissionData(member)  # starts the transfer
    assert is_first
    commit_and_compact(harness, count=15)
    assert snapshots.index > first_snapshot_index  # a newer snapshot was made meanwhile
    # The log must still continue the snapshot that is being sent.
    assert (harness.engine.first_index == first_snapshot_index - 1) is keeps_entries


def test_a_slow_receiver_does_not_make_the_log_grow_unbounded():
    harness = Harness(compaction_min_entries=10)
    harness.lead()
    commit_and_compact(harness, count=15)
    harness.raft.snapshots.chunk_bytes = 8
    harness.raft.snapshots.getTransmissionData(Member("n3"))
    for _ in range(20):
        commit_and_compact(harness, count=15)
        # Four times the compaction size, plus two batches.
        assert len(harness.engine.log) <= 4 * 10 + 2 * 15


def test_all_chunks_sent_to_a_receiver_belong_to_one_snapshot():
    harness = Harness(compaction_min_entries=10)
    harness.lead()
    commit_and_compact(harness, count=15)
    snapshots, member = harness.raft.snapshots, Member("n3")
    snapshots.chunk_bytes = 8
    encoded = snapshots._encoded
    parts = [snapshots.getTransmissionData(member)]
    commit_and_compact(harness, count=15)
    while not parts[-1][2]:  # until is_last
        parts.append(snapshots.getTransmissionData(member))
    assert b"".join(data for data, _, _ in parts) == encoded
    assert snapshots._encoded != encoded
