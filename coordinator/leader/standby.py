"""Keeps up to date, on every node, what the node needs to know if it becomes the leader."""

import asyncio
import logging
from typing import Final

from coordinator.core.ownership.trackers.cluster_restart import RestartGuard
from coordinator.leader.loop import LeaderLoop
from coordinator.runtime.clock import Clock
from coordinator.store.store import ReplicatedStore

log = logging.getLogger("coordinator.leader")

OBSERVE_S: Final = 0.25
"""Delay between a change and the scan for new timers, so that many changes share one scan."""


class Standby:
    """Feeds a `LeaderLoop`'s timers and restart guard from the applied entries."""

    def __init__(self, leader: LeaderLoop, store: ReplicatedStore, clock: Clock) -> None:
        self._store, self._clock, self._timers = store, clock, leader.timers
        has_journal = store.consensus.status().storage == "journal"
        self._guard = leader.restart = RestartGuard(has_journal=has_journal)
        self._is_scheduled = False
        leader.before_term = self._observe
        store.consensus.is_restarting = lambda: self._guard.holds_any(clock.monotonic())
        store.on_change(self._changed)

    def _changed(self) -> None:
        if self._store.consensus.applied_term != self._timers.term:
            self._observe()
        elif not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_later(OBSERVE_S, self._observe)

    def _observe(self) -> None:
        self._is_scheduled = False
        consensus, state, now = self._store.consensus, self._store.state, self._clock.monotonic()
        term = consensus.applied_term
        if term is None:
            return
        if self._guard.is_undecided and consensus.have_all_restarted:
            self._guard.begin(state, now)
            log.info("restart_hold_started namespaces=%d", len(state.namespaces))
        elif self._guard.is_undecided:
            self._guard.trust()
        self._guard.observe(state, now)
        self._timers.observe(state, term, now)
