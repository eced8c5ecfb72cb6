"""Decide when a member needs its next step if no input arrives, and wake it then.

An idle node's CPU time depends on how often it wakes. An idle leader therefore wakes only to send
heartbeats, and its followers only to respond. In every other state, a member ticks.

Heartbeats do not slow down in an idle cluster, because followers would then need longer to notice a
frozen leader.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from coordinator.consensus.raft.member import RaftMember
from coordinator.consensus.storage.snapshots import SLICE_EVERY_S

SYNC_POLL_S: Final = 0.01
"""Interval of the steps that check on a slow sync."""
IDLE_PINGS: Final = 2.5
"""A member ticks after this many ping intervals without contact, which is before any timeout."""
RESOLUTION_S: Final = 0.001
"""uvloop's timers can fire this much too early, and the step would then find nothing due."""


class StepTimer:
    """The one timer of a member. Call `update` after each step."""

    def __init__(self, raft: RaftMember, on_due: Callable[[], None]) -> None:
        self._raft: Final = raft
        self._on_due: Final = on_due
        self._handle: asyncio.TimerHandle | None = None
        self._due_s = 0.0

    def update(self) -> None:
        """Set the timer for the member's present state."""
        raft = self._raft
        tick_s = raft.config.tick_interval_s
        if self._handle is not None and self._due_s <= raft.now + tick_s:
            return  # a busy member takes many steps per tick
        due_s = next_step_at(raft)
        if self._handle is not None and due_s == self._due_s:
            return
        self.cancel()
        self._due_s = due_s
        raft.update_clock()  # the step may have waited for the disk
        delay_s = max(due_s - raft.now, RESOLUTION_S)
        self._handle = asyncio.get_running_loop().call_later(delay_s, self._fire)

    def cancel(self) -> None:
        """Stop the timer until the next `update`."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _fire(self) -> None:
        self._handle = None
        # After a stall, this lets the loop read its sockets before the step checks any timeout.
        asyncio.get_running_loop().call_soon(self._on_due)


def next_step_at(raft: RaftMember) -> float:
    """Return the time of the next step."""
    engine, now = raft.engine, raft.now
    next_tick_s = now + raft.config.tick_interval_s
    if raft.disk_fault is not None or raft.fatal is not None:
        return next_tick_s  # it sends nothing, so no deadline applies
    times = [max(next_tick_s, now + _idle_for_s(raft))]
    if engine.is_leader:
        times.append(engine.heartbeat_due_s + RESOLUTION_S)
    elif engine.election_deadline_s > now:
        times.append(engine.election_deadline_s + RESOLUTION_S)
    if raft.snapshots.is_working:
        times.append(now + SLICE_EVERY_S)
    if engine.log.is_syncing:
        times.append(now + SYNC_POLL_S)
    return min(times)


def _idle_for_s(raft: RaftMember) -> float:
    """How long the member needs no ticks if it hears nothing more."""
    age_s = raft.leader_contact_age_s
    if age_s is None or raft.leader is None or _has_work(raft):
        return 0.0
    return IDLE_PINGS * raft.config.ping_interval_s - age_s


def _has_work(raft: RaftMember) -> bool:
    engine = raft.engine
    return (
        raft.is_quarantined
        or engine.applied_index < engine.last_index
        or engine.log.has_unsynced_changes
        or raft.snapshots.is_sending
    )
