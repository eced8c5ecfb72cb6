"""Measures event loop lag, looks for lasting trouble, and sends systemd watchdog pings.

Pings are sent only while both the event loop and consensus make progress. They do not depend on
other nodes; otherwise a network partition would restart every node.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from coordinator.consensus import Status
from coordinator.runtime.systemd import Notifier
from coordinator.store.stats import NodeStats
from coordinator.store.symptoms import Symptoms

TICK_S: Final = 0.1
"""Interval between lag measurements, well below the election timeout."""

STATUS_EVERY_S: Final = 1.0
"""Minimum interval between updates of the systemd status line."""

PINGS_PER_TIMEOUT: Final = 3
"""Several pings per watchdog timeout, so that one late ping causes no restart."""


class Watchdog:
    """The background task that measures event loop lag and pings systemd."""

    def __init__(
        self, stats: NodeStats, notifier: Notifier, status: Callable[[], Status], name: str
    ) -> None:
        self._stats = stats
        self._notifier = notifier
        self._status = status
        self._name = name
        self._status_line = ""
        self._status_at = self._pinged_at = float("-inf")
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the task on the running event loop."""
        self._task = asyncio.get_running_loop().create_task(self._run(), name="watchdog")

    async def stop(self) -> None:
        """Cancel the task and wait for it."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        monotonic = self._stats.monotonic
        symptoms = Symptoms(self._stats)
        while True:
            due = monotonic() + TICK_S
            await asyncio.sleep(TICK_S)
            now = monotonic()
            self._stats.loop_lag.observe(max(0.0, now - due))
            symptoms.update(now)
            if self._notifier.is_enabled:
                self.notify(now)

    def notify(self, now: float) -> None:
        """Send the watchdog ping and the status line, if they are due."""
        status = self._status()
        watchdog_s = self._notifier.watchdog_s
        if (
            watchdog_s is not None
            and now - self._pinged_at >= watchdog_s / PINGS_PER_TIMEOUT - TICK_S
            and status.stepped_age_s < watchdog_s / PINGS_PER_TIMEOUT
        ):
            self._notifier.alive()
            self._pinged_at = now
        if now - self._status_at >= STATUS_EVERY_S:
            line = describe(self._name, status)
            if line != self._status_line:
                self._notifier.status(line)
                self._status_line, self._status_at = line, now


def describe(name: str, status: Status) -> str:
    """Format the status line shown by `systemctl status`."""
    peers = f"{sum(peer.connected for peer in status.peers)} of {len(status.peers)} peers"
    leader = "no leader known" if status.leader is None else f"leader {status.leader}"
    disk = "" if status.disk_fault is None else f"; disk: {status.disk_fault}"
    return f"{name}: {status.role}, {leader}, term {status.term}, {peers} connected{disk}"
