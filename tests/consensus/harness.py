"""A single `RaftMember` with a manual clock, whose peers are played by the test.

A new log holds one placeholder entry (index 1, term 0), and a new leader appends a no-op. After
`lead()`, the first proposal therefore has index 3. `next_node_idx` is PySyncObj's response to an
append, and `stamp` is the sender's term.
"""

import random

from coordinator.consensus import ConsensusConfig
from coordinator.consensus.base.adapter import Member
from coordinator.consensus.base.codec import decode_message
from coordinator.consensus.node import PATCHES
from coordinator.consensus.patches.base import RaftPatch
from coordinator.consensus.patches.durable import DurableLog
from coordinator.consensus.patches.quarantine import Quarantine
from coordinator.consensus.raft.member import RaftMember
from tests.consensus.cluster import ListMachine


class Harness:
    """Member n1 of three.

    `without` names patches (our corrections to PySyncObj) to omit. `admitted` skips the quarantine,
    in which a node that starts empty may not vote. `rig` is an extra patch. `results` collects
    (result, result code) for each finished proposal.
    """

    def __init__(
        self, *without, admitted=True, machine=None, rig=None, seed=1, disk=None, **settings
    ):
        names = {patch.name for patch in PATCHES}
        assert set(without) <= names, without
        left_out = set(without) | ({Quarantine.name} if admitted else set())
        self.now = 100.0
        self.machine = machine or ListMachine()
        composed = [patch for patch in PATCHES if patch.name not in left_out]
        patches = [patch(disk) if disk and patch is DurableLog else patch() for patch in composed]
        self.raft = RaftMember(
            ConsensusConfig(
                name="n1",
                peers={name: f"{name}:1" for name in ("n1", "n2", "n3")},
                api_url="",
                **settings,
            ),
            self.machine,
            [*patches, *([rig] if rig else [])],
            rng=random.Random(seed),
            clock=self.read,
        )
        self.engine = self.raft.engine
        for peer in ("n2", "n3"):
            self.raft.link_opened(peer)
        self.results = []

    def read(self):
        """The clock of the member."""
        self.now += 1e-5  # loops that wait for time to pass must end
        return self.now

    def advance(self, seconds, step_s=0.03):
        """Advance the clock in steps, with no messages from peers."""
        end = self.now + seconds
        while self.now < end:
            self.now += step_s
            self.step()

    def step(self):
        self.raft.step()

    def receive(self, peer, kind, **fields):
        self.raft.receive(peer, {"type": kind, **fields})

    def sent(self, peer=None, kind=None):
        """Empty the whole outbox, and return its messages that match `peer` and `kind`."""
        outbox = self.raft.take_outbox()
        return [
            message
            for target, frames in outbox.items()
            for message in map(decode_message, frames)
            if peer in (None, target) and kind in (None, message["type"])
        ]

    # Roles.

    def follow(self, term=1, leader="n2", entries=(), prev=(1, 0), commit=1):
        """Deliver an append from `leader`. `prev` is the (index, term) before `entries`."""
        self.receive(
            leader,
            "append_entries",
            term=term,
            commit_index=commit,
            entries=tuple(entries),
            prevLogIdx=prev[0],
            prevLogTerm=prev[1],
            stamp=term,
        )

    def win_election(self):
        """Win the next election with the votes of n2."""
        for _ in range(100):
            self.now += 0.03
            self.step()
            for message in self.sent("n2"):
                if message["type"] == "pre_vote":
                    fields = {"term": message["term"], "round": message["round"]}
                    self.receive("n2", "pre_vote_ok", **fields)
                elif message["type"] == "request_vote":
                    self.receive("n2", "response_vote", term=message["term"])
            if self.engine.is_leader:
                break
        assert self.engine.is_leader

    def lead(self):
        """Win the next election, and commit the term's first entry."""
        self.win_election()
        self.acknowledge("n2")
        self.step()
        assert self.raft.is_ready_leader
        self.sent()
        return self.engine.term

    def acknowledge(self, peer, index=None, term=None, *, reset=False, success=True):
        """Deliver a follower's acknowledgement, by default of the whole log."""
        self.receive(
            peer,
            "next_node_idx",
            next_node_idx=(index or self.engine.last_index) + 1,
            reset=reset,
            success=success,
            stamp=term or self.engine.term,
        )

    def propose(self, payload=b"x"):
        self.raft.propose(payload, lambda result, error: self.results.append((result, error)), 0)

    def match(self, peer):
        """Return the highest index that the leader knows `peer` to have."""
        return self.engine.match_index[Member(peer)]

    def log(self):
        """(index, term) of every entry kept."""
        return [(index, term) for _, index, term in self.engine.log[:]]


def entry(index, term, payload=b"x"):
    """Build a log entry in wire format. The first byte marks a regular command."""
    return (b"\0" + payload, index, term)


class Settings(RaftPatch):
    """Overrides PySyncObj settings for one test."""

    def __init__(self, **settings):
        self._settings = settings

    def prepare(self, options):
        options.settings.update(self._settings)
