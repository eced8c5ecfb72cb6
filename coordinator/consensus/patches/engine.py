"""A PySyncObj subclass that exposes its private state and overrides six private methods.

Contract tests check every private name used here against the installed version.
"""

import queue
import random
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final

from pysyncobj import SyncObj, SyncObjConf

from coordinator.consensus.base.adapter import (
    FOLLOWER,
    LEADER,
    NO_OP_ENTRY,
    REGULAR,
    CallbackTransport,
    Member,
    ResultCallback,
    read_clock,
)
from coordinator.consensus.base.membership import decode_entry
from coordinator.consensus.storage.memory_log import MemoryLog

APPLY_BUDGET_S: Final = 0.01
"""Time limit for applying entries in one step, so that a backlog does not block the event loop."""
APPLY_BATCH_ENTRIES: Final = 64
APPLY_BATCH_BYTES: Final = 16 << 10
"""Entries and bytes applied between two clock reads: one or two milliseconds of work."""


class _NoPoller:
    """Replaces the socket poller that PySyncObj calls on every tick. It has no sockets here."""

    def poll(self, timeout: float) -> None:
        pass


class ProposalQueue:
    """Replaces PySyncObj's command queue. It needs no lock because only one thread uses it."""

    def __init__(self, size_max: int) -> None:
        self._waiting: deque[Any] = deque()
        self._size_max = size_max

    def put_nowait(self, proposal: Any) -> None:
        """Add a proposal. Raises `queue.Full` at the limit."""
        if len(self._waiting) >= self._size_max:
            raise queue.Full
        self._waiting.append(proposal)

    def get_nowait(self) -> Any:
        """Remove and return the oldest proposal. Raises `queue.Empty`."""
        if not self._waiting:
            raise queue.Empty
        return self._waiting.popleft()


class Engine(SyncObj):  # type: ignore[misc]  # PySyncObj is untyped
    """PySyncObj with an injected log, snapshot store, transport and random generator."""

    def __init__(
        self,
        name: str,
        others: Iterable[Member],
        *,
        settings: dict[str, Any],
        transport: CallbackTransport,
        log: MemoryLog,
        snapshots: Any,
        rng: random.Random,
        apply: Callable[[int, bytes], object],
        may_campaign: Callable[[], bool],
    ) -> None:
        self._rng = rng
        self._apply = apply
        self._may_campaign = may_campaign
        self.sent = (0, 0)
        self.append_entries_max: int | None = None
        """Most entries per message (set by `limits.ResourceLimits`)."""
        self._is_paused = False
        self.call_soon: Callable[[Callable[[], None]], object] | None = None
        """Schedules a callback for the next event loop iteration. None without an event loop."""
        conf = SyncObjConf(**settings)
        super().__init__(
            Member(name),
            list(others),
            conf,
            nodeClass=Member,
            transport=transport,
        )
        self._SyncObj__serializer = snapshots
        self._SyncObj__commandsQueue = ProposalQueue(conf.commandsQueueSize)
        self._restore(log, snapshots.index)
        self._poller = _NoPoller()

    def _restore(self, log: MemoryLog, covered: int) -> None:
        """Resume from `log`. `covered` is the last index that the restored snapshot includes."""
        if not len(log):
            log.add(NO_OP_ENTRY, 1, 0)
        self._SyncObj__raftLog = log
        self._SyncObj__raftCurrentTerm = log.getCurrentTerm()
        self._SyncObj__votedForNodeId = log.getVotedForNodeId()
        if covered:
            self._SyncObj__raftCommitIndex = self._SyncObj__raftLastApplied = covered

    # Overrides of PySyncObj's private methods.

    def _SyncObj__generateRaftTimeout(self) -> float:
        conf = self._getConf()
        return float(self._rng.uniform(conf.raftMinTimeout, conf.raftMaxTimeout))

    def _SyncObj__doApplyCommand(self, command: bytes) -> object:
        # A regular entry is a zero byte followed by the payload. PySyncObj advances the applied
        # index after this call, hence the + 1.
        if command[0] != REGULAR:
            _, payload = decode_entry(command)
            return self._apply(self.applied_index + 1, payload) if payload else None
        return self._apply(self.applied_index + 1, command[1:])

    def _SyncObj__applyLogEntries(self) -> bool:
        # Apply committed entries for at most APPLY_BUDGET_S. The next step continues.
        if self._is_paused:
            return False
        committed = self.commit_index
        end_s = read_clock() + APPLY_BUDGET_S
        before = -1
        while before < self.applied_index < committed:
            before = self.applied_index
            self._SyncObj__raftCommitIndex = self._batch_end(committed)
            try:
                super()._SyncObj__applyLogEntries()
            finally:
                self._SyncObj__raftCommitIndex = committed
            if read_clock() >= end_s:
                self._pause()
                break
        return False  # RaftMember decides when to replicate

    def _pause(self) -> None:
        # One loop iteration can run many steps, so pause until the next iteration.
        if self.call_soon is not None:
            self._is_paused = True
            self.call_soon(self._resume)

    def _resume(self) -> None:
        self._is_paused = False

    def _batch_end(self, committed: int) -> int:
        """Return the last index to apply before the next clock read."""
        applied = self.applied_index
        if committed - applied <= 1:
            return committed
        position = applied + 1 - self.first_index
        size, count = 0, 0
        for entry in self.log[position : position + APPLY_BATCH_ENTRIES]:
            if applied + count >= committed or size > APPLY_BATCH_BYTES:
                break
            size += len(entry[0])
            count += 1
        return min(committed, applied + max(count, 1))

    def _SyncObj__connectedToAnyone(self) -> bool:
        # PySyncObj calls this only when the election deadline has passed, before it campaigns.
        return self._may_campaign()

    def _SyncObj__sendAppendEntries(self) -> None:
        self.sent = (self.last_index, self.commit_index)
        super()._SyncObj__sendAppendEntries()

    def _SyncObj__getEntries(
        self, fromIDx: int, count: int | None = None, maxSizeBytes: int | None = None
    ) -> list[Any]:
        # Without a count, PySyncObj copies the rest of the log for each message. The only other
        # caller without a count needs just the first two entries.
        entries: list[Any] = super()._SyncObj__getEntries(
            fromIDx, count or self.append_entries_max, maxSizeBytes
        )
        return entries

    # Accessors for PySyncObj's private state.

    def replicate(self) -> None:
        """Send each connected peer its missing entries, or a heartbeat."""
        self._SyncObj__sendAppendEntries()

    @property
    def log(self) -> MemoryLog:
        """The Raft log, which is never empty."""
        log: MemoryLog = self._SyncObj__raftLog
        return log

    @property
    def first_index(self) -> int:
        """Index of the oldest entry kept."""
        index: int = self._SyncObj__raftLog[0][1]
        return index

    @property
    def last_index(self) -> int:
        """Index of the newest entry."""
        index: int = self._SyncObj__raftLog[-1][1]
        return index

    @property
    def last_term(self) -> int:
        """Term of the newest entry."""
        term: int = self._SyncObj__raftLog[-1][2]
        return term

    def entry_term(self, index: int) -> int | None:
        """Return the term of an entry, or None if it is not in the log."""
        log = self._SyncObj__raftLog
        position = index - log[0][1]
        if 0 <= position < len(log):
            term: int = log[position][2]
            return term
        return None

    @property
    def term(self) -> int:
        """The current term."""
        term: int = self._SyncObj__raftCurrentTerm
        return term

    def enter_term(self, term: int, vote: str | None) -> None:
        """Set the term and vote, and become a follower with no known leader."""
        self._SyncObj__setCurrentTerm(term, vote)
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None

    def step_down(self) -> None:
        """Become a follower with no known leader, keeping the term and vote."""
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None

    def record_vote(self, name: str) -> None:
        """Record a vote for `name` in the current term."""
        self._SyncObj__setCurrentTerm(self.term, name)

    @property
    def role(self) -> int:
        """FOLLOWER, CANDIDATE or LEADER."""
        state: int = self._SyncObj__raftState
        return state

    @property
    def is_leader(self) -> bool:
        """Whether this node believes that it leads. Only a probe proves it."""
        return bool(self._SyncObj__raftState == LEADER)

    @property
    def leader(self) -> str | None:
        """The last leader this node followed in this term, or itself."""
        node = self._SyncObj__raftLeader
        return None if node is None else str(node.id)

    @property
    def commit_index(self) -> int:
        """Highest index known to be committed."""
        index: int = self._SyncObj__raftCommitIndex
        return index

    def advance_commit(self, index: int) -> None:
        """Advance the commit index to `index`, but not past the end of the log."""
        self._SyncObj__raftCommitIndex = max(self.commit_index, min(index, self.last_index))

    @property
    def applied_index(self) -> int:
        """Highest index applied to the state machine."""
        index: int = self._SyncObj__raftLastApplied
        return index

    @property
    def is_behind(self) -> bool:
        """Whether committed entries are waiting to be applied."""
        return self.applied_index < self.commit_index

    @property
    def no_op_index(self) -> int:
        """Index of the no-op entry that this node appended when it became leader."""
        index: int | None = self._SyncObj__noopIDx
        return index or 0

    @property
    def election_deadline_s(self) -> float:
        """When this follower will start an election."""
        deadline: float = self._SyncObj__raftElectionDeadline
        return deadline

    def set_election_deadline(self, deadline_s: float) -> None:
        """Set when this follower will start an election."""
        self._SyncObj__raftElectionDeadline = deadline_s

    @property
    def is_transfer_target(self) -> bool:
        """Whether the leader asked this node to start an election immediately."""
        return bool(self._SyncObj__transferInProgress)

    @property
    def connected(self) -> set[Member]:
        """Peers that PySyncObj sends to. Patches remove a peer to pause sending to it."""
        nodes: set[Member] = self._SyncObj__connectedNodes
        return nodes

    @property
    def next_index(self) -> dict[Member, int]:
        """On the leader, the next index to send to each peer."""
        indexes: dict[Member, int] = self._SyncObj__raftNextIndex
        return indexes

    @property
    def match_index(self) -> dict[Member, int]:
        """On the leader, the highest index known to be on each peer."""
        indexes: dict[Member, int] = self._SyncObj__raftMatchIndex
        return indexes

    @property
    def response_times(self) -> dict[Member, float]:
        """On the leader, when each peer last answered."""
        times: dict[Member, float] = self._SyncObj__lastResponseTime
        return times

    def discount_stall(self, stall_s: float) -> None:
        """Keep a leader from counting its own slow disk sync as silence from the peers."""
        conf = self._getConf()
        if self.is_leader and stall_s > conf.appendEntriesPeriod:
            for member in self.response_times:
                # Capped at the election timeout, after which another node may be leading.
                self.response_times[member] += min(stall_s, conf.raftMinTimeout)

    def pending_callbacks(self) -> dict[int, list[tuple[int, ResultCallback]]]:
        """Return (term, callback) of each pending proposal, by log index."""
        waiting: dict[int, list[tuple[int, ResultCallback]]] = self._SyncObj__commandsWaitingCommit
        return waiting

    def take_forwarded(self, request_id: int) -> ResultCallback | None:
        """Remove and return the callback of a command that PySyncObj is trying to forward."""
        callback: ResultCallback | None = self._SyncObj__commandsWaitingReply.pop(request_id, None)
        return callback
