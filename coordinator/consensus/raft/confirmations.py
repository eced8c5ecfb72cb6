"""Track callers waiting for a leadership confirmation, and call them back or time them out.

Callbacks run after a step, so that their exceptions cannot disturb PySyncObj's tick.

Callbacks normally get only a small part of each iteration of the event loop, so that writes stay
fast. Once they are late, they get most of it. If executors are about to time out, the newest go
first, or the leader would serve only abandoned requests.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final

from coordinator.consensus.base.adapter import logger
from coordinator.consensus.base.interface import (
    IN_FLIGHT_MAX,
    ConsensusError,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ProbeTimeout,
)
from coordinator.consensus.raft.member import RaftMember

TIMEOUT_S: Final = 2.0
"""Default timeout of a confirmation. A probe takes milliseconds. After this long, another node
leads or soon will."""

NOTIFY_BUDGET_S: Final = 0.002
"""Time limit for callbacks per event loop iteration.

Without it, 15 heartbeats with 1,000 loads each blocked the loop for 50 ms.
"""

LATE_S: Final = 0.2
LATE_BUDGET_RATIO: Final = 9.0
LATE_BUDGET_MAX_S: Final = 0.1
"""Once a result has waited `LATE_S`, callbacks may take this many times as long as the rest of the
loop iteration did, up to a limit that causes no election.

The callbacks renew leases. With a fixed budget, bulk work that runs in every iteration would leave
them too little of the loop's time, and every executor would lose its lease.
"""

NEWEST_FIRST_S: Final = 2.0
"""Once a result has waited this long, the newest are delivered first. Executors are about to give
up on the oldest, and in arrival order each retry would be just as late."""

QUEUED_MAX_S: Final = 10.0
"""A result that has waited this long becomes an error, which frees its request."""

ConfirmationCallback = Callable[[int | ConsensusError], None]
"""Called once with the confirmed term or an error."""


def resolve(future: asyncio.Future[int], result: int | ConsensusError) -> None:
    """Complete `future` with a confirmation result, unless it is already done."""
    if future.done():
        return
    if isinstance(result, ConsensusError):
        future.set_exception(result)
    else:
        future.set_result(result)


class Confirmation:
    """A pending leadership confirmation."""

    __slots__ = ("_tracker", "callback", "deadline_s")

    def __init__(
        self, tracker: Confirmations, callback: ConfirmationCallback, deadline_s: float
    ) -> None:
        self._tracker = tracker
        self.callback = callback
        self.deadline_s = deadline_s

    def forget(self) -> None:
        """Cancel the callback."""
        self._tracker.drop(self)

    def complete(self, term: int | None) -> None:
        """Record the probe's result: the term, or None if this node does not lead."""
        self._tracker.complete(self, term)


class Confirmations:
    """The pending confirmations of one member."""

    def __init__(
        self, raft: RaftMember, monotonic: Callable[[], float], schedule_step: Callable[[], None]
    ) -> None:
        self._raft = raft
        self._monotonic = monotonic
        self._schedule_step = schedule_step
        self._round_timer: asyncio.TimerHandle | None = None
        self._round_due_s = 0.0
        self._waiting: dict[Confirmation, None] = {}
        self._completed: deque[tuple[Confirmation, int | None, float]] = deque()
        """Each undelivered confirmation, with its term and the time of its completion."""
        self._deferred: asyncio.Handle | None = None
        """Set while callbacks are deferred to the next loop iteration."""

    @property
    def backlog_s(self) -> float:
        """How long the oldest result has been waiting for its delivery."""
        return self._monotonic() - self._completed[0][2] if self._completed else 0.0

    def request(
        self, callback: ConfirmationCallback, timeout_s: float, patience_s: float
    ) -> Confirmation:
        """Join the next probe round, which may wait up to `patience_s` for more callers.

        Raises NotLeader, or Overloaded if too many confirmations are pending.
        """
        if not self._raft.engine.is_leader:
            raise NotLeader(self._raft.leader)
        if len(self._waiting) >= IN_FLIGHT_MAX:
            raise Overloaded(f"{len(self._waiting)} probes are waiting")
        now = self._monotonic()
        confirmation = Confirmation(self, callback, now + timeout_s)
        self._waiting[confirmation] = None
        self._raft.confirm(confirmation.complete, now + patience_s)
        self._schedule_round()
        return confirmation

    def _schedule_round(self) -> None:
        """Schedule a step for when the next probe round is due."""
        now = self._monotonic()
        due_s = self._raft.probe.due_s(now)
        if due_s == 0.0:
            self._schedule_step()
        elif due_s is not None and (self._round_timer is None or now + due_s < self._round_due_s):
            if self._round_timer is not None:
                self._round_timer.cancel()
            self._round_due_s = now + due_s
            self._round_timer = asyncio.get_running_loop().call_later(due_s, self._on_round_due)

    def _on_round_due(self) -> None:
        self._round_timer = None
        self._schedule_step()

    def drop(self, confirmation: Confirmation) -> None:
        """Remove a confirmation without calling its callback."""
        self._waiting.pop(confirmation, None)

    def complete(self, confirmation: Confirmation, term: int | None) -> None:
        """Queue a result for delivery after the step."""
        confirmation.deadline_s = inf  # confirmed in time, even if delivery is delayed
        self._completed.append((confirmation, term, self._raft.now))

    def notify(self, since: float) -> None:
        """Deliver queued results after the step that started at `since`.

        The step counts against `NOTIFY_BUDGET_S`. Once that is used up, delivery resumes in the
        next loop iteration.
        """
        if self._deferred is None:
            if (now := self._monotonic()) < since + NOTIFY_BUDGET_S:
                self._deliver_batch(since + NOTIFY_BUDGET_S)
            else:
                self._defer_delivery(now)
        self._schedule_round()

    def _defer_delivery(self, now: float) -> None:
        self._deferred = asyncio.get_running_loop().call_soon(self._resume_delivery, now)

    def _resume_delivery(self, deferred_at: float) -> None:
        self._deferred = None
        now, budget_s = self._monotonic(), NOTIFY_BUDGET_S
        if self._completed and now - self._completed[0][2] >= LATE_S:
            share_s = LATE_BUDGET_RATIO * (now - deferred_at)
            budget_s = max(budget_s, min(share_s, LATE_BUDGET_MAX_S))
        self._deliver_batch(now + budget_s)

    def _deliver_batch(self, until: float) -> None:
        completed = self._completed
        is_overloaded = bool(completed) and until - completed[0][2] >= NEWEST_FIRST_S
        while completed:
            confirmation, term, _ = completed.pop() if is_overloaded else completed.popleft()
            self._deliver(confirmation, NotLeader(self._raft.leader) if term is None else term)
            if (now := self._monotonic()) >= until:
                # Defer even if the queue is empty: later steps in this iteration may refill it.
                self._defer_delivery(now)
                return

    def expire(self, now: float) -> None:
        """Fail overdue probes with ProbeTimeout, and results queued too long with Overloaded."""
        while self._completed and now - self._completed[0][2] >= QUEUED_MAX_S:
            self._deliver(self._completed.popleft()[0], Overloaded("the leader is too busy"))
        late = [confirmation for confirmation in self._waiting if confirmation.deadline_s <= now]
        for confirmation in late:
            self._deliver(
                confirmation, ProbeTimeout("no majority confirmed the leadership in time")
            )

    def fail_all(self, reason: str) -> None:
        """Fail all pending confirmations with OutcomeUnknown."""
        self._completed.clear()
        for confirmation in list(self._waiting):
            self._deliver(confirmation, OutcomeUnknown(reason))

    def _deliver(self, confirmation: Confirmation, result: int | ConsensusError) -> None:
        if confirmation not in self._waiting:
            return
        del self._waiting[confirmation]
        try:
            confirmation.callback(result)
        except Exception:  # noqa: BLE001 - a callback must not break the link or the step
            logger.exception("listener_raised node=%s", self._raft.name)
