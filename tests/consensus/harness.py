"""A single `RaftMember`, n1, with a manual clock. The test plays its peers n2, n3 and so on.

The member is built on PySyncObj, a Raft library, and on our corrections to it, called *patches*.
A new log holds one placeholder entry (index 1, term 0), and a new leader appends a no-op. After
`become_leader()`, the first proposal therefore has index 3. Messages are dictionaries, in which
`stamp` is the sender's term.

Tests of the patches use it to deliver messages in an exact order, without a network.
"""

import random
from collections.abc import Collection
from typing import Any, NamedTuple

from coordinator.consensus import ConsensusConfig
from coordinator.consensus.base.adapter import Member
from coordinator.consensus.base.codec import decode_message
from coordinator.consensus.node import PATCHES
from coordinator.consensus.patches.durable import DurableLog
from coordinator.consensus.patches.quarantine import Quarantine
from coordinator.consensus.raft.member import RaftMember
from tests.consensus.cluster import ListMachine

TICK_S = 0.03
"""The interval at which a real node runs a step when nothing else happens."""
REGULAR_COMMAND = b"\0"
"""The first byte of a command for the state machine."""


class ProposalResult(NamedTuple):
    """What the state machine returned, if anything, and the library's result code."""

    value: Any
    code: int


class SnapshotChunk(NamedTuple):
    """A piece of a snapshot, as sent in the field `serialized` of an append."""

    data: bytes
    is_first: bool
    is_last: bool


def entry(index, term, payload=b"x"):
    """Build a log entry in wire format."""
    return (REGULAR_COMMAND + payload, index, term)


class Harness:
    """Member n1 of a cluster of `size`, connected to all its peers.

    `without` names the patches to omit. In production, a node that starts empty is quarantined and
    may not vote. Here that applies only `with_quarantine`. `settings` go to `ConsensusConfig`.
    `machine` is the state machine, by default a list of the applied payloads. `disk` is a `SimDisk`
    that stores the log, so a second harness on the same disk is a restart.
    """

    def __init__(
        self,
        *,
        without: Collection[str] = (),
        with_quarantine=False,
        size=3,
        machine=None,
        disk=None,
        seed=1,
        **settings,
    ):
        assert set(without) <= {patch.name for patch in PATCHES}, without
        omitted = set(without) if with_quarantine else {*without, Quarantine.name}
        patches = [
            patch(disk) if disk and patch is DurableLog else patch()
            for patch in PATCHES
            if patch.name not in omitted
        ]
        addresses = {f"n{number}": f"n{number}:1" for number in range(1, size + 1)}
        self.now = 100.0
        self.machine = machine or ListMachine()
        self.raft = RaftMember(
            ConsensusConfig(name="n1", peers=addresses, api_url="", **settings),
            self.machine,
            patches,
            rng=random.Random(seed),
            clock=self._read_clock,
        )
        self.engine = self.raft.engine
        """The PySyncObj object, which holds the term, the log and the indexes."""
        for peer in self.raft.peers:
            self.raft.link_opened(peer)
        self.proposal_results: list[ProposalResult] = []

    def _read_clock(self):
        self.now += 1e-5  # loops that wait for time to pass must end
        return self.now

    def step(self):
        """Let the member run its timers, apply entries, sync its disk and queue messages."""
        self.raft.step()

    def advance(self, seconds, step_s=TICK_S):
        """Advance the clock in steps, with no messages from peers."""
        end = self.now + seconds
        while self.now < end:
            self.now += step_s
            self.step()

    # Messages from peers.

    def receive(self, peer, kind, **fields):
        self.raft.receive(peer, {"type": kind, **fields})

    def receive_append(
        self, *, term=1, leader="n2", entries=(), prev_index=1, prev_term=0, commit_index=1
    ):
        """By default, `entries` follow the placeholder, and none of them is committed."""
        self.receive(
            leader,
            "append_entries",
            term=term,
            commit_index=commit_index,
            entries=tuple(entries),
            prevLogIdx=prev_index,
            prevLogTerm=prev_term,
            stamp=term,
        )

    def receive_snapshot_chunk(self, chunk, *, leader, term, commit_index):
        self.receive(
            leader,
            "append_entries",
            term=term,
            commit_index=commit_index,
            serialized=chunk,
            stamp=term,
        )

    def receive_snapshot(self, encoded, *, leader, term, chunk_count=3, commit_index=9):
        """Deliver a snapshot in `chunk_count` chunks, followed by the empty last chunk."""
        size = len(encoded) // chunk_count + 1
        chunks = [
            SnapshotChunk(encoded[start : start + size], is_first=start == 0, is_last=False)
            for start in range(0, len(encoded), size)
        ]
        for chunk in [*chunks, SnapshotChunk(b"", is_first=False, is_last=True)]:
            self.receive_snapshot_chunk(chunk, leader=leader, term=term, commit_index=commit_index)

    def receive_ack(self, peer, *, index=None, term=None):
        """Deliver a follower's acknowledgement up to `index`, by default of the whole log."""
        self.receive(
            peer,
            "next_node_idx",
            next_node_idx=(index or self.engine.last_index) + 1,
            reset=False,
            success=True,
            stamp=term or self.engine.term,
        )

    def receive_resend_request(self, peer, *, after_index):
        """Deliver a follower's rejection of an append, which asks for the entries that it lacks."""
        self.receive(
            peer,
            "next_node_idx",
            next_node_idx=after_index + 1,
            reset=True,
            success=False,
            stamp=self.engine.term,
        )

    def receive_vote_request(self, peer, *, term):
        """Deliver the request of a candidate whose log is ahead of n1's: it ends at index 9."""
        self.receive(
            peer, "request_vote", term=term, last_log_index=9, last_log_term=term, stamp=term
        )

    # Messages to peers. Each of these methods empties the whole outbox.

    def take_sent(self, peer=None, kind=None):
        """Return the queued messages that match `peer` and `kind`."""
        messages = []
        for recipient, frames in self.raft.take_outbox().items():
            if peer in (None, recipient):
                messages += map(decode_message, frames)
        return [message for message in messages if kind in (None, message["type"])]

    def discard_sent(self):
        self.raft.take_outbox()

    def take_append_responses(self, peer):
        """Return acknowledgements (`success`), resend requests (`reset`) and keepalives."""
        return self.take_sent(peer, "next_node_idx")

    def take_acked_indexes(self, peer):
        """Return the highest index that each acknowledgement to `peer` confirms."""
        responses = self.take_append_responses(peer)
        return [response["next_node_idx"] - 1 for response in responses if response["success"]]

    def take_voted_terms(self, peer=None):
        """Return the term of each vote that n1 gave."""
        return [vote["term"] for vote in self.take_sent(peer, "response_vote")]

    # Leading.

    def win_election(self):
        """Win the next election with the votes of n2."""
        for _ in range(100):
            self.now += TICK_S
            self.step()
            for message in self.take_sent("n2"):
                if message["type"] == "pre_vote":
                    self.receive("n2", "pre_vote_ok", term=message["term"], round=message["round"])
                elif message["type"] == "request_vote":
                    self.receive("n2", "response_vote", term=message["term"])
            if self.engine.is_leader:
                break
        assert self.engine.is_leader
        self.step()  # syncs the term's no-op

    def become_leader(self):
        """Win the next election and commit the term's no-op. Return the term."""
        self.win_election()
        self.receive_ack("n2")
        self.step()
        assert self.raft.is_ready_leader
        self.discard_sent()
        return self.engine.term

    def propose(self, payload=b"x"):
        """Propose as if no other proposal were pending. The result goes to `proposal_results`."""

        def record_result(value, code):
            self.proposal_results.append(ProposalResult(value, code))

        self.raft.propose(payload, record_result, in_flight=0)

    def commit_one_by_one(self, count):
        """Propose `count` values, each of which n2 acknowledges before the next."""
        for number in range(count):
            self.propose(f"v{number}".encode())
            self.step()
            self.receive_ack("n2")
            self.step()

    # The log.

    def match_index_of(self, peer):
        """Return the highest index that the leader knows `peer` to have."""
        return self.engine.match_index[Member(peer)]

    def log_terms_by_index(self):
        return {index: term for _, index, term in self.engine.log[:]}
