"""Measures event loop lag, looks for lasting trouble, and sends systemd watchdog pings.

Pings are sent only while both the event loop and consensus make progress. They do not depend on
other nodes; otherwise a network partition would restart every node.
"""

from collections.abc import Callable
from typing import Final

from coordinator.consensus import Status
from coordinator.runtime.systemd import Notifier
from coordinator.runtime.ticker import TICK_S, Ticker
from coordinator.store.stats import NodeStats
from coordinator.store.symptoms import Symptoms

STATUS_EVERY_S: Final = 1.0
"""Minimum interval between updates of the systemd status line."""

PINGS_PER_TIMEOUT: Final = 3
"""Several pings per watchdog timeout, so that one late ping causes no restart."""


class Watchdog:
    """Measures event loop lag and pings systemd."""

    def __init__(
        self, stats: NodeStats, notifier: Notifier, status: Callable[[], Status], name: str
    ) -> None:
        self._stats = stats
        self._notifier = notifier
        self._status = status
        self._name = name
        self._status_line = ""
        self._status_at = self._pinged_at = float("-inf")
        self._symptoms = Symptoms(stats)
        self._ticker: Ticker | None = None

    def start(self) -> None:
        """Start ticking on the running event loop."""
        self._ticker = Ticker(self._tick)

    def stop(self) -> None:
        """Stop ticking."""
        if self._ticker is not None:
            self._ticker.cancel()

    def _tick(self, lag_s: float) -> None:
        now = self._stats.monotonic()
        self._stats.loop_lag.observe(lag_s)
        self._symptoms.update(now)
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
