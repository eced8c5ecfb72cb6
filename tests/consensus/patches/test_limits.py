"""The patches that keep PySyncObj, the Raft library, out of its unbounded or faulty code paths.

`Harness` runs member n1 of three on a manual clock, and the test plays n2 and n3. Patch names
passed to `Harness` are left out, to show the defect that each patch corrects. A log starts with a
placeholder and a leader appends a no-op, so the first proposal has index 3. `harness.results` holds
(position of the value, result code) for each finished proposal, and `raft.fatal` is the reason why
the node must exit.

`follow` delivers an append from a leader, with entries built by `entry(index, term)`. `lead` makes
n1 the leader. `sent` returns the matching messages, and empties the whole outbox.
"""

import pytest

from coordinator.consensus import ENTRY_BYTES_MAX, ApplyFailed, Overloaded, TooLarge, UnknownEntry
from coordinator.consensus.base.adapter import (
    DISCARDED,
    NOT_LEADER,
    SUCCESS,
    UNKNOWN_OUTCOME,
    Member,
)
from coordinator.consensus.patches.engine import GROUP_WAIT_S
from coordinator.consensus.patches.limits import APPEND_ENTRIES_MAX, APPENDS_PER_STEP_MAX
from tests.consensus.cluster import ListMachine
from tests.consensus.harness import Harness, entry
from tests.consensus.patches.test_replication import send_snapshot, snapshot
from tests.consensus.snapshots import encode_snapshot

# journal-floor: the log never becomes empty.


@pytest.mark.parametrize(
    ("without", "is_fatal"), [((), False), (("journal-floor",), True)], ids=["patched", "unpatched"]
)
@pytest.mark.parametrize("cut", ["deleteEntriesTo", "deleteEntriesFrom"])
def test_truncating_past_the_end_is_harmless_only_with_the_patch(without, is_fatal, cut):
    harness = Harness(*without)
    harness.follow(entries=[entry(2, 1), entry(3, 1)])
    # Either call asks the log to delete all of its entries.
    getattr(harness.engine.log, cut)(0 if cut == "deleteEntriesFrom" else 99)
    if is_fatal:
        assert len(harness.engine.log) == 0
        harness.advance(2.0)
        assert "tick fails" in harness.raft.fatal
    else:
        assert len(harness.engine.log) >= 1
        harness.step()
        assert harness.raft.fatal is None


def test_the_log_size_is_correct_after_any_truncation():
    harness = Harness()
    log = harness.engine.log
    before = log.size_bytes
    harness.follow(entries=[entry(index, 1, b"12345") for index in range(2, 12)])
    assert log.size_bytes == before + 60  # 10 entries of 6 bytes: a type byte and the payload
    log.deleteEntriesFrom(6)
    assert log.size_bytes == before + 30  # the placeholder and 5 entries remain
    log.deleteEntriesTo(3)
    assert log.size_bytes == 18  # 3 entries remain
    log.clear()
    assert log.size_bytes == 0


# total-apply: an exception in `apply` becomes the result of its entry.


class FailingMachine(ListMachine):
    def apply(self, index, payload):
        if payload == b"poison":
            raise ZeroDivisionError("poison")
        return super().apply(index, payload)


def commit_around_a_failing_entry(*without):
    harness = Harness(*without, machine=FailingMachine())
    harness.lead()
    for payload in (b"before", b"poison", b"after"):
        harness.propose(payload)
    harness.step()
    harness.acknowledge("n2")
    for _ in range(4):
        harness.step()
    return harness


def test_an_entry_that_raises_gets_a_result_and_the_next_is_applied():
    harness = commit_around_a_failing_entry()
    assert harness.machine.values == ["before", "after"]
    failed = ApplyFailed(4, "ZeroDivisionError: poison")  # at log index 4
    assert harness.results == [(1, SUCCESS), (failed, SUCCESS), (2, SUCCESS)]
    assert harness.raft.fatal is None


def test_without_total_apply_one_entry_stops_the_node_and_it_says_so():
    harness = commit_around_a_failing_entry("total-apply")
    assert harness.machine.values == ["before"]
    assert "tick fails" in harness.raft.fatal


# bounded: entries, proposals, batches and the log have size limits.


@pytest.mark.parametrize(
    ("without", "refused"), [((), True), (("bounded",), False)], ids=["patched", "unpatched"]
)
def test_a_payload_above_the_limit_is_refused_only_with_the_patch(without, refused):
    harness = Harness(*without)
    harness.lead()
    harness.propose(b"x" * ENTRY_BYTES_MAX)
    if refused:
        with pytest.raises(TooLarge):
            harness.propose(b"x" * (ENTRY_BYTES_MAX + 1))
    else:
        harness.propose(b"x" * (ENTRY_BYTES_MAX + 1))


@pytest.mark.parametrize(
    ("without", "refused"), [((), True), (("bounded",), False)], ids=["patched", "unpatched"]
)
def test_one_proposal_too_many_is_refused_only_with_the_patch(without, refused):
    harness = Harness(*without)
    harness.lead()
    # The limit is 20,000 pending proposals. `print` stands in for a callback.
    harness.raft.propose(b"x", print, in_flight=19_999)
    if refused:
        with pytest.raises(Overloaded):
            harness.raft.propose(b"x", print, in_flight=20_000)
    else:
        harness.raft.propose(b"x", print, in_flight=20_000)


@pytest.mark.parametrize(
    ("without", "refused"), [((), True), (("bounded",), False)], ids=["patched", "unpatched"]
)
def test_a_log_that_nobody_acknowledges_stops_growing_only_with_the_patch(without, refused):
    harness = Harness(*without)
    harness.lead()
    harness.engine.log.size_bytes = (256 << 20) + 1  # just over the limit of 256 MiB
    if refused:
        with pytest.raises(Overloaded):
            harness.propose()
    else:
        harness.propose()


def test_the_largest_entries_are_never_split():
    harness = Harness()
    harness.lead()
    for _ in range(4):
        harness.propose(b"x" * ENTRY_BYTES_MAX)
    harness.step()
    appends = harness.sent("n3", "append_entries")
    # A batch holds two of the largest entries.
    assert [len(m["entries"]) for m in appends] == [2, 2]
    assert not any("transmission" in m for m in appends)  # PySyncObj's field for a split entry


@pytest.mark.parametrize(
    ("without", "sent"), [((), False), (("bounded",), True)], ids=["patched", "unpatched"]
)
def test_a_peer_that_does_not_read_is_sent_nothing_more_only_with_the_patch(without, sent):
    harness = Harness(*without)
    harness.lead()
    # A peer is congested when the write buffer of its connection is too full.
    harness.raft.is_congested = lambda peer: peer == "n3"
    harness.propose()
    harness.step()
    assert len(harness.sent("n2", "append_entries")) == 1
    harness.acknowledge("n2")
    harness.propose()
    harness.step()
    assert bool(harness.sent("n3", "append_entries")) is sent
    harness.raft.is_congested = lambda _peer: False
    harness.advance(0.15)
    assert harness.sent("n3", "append_entries")
    assert Member("n3") in harness.engine.connected


def leader_with_lagging_follower(*without, entries):
    """A leader, an up-to-date follower, and n3 with missing entries."""
    harness = Harness(*without)
    harness.lead()
    harness.raft.link_closed("n3")
    first = harness.engine.last_index
    for _ in range(entries - 1):
        harness.propose()
    harness.step()
    harness.sent()
    harness.now += GROUP_WAIT_S
    harness.raft.link_opened("n3")
    # n3 rejects an append, and asks for everything after `first`.
    harness.acknowledge("n3", first, reset=True, success=False)
    harness.propose()
    return harness


@pytest.mark.parametrize("without", [(), ("bounded",)], ids=["patched", "unpatched"])
def test_a_backlog_is_sent_in_batches_only_with_the_patch(without):
    total = 2 * APPENDS_PER_STEP_MAX * APPEND_ENTRIES_MAX + 1
    harness = leader_with_lagging_follower(*without, entries=total)
    sizes_by_step = []
    while not sizes_by_step or harness.raft.has_unsent_entries:
        harness.step()
        sizes_by_step.append([len(m["entries"]) for m in harness.sent("n3", "append_entries")])
        assert Member("n3") in harness.engine.connected
    sizes = [size for step_sizes in sizes_by_step for size in step_sizes]
    if without:
        assert len(sizes_by_step) == 1
        assert max(sizes) > APPEND_ENTRIES_MAX
    else:
        full = [APPEND_ENTRIES_MAX] * APPENDS_PER_STEP_MAX
        assert sizes_by_step == [full, full, [1]]
    assert sum(sizes) == total


def test_a_paused_peer_that_disconnects_stays_disconnected():
    """The patch pauses a peer by marking it as disconnected until the step ends."""
    harness = leader_with_lagging_follower(entries=2 * APPENDS_PER_STEP_MAX * APPEND_ENTRIES_MAX)
    harness.step()
    assert harness.raft.has_unsent_entries
    harness.raft.link_closed("n3")
    harness.step()
    assert not harness.raft.has_unsent_entries
    assert Member("n3") not in harness.engine.connected


# once: proposals are never forwarded, and each gets exactly one result.


def test_a_proposal_queued_at_a_leader_change_is_refused_not_forwarded():
    harness = Harness()
    term = harness.lead()
    harness.propose()
    harness.follow(term=term + 1, leader="n3", prev=(2, term), entries=[entry(3, term + 1)])
    harness.step()
    assert harness.results == [(None, NOT_LEADER)]
    assert harness.sent("n3", "apply_command") == []


def test_proposals_of_two_terms_at_one_index_each_get_their_own_result():
    harness = Harness()
    term = harness.lead()
    for payload in (b"a", b"b", b"c"):  # indexes 3 to 5
        harness.propose(payload)
    harness.step()
    harness.follow(term=term + 1, leader="n3", prev=(2, term), entries=[entry(3, term + 1)])
    harness.lead()  # its no-op has index 4
    harness.propose(b"d")
    harness.step()
    harness.acknowledge("n2")
    harness.step()
    assert harness.machine.values == ["x", "d"]  # "x" is the entry of n3
    # "a", "b" and "c" were discarded, and "d" became the second value.
    assert harness.results == [*[(None, DISCARDED)] * 3, (2, SUCCESS)]


def test_an_entry_of_an_earlier_term_is_committed_only_with_one_of_this_term():
    harness = Harness()
    term = harness.lead()
    harness.propose()
    harness.step()
    harness.engine.enter_term(term + 1, None)
    harness.win_election()
    harness.acknowledge("n2", index=3)  # the proposal of the earlier term
    harness.step()
    assert (harness.engine.commit_index, harness.results) == (2, [])
    harness.acknowledge("n2", index=4)  # this term's no-op
    harness.step()
    assert (harness.engine.commit_index, harness.results) == (4, [(1, SUCCESS)])


@pytest.mark.parametrize(
    ("without", "appended"), [((), False), (("once",), True)], ids=["patched", "unpatched"]
)
def test_forwarded_commands_are_dropped_only_with_the_patch(without, appended):
    harness = Harness(*without)
    harness.lead()
    harness.receive("n2", "apply_command", command=b"\0x")
    harness.step()
    assert (harness.engine.last_index == 3) is appended


@pytest.mark.parametrize(
    ("without", "expected"), [((), [(None, UNKNOWN_OUTCOME)]), (("once",), [])]
)
def test_a_proposal_that_a_snapshot_covers_is_answered_only_with_the_patch(without, expected):
    harness = Harness(*without)
    term = harness.lead()
    harness.propose()
    harness.step()
    send_snapshot(harness, snapshot(index=8, term=term + 1), term=term + 1)
    harness.step()
    assert harness.engine.applied_index == 8
    assert harness.results == expected


# membership-gate: PySyncObj's own membership commands have no effect.


@pytest.mark.parametrize(
    ("without", "members"),
    [((), {""}), (("membership-gate",), {"", "n4"})],
)
def test_only_the_patch_keeps_a_library_entry_from_changing_the_members(without, members):
    """The entry is PySyncObj's "add n4". The library's node list holds only a placeholder, ""."""
    harness = Harness(*without)
    harness.follow(
        term=9, leader="n2", prev=(1, 0), entries=[(b"\2\x93\xa3add\xa2n4\xa2n4", 2, 9)], commit=2
    )
    harness.step()
    assert {node.id for node in harness.engine.otherNodes} == members
    assert harness.machine.values == []


def test_member_change_requests_from_peers_are_ignored():
    harness = Harness()
    harness.lead()
    harness.receive("n2", "apply_command", command=b"\2" + b"\x93\xa3add\xa2n4\xa2n4")
    harness.step()
    assert harness.raft.peers == ("n2", "n3")
    assert harness.engine.last_index == harness.engine.no_op_index


# Data from a newer version.


class OlderMachine:
    """A state machine of an older version, which cannot read the entry `new`."""

    def __init__(self):
        self.values = []

    def apply(self, _index, payload):
        if payload == b"new":
            raise UnknownEntry("format 2")
        self.values.append(payload)

    def snapshot(self):
        return b""

    def restore(self, _data):
        raise AssertionError


class OlderSlicedMachine:
    """A state machine of an older version, which cannot read any snapshot."""

    def apply(self, _index, _payload):
        raise AssertionError

    def parts(self):
        return iter(())

    def prepare(self, parts):
        yield from ()
        raise UnknownEntry(f"format {len([*parts]) + 1}")


def test_a_node_exits_at_an_unreadable_entry():
    harness = Harness(machine=OlderMachine())
    harness.follow(entries=[entry(2, 1, b"a"), entry(3, 1, b"new"), entry(4, 1, b"b")], commit=4)
    harness.step()
    assert harness.raft.fatal == "entry 3 cannot be read: format 2"
    harness.step()
    assert harness.machine.values == [b"a"]
    assert harness.engine.applied_index == 2


def test_a_node_exits_at_an_unreadable_snapshot():
    harness = Harness(machine=OlderSlicedMachine())
    store = harness.raft.snapshots
    encoded = encode_snapshot((entry(4, 1), entry(5, 1)), b"x")
    store.setTransmissionData((encoded, True, False))  # (chunk, is_first, is_last)
    store.setTransmissionData((b"", False, True))
    store.read_slice()
    assert harness.raft.fatal == "a snapshot cannot be read: format 2"
    assert not store.is_received
