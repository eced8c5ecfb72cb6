"""The patches that keep the Raft library out of its unbounded or faulty code paths.

A patch is one of our corrections to PySyncObj, the Raft library. `without` omits patches, to show
the defect that each corrects. `Harness` runs member n1 of three on a manual clock, and the test
plays n2 and n3. Its `engine` is the Raft library's object, with the term and the log. A log starts
with a placeholder and a leader appends a no-op, so the first proposal has index 3. The state
machine stores values in a list, and the result of a proposal is its position there, from 1.
`raft.fatal` is the reason why the node must exit.

Unless its arguments say otherwise, `receive_append` delivers entries from the leader n2 in term 1,
which follow the placeholder entry at index 1 and are not committed.
"""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from coordinator.consensus import ENTRY_BYTES_MAX, ApplyFailed, Overloaded, TooLarge
from coordinator.consensus.base.adapter import (
    DISCARDED,
    NOT_LEADER,
    SUCCESS,
    UNKNOWN_OUTCOME,
    Member,
)
from coordinator.consensus.base.codec import pack
from coordinator.consensus.base.interface import IN_FLIGHT_MAX
from coordinator.consensus.patches.engine import GROUP_WAIT_S
from coordinator.consensus.patches.safeguards import (
    APPEND_ENTRIES_MAX,
    APPENDS_PER_STEP_MAX,
    LOG_BYTES_MAX,
)
from tests.consensus.cluster import ListMachine
from tests.consensus.harness import REGULAR_COMMAND, Harness, ProposalResult, entry
from tests.consensus.snapshots import encode_snapshot_up_to

# journal-floor: the log never becomes empty. `deleteEntriesTo` deletes the entries before a list
# position (counted from 0, and not a log index), and `deleteEntriesFrom` those from it on.


DELETE_ALL_ENTRIES = pytest.mark.parametrize(
    "delete_all",
    [lambda log: log.deleteEntriesTo(99), lambda log: log.deleteEntriesFrom(0)],
    ids=["from the front", "from the end"],
)


@DELETE_ALL_ENTRIES
def test_deleting_the_whole_log_leaves_an_entry(delete_all):
    harness = Harness()
    harness.receive_append(entries=[entry(index=2, term=1), entry(index=3, term=1)])
    delete_all(harness.engine.log)
    assert len(harness.engine.log) >= 1
    harness.step()
    assert harness.raft.fatal is None


@DELETE_ALL_ENTRIES
def test_without_journal_floor_deleting_the_whole_log_is_fatal(delete_all):
    harness = Harness(without=["journal-floor"])
    harness.receive_append(entries=[entry(index=2, term=1), entry(index=3, term=1)])
    delete_all(harness.engine.log)
    assert len(harness.engine.log) == 0
    harness.advance(2.0)
    assert "tick fails" in harness.raft.fatal


def test_the_log_size_is_correct_after_any_truncation():
    harness = Harness()
    log = harness.engine.log
    placeholder_bytes = log.size_bytes
    harness.receive_append(
        entries=[entry(index=index, term=1, payload=b"12345") for index in range(2, 12)]
    )
    entry_bytes = 6  # a type byte and the payload
    assert log.size_bytes == placeholder_bytes + 10 * entry_bytes
    log.deleteEntriesFrom(6)  # keeps the placeholder and five entries
    assert log.size_bytes == placeholder_bytes + 5 * entry_bytes
    log.deleteEntriesTo(3)  # deletes the placeholder and two entries
    assert log.size_bytes == 3 * entry_bytes
    log.clear()
    assert log.size_bytes == 0


# total-apply: an exception in `apply` becomes the result of its entry.


class FailingMachine(ListMachine):
    def apply(self, index, payload):
        if payload == b"poison":
            raise ZeroDivisionError("poison")
        return super().apply(index, payload)


def commit_around_a_failing_entry(without=()):
    harness = Harness(without=without, machine=FailingMachine())
    harness.become_leader()
    for payload in (b"before", b"poison", b"after"):
        harness.propose(payload)
    harness.step()
    harness.receive_ack("n2")
    for _ in range(4):
        harness.step()
    return harness


def test_an_entry_that_raises_gets_a_result_and_the_next_is_applied():
    harness = commit_around_a_failing_entry()
    assert harness.machine.values == ["before", "after"]
    failed = ApplyFailed(4, "ZeroDivisionError: poison")  # at log index 4
    assert harness.proposal_results == [
        ProposalResult(value=1, code=SUCCESS),
        ProposalResult(value=failed, code=SUCCESS),
        ProposalResult(value=2, code=SUCCESS),
    ]
    assert harness.raft.fatal is None


def test_without_total_apply_one_entry_is_fatal():
    harness = commit_around_a_failing_entry(without=["total-apply"])
    assert harness.machine.values == ["before"]
    assert "tick fails" in harness.raft.fatal


# bounded: entries, proposals, batches and the log have size limits.


@pytest.mark.parametrize(
    ("without", "is_refused"), [((), True), (("bounded",), False)], ids=["patched", "unpatched"]
)
def test_a_payload_above_the_limit_is_refused_only_with_the_patch(without, is_refused):
    harness = Harness(without=without)
    harness.become_leader()
    harness.propose(b"x" * ENTRY_BYTES_MAX)
    with pytest.raises(TooLarge) if is_refused else nullcontext():
        harness.propose(b"x" * (ENTRY_BYTES_MAX + 1))


@pytest.mark.parametrize(
    ("without", "is_refused"), [((), True), (("bounded",), False)], ids=["patched", "unpatched"]
)
def test_one_proposal_too_many_is_refused_only_with_the_patch(without, is_refused):
    harness = Harness(without=without)
    harness.become_leader()
    callback = Mock()
    assert IN_FLIGHT_MAX == 20_000  # as documented
    harness.raft.propose(b"x", callback, in_flight=IN_FLIGHT_MAX - 1)
    with pytest.raises(Overloaded) if is_refused else nullcontext():
        harness.raft.propose(b"x", callback, in_flight=IN_FLIGHT_MAX)


@pytest.mark.parametrize(
    ("without", "is_refused"), [((), True), (("bounded",), False)], ids=["patched", "unpatched"]
)
def test_a_log_that_nobody_acknowledges_stops_growing_only_with_the_patch(without, is_refused):
    harness = Harness(without=without)
    harness.become_leader()
    assert LOG_BYTES_MAX == 256 << 20  # as documented
    harness.engine.log.size_bytes = LOG_BYTES_MAX + 1
    with pytest.raises(Overloaded) if is_refused else nullcontext():
        harness.propose()


def test_the_largest_entries_are_never_split():
    harness = Harness()
    harness.become_leader()
    for _ in range(4):
        harness.propose(b"x" * ENTRY_BYTES_MAX)
    harness.step()
    appends = harness.take_sent("n3", "append_entries")
    # A batch holds two of the largest entries.
    assert [len(message["entries"]) for message in appends] == [2, 2]
    # PySyncObj marks the pieces of a split entry with this field.
    assert not any("transmission" in message for message in appends)


@pytest.mark.parametrize(
    ("without", "sent"), [((), False), (("bounded",), True)], ids=["patched", "unpatched"]
)
def test_a_peer_that_does_not_read_is_sent_nothing_more_only_with_the_patch(without, sent):
    harness = Harness(without=without)
    harness.become_leader()
    # A peer is congested when the write buffer of its connection is too full.
    harness.raft.is_congested = lambda peer: peer == "n3"
    harness.propose()
    harness.step()
    assert len(harness.take_sent("n2", "append_entries")) == 1
    harness.receive_ack("n2")
    harness.propose()
    harness.step()
    assert bool(harness.take_sent("n3", "append_entries")) is sent
    harness.raft.is_congested = lambda _peer: False
    harness.advance(0.15)
    assert harness.take_sent("n3", "append_entries")
    assert Member("n3") in harness.engine.connected


def leader_with_lagging_follower(missing_entries, without=()):
    """Return a leader whose follower n3 has reconnected and lacks this many entries."""
    harness = Harness(without=without)
    harness.become_leader()
    harness.raft.link_closed("n3")
    index_at_disconnect = harness.engine.last_index
    for _ in range(missing_entries - 1):
        harness.propose()
    harness.step()
    harness.discard_sent()
    harness.now += GROUP_WAIT_S  # so that the next proposal is not held back for a group commit
    harness.raft.link_opened("n3")
    harness.receive_resend_request("n3", after_index=index_at_disconnect)
    harness.propose()  # the last missing entry, which makes the next step send appends
    return harness


ENTRIES_PER_STEP_MAX = APPENDS_PER_STEP_MAX * APPEND_ENTRIES_MAX


def step_and_take_append_sizes(harness):
    """Run a step, and return the number of entries in each append to n3."""
    harness.step()
    assert Member("n3") in harness.engine.connected
    return [len(append["entries"]) for append in harness.take_sent("n3", "append_entries")]


def test_a_backlog_is_sent_in_bounded_appends_over_several_steps():
    harness = leader_with_lagging_follower(missing_entries=2 * ENTRIES_PER_STEP_MAX + 1)
    full_step = [APPEND_ENTRIES_MAX] * APPENDS_PER_STEP_MAX
    for _ in range(2):
        assert step_and_take_append_sizes(harness) == full_step
        assert harness.raft.has_unsent_entries
    assert step_and_take_append_sizes(harness) == [1]
    assert not harness.raft.has_unsent_entries


def test_without_bounded_a_backlog_is_sent_in_one_step():
    backlog = 2 * ENTRIES_PER_STEP_MAX + 1
    harness = leader_with_lagging_follower(missing_entries=backlog, without=["bounded"])
    sizes = step_and_take_append_sizes(harness)
    assert sum(sizes) == backlog
    assert max(sizes) > APPEND_ENTRIES_MAX
    assert not harness.raft.has_unsent_entries


def test_a_paused_peer_that_disconnects_stays_disconnected():
    """To stop the library at the limit of a step, the patch marks the peer as disconnected.

    It undoes that afterwards, but must not do so for a peer whose link has really closed.
    """
    harness = leader_with_lagging_follower(missing_entries=2 * ENTRIES_PER_STEP_MAX)
    harness.step()
    assert harness.raft.has_unsent_entries
    harness.raft.link_closed("n3")
    harness.step()
    assert not harness.raft.has_unsent_entries
    assert Member("n3") not in harness.engine.connected


# once: proposals are never forwarded, and each gets exactly one result. Unpatched, a follower
# forwards a proposal to the leader in an `apply_command` message.


def test_a_proposal_queued_at_a_leader_change_is_refused_not_forwarded():
    harness = Harness()
    term = harness.become_leader()
    harness.propose()
    harness.receive_append(
        term=term + 1,
        leader="n3",
        prev_index=2,
        prev_term=term,
        entries=[entry(index=3, term=term + 1)],
    )
    harness.step()
    assert harness.proposal_results == [ProposalResult(value=None, code=NOT_LEADER)]
    assert harness.take_sent("n3", "apply_command") == []


def test_proposals_of_two_terms_at_one_index_each_get_their_own_result():
    harness = Harness()
    term = harness.become_leader()
    for payload in (b"a", b"b", b"c"):  # indexes 3 to 5
        harness.propose(payload)
    harness.step()
    harness.receive_append(
        term=term + 1,
        leader="n3",
        prev_index=2,
        prev_term=term,
        entries=[entry(index=3, term=term + 1)],
    )
    harness.become_leader()  # its no-op has index 4
    harness.propose(b"d")
    harness.step()
    harness.receive_ack("n2")
    harness.step()
    assert harness.machine.values == ["x", "d"]  # "x" is the entry of n3
    # "a", "b" and "c" were discarded, and "d" became the second value.
    assert harness.proposal_results == [
        *[ProposalResult(value=None, code=DISCARDED)] * 3,
        ProposalResult(value=2, code=SUCCESS),
    ]


def test_an_entry_of_an_earlier_term_is_committed_only_with_one_of_this_term():
    harness = Harness()
    term = harness.become_leader()
    harness.propose()
    harness.step()
    harness.engine.enter_term(term + 1, None)  # as a follower, with no vote given
    harness.win_election()
    harness.receive_ack("n2", index=3)  # the proposal of the earlier term
    harness.step()
    assert harness.engine.commit_index == 2
    assert harness.proposal_results == []
    harness.receive_ack("n2", index=4)  # this term's no-op
    harness.step()
    assert harness.engine.commit_index == 4
    assert harness.proposal_results == [ProposalResult(value=1, code=SUCCESS)]


@pytest.mark.parametrize(
    ("without", "appended"), [((), False), (("once",), True)], ids=["patched", "unpatched"]
)
def test_forwarded_commands_are_dropped_only_with_the_patch(without, appended):
    harness = Harness(without=without)
    harness.become_leader()
    harness.receive("n2", "apply_command", command=REGULAR_COMMAND + b"x")
    harness.step()
    assert (harness.engine.last_index == 3) is appended


@pytest.mark.parametrize(
    ("without", "expected"),
    [((), [ProposalResult(value=None, code=UNKNOWN_OUTCOME)]), (("once",), [])],
)
def test_a_proposal_that_a_snapshot_covers_gets_a_result_only_with_the_patch(without, expected):
    harness = Harness(without=without)
    term = harness.become_leader()
    harness.propose()
    harness.step()
    harness.receive_snapshot(
        encode_snapshot_up_to(index=8, term=term + 1), leader="n3", term=term + 1
    )
    harness.step()
    assert harness.engine.applied_index == 8
    assert harness.proposal_results == expected


# membership-gate: PySyncObj's own membership commands have no effect.

ADD_N4_COMMAND = b"\2" + pack(["add", "n4", "n4"])  # the first byte marks a membership command


@pytest.mark.parametrize(
    ("without", "members"),
    [((), {""}), (("membership-gate",), {"", "n4"})],
)
def test_only_the_patch_keeps_a_library_entry_from_changing_the_members(without, members):
    """We keep the members ourselves, so the library's `otherNodes` holds only the dummy ""."""
    harness = Harness(without=without)
    add_n4 = (ADD_N4_COMMAND, 2, 9)  # an entry is (command, index, term)
    harness.receive_append(term=9, entries=[add_n4], commit_index=2)
    harness.step()
    assert {node.id for node in harness.engine.otherNodes} == members
    assert harness.machine.values == []


def test_member_change_requests_from_peers_are_ignored():
    harness = Harness()
    harness.become_leader()
    harness.receive("n2", "apply_command", command=ADD_N4_COMMAND)
    harness.step()
    assert harness.raft.peers == ("n2", "n3")
    assert harness.engine.last_index == harness.engine.no_op_index
