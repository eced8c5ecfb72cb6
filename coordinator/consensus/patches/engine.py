"""A PySyncObj subclass that exposes its private state and overrides five private methods.

Proposals bypass PySyncObj's command queue, and are appended and applied here in batches. Contract
tests check every private name used here against the installed version.
"""

import random
from collections.abc import Callable, Iterable
from operator import itemgetter
from typing import Any, Final

from pysyncobj import SyncObj, SyncObjConf

from coordinator.consensus.base.adapter import (
    DISCARDED,
    FOLLOWER,
    LEADER,
    NO_OP_ENTRY,
    NOT_LEADER,
    REGULAR,
    SUCCESS,
    UNKNOWN_OUTCOME,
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
GROUP_WAIT_S: Final = 0.01
GROUP_ENTRIES: Final = 256
"""Proposals wait for the previous group to commit, so that more share a sync. They stop waiting
once that group is this old, or they are this many."""
_REGULAR_PREFIX: Final = bytes([REGULAR])


class _NoPoller:
    """Replaces the socket poller that PySyncObj calls on every tick. It has no sockets here."""

    def poll(self, timeout: float) -> None:
        pass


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
        self.heartbeat_due_s = 0.0
        """On the leader, when PySyncObj sends appends again, even without new entries."""
        self._heartbeat_interval_s: float = settings["appendEntriesPeriod"]
        self.append_entries_max: int | None = None
        """Most entries per message (set by `safeguards.ResourceLimits`)."""
        self._commands: list[bytes] = []
        self._callbacks: list[ResultCallback] = []
        """The proposals that are not appended yet."""
        self._group_due_s = 0.0
        self._waiting: dict[int, dict[int, ResultCallback]] = {}
        """The callbacks of appended proposals, by term and index."""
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

    def _SyncObj__applyLogEntries(self) -> bool:
        # Apply committed entries for at most APPLY_BUDGET_S. The next step continues.
        if self.is_behind and not self._is_paused:
            end_s = read_clock() + APPLY_BUDGET_S
            while self._apply_batch():
                if read_clock() >= end_s:
                    self._pause()
                    break
            self._waiting = {term: waiting for term, waiting in self._waiting.items() if waiting}
        return False  # RaftMember decides when to replicate

    def _apply_batch(self) -> bool:
        """Apply the entries between two clock reads. Return False if there were none."""
        first = self.applied_index + 1
        count = min(self.commit_index + 1 - first, APPLY_BATCH_ENTRIES)
        entries = self._SyncObj__getEntries(first, count) if count > 0 else ()
        apply, waiting, size = self._apply, [*self._waiting.items()], 0
        for command, index, term in entries:
            if command[0] == REGULAR:
                result = apply(index, command[1:])
            else:
                _, payload = decode_entry(command)
                result = apply(index, payload) if payload else None
            self._SyncObj__raftLastApplied = index
            for proposed_term, callbacks in waiting:
                callback = callbacks.pop(index, None)
                if callback is not None and proposed_term == term:
                    callback(result, SUCCESS)
                elif callback is not None:
                    callback(None, DISCARDED)
            size += len(command)
            if size > APPLY_BATCH_BYTES:
                break
        return bool(entries)

    def _pause(self) -> None:
        # One loop iteration can run many steps, so pause until the next iteration.
        if self.call_soon is not None:
            self._is_paused = True
            self.call_soon(self._resume)

    def _resume(self) -> None:
        self._is_paused = False

    def _SyncObj__connectedToAnyone(self) -> bool:
        # PySyncObj calls this only when the election deadline has passed, before it campaigns.
        return self._may_campaign()

    def _SyncObj__sendAppendEntries(self) -> None:
        self.sent = (self.last_index, self.commit_index)
        self.heartbeat_due_s = read_clock() + self._heartbeat_interval_s
        super()._SyncObj__sendAppendEntries()

    def _SyncObj__getEntries(
        self, fromIDx: int, count: int | None = None, maxSizeBytes: int | None = None
    ) -> list[Any]:
        # Without a count, PySyncObj copies the rest of the log for each message. The only other
        # caller without a count needs just the first two entries.
        count = count or self.append_entries_max
        entries: list[Any] = super()._SyncObj__getEntries(fromIDx, count)
        # PySyncObj's own size check is a Python loop, so it runs only if the limit is reached.
        if maxSizeBytes is not None and sum(map(len, map(itemgetter(0), entries))) >= maxSizeBytes:
            entries = super()._SyncObj__getEntries(fromIDx, count, maxSizeBytes)
        return entries

    # Proposals.

    def propose(self, payload: bytes, callback: ResultCallback) -> None:
        """Queue a proposal for `append_proposals`."""
        self._commands.append(_REGULAR_PREFIX + payload)
        self._callbacks.append(callback)

    @property
    def has_proposals(self) -> bool:
        """Whether proposals are waiting to be appended."""
        return bool(self._commands)

    def append_proposals(self) -> None:
        """Append the queued proposals as a group, or fail them if this node no longer leads."""
        if not self._commands or self._is_group_waiting():
            return
        self._group_due_s = read_clock() + GROUP_WAIT_S
        commands, self._commands = self._commands, []
        callbacks, self._callbacks = self._callbacks, []
        if self.is_leader:
            self.append(commands, callbacks)
        else:
            for callback in callbacks:
                callback(None, NOT_LEADER)

    def _is_group_waiting(self) -> bool:
        return (
            self.is_leader
            and self.commit_index < self.last_index
            and len(self._commands) < GROUP_ENTRIES
            and read_clock() < self._group_due_s
        )

    def append(self, commands: list[bytes], callbacks: list[ResultCallback]) -> None:
        """Append entries to a leader's log. Each callback receives its entry's result."""
        first, term = self.last_index + 1, self.term
        self.log.extend([(command, index, term) for index, command in enumerate(commands, first)])
        self._waiting.setdefault(term, {}).update(enumerate(callbacks, first))

    def fail_skipped(self) -> None:
        """Report an unknown outcome for the proposals that an installed snapshot covers."""
        applied = self.applied_index
        for callbacks in self._waiting.values():
            for index in [index for index in callbacks if index <= applied]:
                callbacks.pop(index)(None, UNKNOWN_OUTCOME)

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
