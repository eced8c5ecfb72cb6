"""Finds a follower that would confirm its leadership quickly, for a leader that no longer does.

A leader cannot tell whether its own link is slow, or every link. It must not find out by handing
over: an established leader survives round trips at which no election succeeds, so the cluster
would be left without one. Instead, each follower measures its links to the other voters:

    leader -- measure --> follower -- echo, ROUNDS times --> the other voters
    leader <-- measure_ok -- follower, if a majority without the leader answered each in time

The leader measures its own links for one round too, and stays if they pass. With few executors, its
last confirmation may be seconds old, and extra ones would make heartbeats queue behind them.

The result is only advice. No guarantee depends on it.
"""

import asyncio
from dataclasses import dataclass, field
from typing import Final

from coordinator.consensus.base.codec import Message, pack
from coordinator.consensus.raft.member import RaftMember
from coordinator.consensus.transport.pool import LinkPool

ROUND_MAX_S: Final = 0.2
"""Less than a round trip with a TCP retransmission takes."""
ROUNDS: Final = 10
"""A link that loses packets rarely passes so many by chance."""
TIMEOUT_S: Final = 4.0


@dataclass(slots=True)
class _Measurement:
    leader: str
    request_id: int
    rounds_left: int = ROUNDS
    round_ends_s: float = 0.0
    answered: set[str] = field(default_factory=set)


class SuccessorSearch:
    """All three sides of the exchange, for one member."""

    def __init__(self, raft: RaftMember, links: LinkPool) -> None:
        self._raft = raft
        self._links = links
        self._request_id = self._echo_id = 0
        self._found: asyncio.Future[str] | None = None
        self._measurement: _Measurement | None = None
        links.handlers.update(
            measure=self._on_measure,
            measure_ok=self._on_measure_ok,
            echo=self._on_echo,
            echo_ack=self._on_echo_ack,
        )

    async def run(self) -> str | None:
        """Return the first follower that reports fast links, unless this node has them too."""
        self._request_id += 1
        self._found = found = self._links.loop.create_future()
        for peer in self._raft.peers:
            self._send(peer, "measure", self._request_id)
        self._measurement = own = _Measurement(self._raft.name, self._request_id, rounds_left=1)
        self._begin_round(own)
        await asyncio.sleep(ROUND_MAX_S)
        await asyncio.wait([found], timeout=TIMEOUT_S)
        return found.result() if found.done() and own.rounds_left else None

    def _on_measure_ok(self, peer: str, message: Message) -> None:
        if self._found is not None and not self._found.done() and message["id"] == self._request_id:
            self._found.set_result(peer)

    def _on_measure(self, peer: str, message: Message) -> None:
        if peer == self._raft.leader and self._can_vote() and not self._raft.is_outvoted:
            self._measurement = _Measurement(peer, message["id"])
            self._begin_round(self._measurement)

    def _begin_round(self, measurement: _Measurement) -> None:
        self._echo_id += 1
        measurement.round_ends_s = self._links.loop.time() + ROUND_MAX_S
        measurement.answered = {self._raft.name}
        for peer in self._raft.peers:
            if peer != measurement.leader:
                self._send(peer, "echo", self._echo_id)

    def _on_echo(self, peer: str, message: Message) -> None:
        if self._can_vote():
            self._send(peer, "echo_ack", message["id"])

    def _on_echo_ack(self, peer: str, message: Message) -> None:
        measurement = self._measurement
        if measurement is None or message["id"] != self._echo_id:
            return
        if self._links.loop.time() > measurement.round_ends_s:
            return
        measurement.answered.add(peer)
        if not self._raft.quorum.is_majority(measurement.answered):
            return
        measurement.rounds_left -= 1
        if measurement.rounds_left:
            self._begin_round(measurement)
            return
        self._measurement = None
        if measurement.leader != self._raft.name:
            self._send(measurement.leader, "measure_ok", measurement.request_id)

    def _can_vote(self) -> bool:
        raft = self._raft
        is_working = raft.disk_fault is None and not raft.is_quarantined
        return is_working and raft.name in raft.quorum.voters

    def _send(self, peer: str, kind: str, message_id: int) -> None:
        self._links.send({peer: [pack({"type": kind, "id": message_id})]})
