"""The patches that correct how the Raft library replicates entries.

A patch is one of our corrections to PySyncObj, the Raft library. `without` omits patches, to show
the defect that each corrects. `Harness` runs member n1 of three on a manual clock, and the test
plays n2 and n3. Its `engine` is the Raft library's object, with the term and the log. A log starts
with a placeholder (index 1, term 0) and a leader appends a no-op, so the first proposal has index
3. In the response to an append, `next_node_idx` is the next index that the follower needs. In any
message, `stamp` is the sender's term.

Unless its arguments say otherwise, `receive_append` delivers entries from the leader n2 in term 1,
which follow the placeholder entry at index 1 and are not committed.
"""

import pytest

from coordinator.consensus.base.adapter import Member
from tests.consensus.harness import Harness, entry

ENTRIES_2_TO_5 = [entry(index=index, term=1) for index in (2, 3, 4, 5)]


def follower_with_entries_2_to_5(without=()):
    """Return n1 after it has acknowledged these entries of n2 in term 1. None is committed."""
    harness = Harness(without=without)
    harness.receive_append(entries=ENTRIES_2_TO_5)
    assert harness.take_acked_indexes("n2") == [5]
    return harness


# prefix-match: only a real conflict truncates the log.


def test_a_late_resend_drops_no_acknowledged_entry():
    harness = follower_with_entries_2_to_5()
    harness.receive_append(entries=ENTRIES_2_TO_5[:2])
    assert harness.engine.last_index == 5
    # The resend ends at entry 3, so the response confirms no more than that.
    assert harness.take_acked_indexes("n2") == [3]


def test_without_prefix_match_a_late_resend_drops_acknowledged_entries():
    harness = follower_with_entries_2_to_5(without=["prefix-match"])
    harness.receive_append(entries=ENTRIES_2_TO_5[:2])
    assert harness.engine.last_index == 3


def test_an_old_empty_append_drops_nothing_and_commits_no_further_than_it_proves():
    harness = follower_with_entries_2_to_5()
    harness.receive_append(prev_index=3, prev_term=1, commit_index=5)
    assert harness.engine.last_index == 5
    assert harness.engine.commit_index == 3


def test_a_real_conflict_still_truncates_the_log():
    harness = follower_with_entries_2_to_5()
    harness.receive_append(term=2, leader="n3", entries=[ENTRIES_2_TO_5[0], entry(index=3, term=2)])
    assert harness.log_terms_by_index() == {1: 0, 2: 1, 3: 2}


def test_a_conflict_below_the_commit_index_is_fatal():
    harness = follower_with_entries_2_to_5()
    harness.receive_append(prev_index=5, prev_term=1, commit_index=5)
    harness.receive_append(term=2, leader="n3", entries=[entry(index=2, term=2)])
    assert harness.engine.last_index == 5
    assert "conflicts below the commit index" in harness.raft.fatal


@pytest.mark.parametrize(
    ("without", "expected"), [((), 9), (("prefix-match",), 5)], ids=["patched", "unpatched"]
)
def test_only_the_patch_keeps_a_partial_acknowledgement_from_lowering_the_next_index(
    without, expected
):
    harness = Harness(without=without)
    harness.become_leader()
    for _ in range(6):
        harness.propose()
    harness.step()
    assert harness.engine.next_index[Member("n2")] == 9  # entries 3 to 8 were sent
    harness.receive_ack("n2", index=4)
    assert harness.match_index_of("n2") == 4
    assert harness.engine.next_index[Member("n2")] == expected


# ack-term: acknowledgements count only in their term, and votes only once.


@pytest.mark.parametrize(
    ("without", "commit"), [((), 2), (("ack-term",), 3)], ids=["patched", "unpatched"]
)
def test_an_acknowledgement_of_another_term_commits_nothing_only_with_the_patch(without, commit):
    harness = Harness(without=without)
    term = harness.become_leader()
    harness.propose()
    harness.step()
    harness.receive_ack("n3", index=3, term=term + 7)
    harness.step()
    assert harness.engine.commit_index == commit


@pytest.mark.parametrize(
    ("without", "is_leader"), [((), False), (("ack-term",), True)], ids=["patched", "unpatched"]
)
def test_a_vote_that_comes_twice_counts_once_only_with_the_patch(without, is_leader):
    harness = Harness(size=5, without=["pre-vote", *without])
    harness.engine.set_election_deadline(0.0)  # it has passed, so the next step starts an election
    harness.step()
    term = harness.engine.term
    # Of five members, n1 needs the votes of two others.
    harness.receive("n2", "response_vote", term=term, stamp=term)
    harness.receive("n2", "response_vote", term=term, stamp=term)
    assert harness.engine.is_leader is is_leader
    harness.receive("n3", "response_vote", term=term, stamp=term)
    assert harness.engine.is_leader


def test_every_message_carries_the_term_of_its_sender():
    harness = Harness()
    harness.become_leader()
    harness.propose()
    harness.step()
    messages = harness.take_sent()
    assert messages
    assert {message["stamp"] for message in messages} == {harness.engine.term}


# reset-order: every mismatch is answered with the commit index plus one.


def indexes_requested_after_mismatches(without=()):
    """Return the index that n1 asks for after each of two appends that do not match its log."""
    harness = follower_with_entries_2_to_5(without)
    # Entry 3 is committed here. Entries 4 and 5 may still be replaced.
    harness.receive_append(prev_index=5, prev_term=1, commit_index=3)
    harness.discard_sent()
    harness.receive_append(term=2, leader="n3", prev_index=5, prev_term=2)
    harness.receive_append(term=2, leader="n3", prev_index=9, prev_term=2)
    return [message["next_node_idx"] for message in harness.take_append_responses("n3")]


def test_pipelined_mismatches_both_ask_for_the_entry_after_the_commit_index():
    assert indexes_requested_after_mismatches() == [4, 4]


def test_without_reset_order_pipelined_mismatches_contradict_each_other():
    # The library asks first for the mismatched entry, and then for the one after its last.
    assert indexes_requested_after_mismatches(without=["reset-order"]) == [5, 6]
