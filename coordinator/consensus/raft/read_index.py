"""Let a follower serve linearizable reads from its own state.

The follower asks the leader for its commit index, which the leader sends after a quorum has
confirmed it. The follower then waits until it has applied that index. One request is in flight at a
time, and reads that arrive meanwhile share the next: an earlier request proves nothing for them.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from coordinator.consensus.base.codec import Message, pack
from coordinator.consensus.base.interface import ConsensusError
from coordinator.consensus.raft.confirmations import Confirmations
from coordinator.consensus.raft.member import RaftMember
from coordinator.consensus.raft.probe import BUSY_CALLERS, PACE_S
from coordinator.consensus.transport.pool import LinkPool

TIMEOUT_S: Final = 0.5
"""Time limit of a round. A follower that lags more should leave its reads to the leader."""
CALLBACKS_MAX: Final = 64
"""Reads served per event loop iteration: about 2 ms."""


@dataclass(slots=True)
class PendingRead:
    """A read that waits for a round."""

    callback: Callable[[bool], None] | None

    def forget(self) -> None:
        """Cancel the callback."""
        self.callback = None


@dataclass(slots=True)
class _Round:
    leader: str
    term: int
    timer: asyncio.TimerHandle
    reads: list[PendingRead]
    index: int | None = None


class ReadIndex:
    """Both sides of the exchange, for one member."""

    def __init__(self, raft: RaftMember, links: LinkPool, confirmations: Confirmations) -> None:
        self._raft = raft
        self._links = links
        self._confirmations = confirmations
        self._loop = links.loop
        self._id = 0
        self._round: _Round | None = None
        self._next: list[PendingRead] = []
        self._next_at_s = 0.0
        self._finished: deque[tuple[PendingRead, bool]] = deque()
        links.handlers.update(read_index=self._on_request, read_index_ack=self._on_response)

    def request(self, callback: Callable[[bool], None]) -> PendingRead | None:
        """Call `callback` with whether this node has applied all that was committed before now.

        Returns None, without a call, if there is no leader that could be asked.
        """
        if self._leader() is None:
            return None
        read = PendingRead(callback)
        self._next.append(read)
        if self._round is None and len(self._next) == 1:
            self._schedule_round()
        return read

    def _leader(self) -> str | None:
        leader = self._raft.leader
        if leader is None or self._raft.is_quarantined or self._links.hello_of(leader) is None:
            return None
        return leader

    def _schedule_round(self) -> None:
        self._loop.call_later(max(0.0, self._next_at_s - self._loop.time()), self._start_round)

    def _start_round(self) -> None:
        reads, self._next = self._next, []
        leader = self._leader()
        if leader is None:
            self._complete(reads, is_current=False)
            return
        self._id += 1
        self._next_at_s = self._loop.time() + PACE_S if len(reads) >= BUSY_CALLERS else 0.0
        timer = self._loop.call_later(TIMEOUT_S, self._end_round)
        self._round = _Round(leader, self._raft.engine.term, timer, reads)
        self._links.send({leader: [pack({"type": "read_index", "id": self._id})]})

    def _on_request(self, peer: str, message: Message) -> None:
        # Respond only on this link. After a restart, the peer uses the same ids for later reads.
        link = self._links.up[peer]

        def respond(result: int | ConsensusError) -> None:
            response = {"type": "read_index_ack", "id": message["id"]}
            if not isinstance(result, ConsensusError):
                response.update(term=result, index=self._raft.engine.commit_index)
            link.write((pack(response),))

        try:
            self._confirmations.request(respond, TIMEOUT_S, 0.0)
        except ConsensusError as error:
            respond(error)

    def _on_response(self, peer: str, message: Message) -> None:
        current = self._round
        if current is None or (peer, message["id"]) != (current.leader, self._id):
            return
        if message.get("term") == current.term:
            current.index = message.get("index")
        else:
            self._end_round()

    def after_step(self) -> None:
        """End the round if its index is applied or its leader is gone."""
        current, engine = self._round, self._raft.engine
        if current is None:
            return
        if (self._leader(), engine.term) != (current.leader, current.term):
            self._end_round()
        elif current.index is not None and engine.applied_index >= current.index:
            self._end_round(is_current=True)

    def _end_round(self, *, is_current: bool = False) -> None:
        ended, self._round = self._round, None
        if ended is not None:
            ended.timer.cancel()
            self._complete(ended.reads, is_current=is_current)
            if self._next:
                self._schedule_round()

    def _complete(self, reads: list[PendingRead], *, is_current: bool) -> None:
        if not self._finished:
            self._loop.call_soon(self._run_callbacks)
        self._finished.extend((read, is_current) for read in reads)

    def _run_callbacks(self) -> None:
        try:
            for _ in range(min(CALLBACKS_MAX, len(self._finished))):
                read, is_current = self._finished.popleft()
                if read.callback is not None:
                    read.callback(is_current)
        finally:
            if self._finished:
                self._loop.call_soon(self._run_callbacks)
