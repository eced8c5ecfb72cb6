"""Derives the figures from the workers' own records of starts, jobs and stops.

All workers append to one file, so its lines are in the order in which things happened.
"""

from collections import Counter
from dataclasses import dataclass


@dataclass(slots=True)
class Figures:
    """What has happened since a scene began."""

    restarts: int = 0
    longest_gap_s: float = 0.0
    """The longest that a tenant was without a task."""


class Ledger:
    """Workers are identified by their process IDs. A tenant's owner is the last to start it."""

    def __init__(self) -> None:
        self.figures = Figures()
        self.former_owner_jobs = 0
        self.up_at: dict[int, float] = {}
        """When each worker had finished its imports."""
        self.counts: Counter[int] = Counter()
        """How many tenants each worker runs as their owner."""
        self.last_start_at = 0.0
        self._owners: dict[str, int] = {}
        self._down_since: dict[str, float] = {}
        self._partial_line = ""

    def read(self, text: str) -> None:
        """Apply the next part of the file."""
        *lines, self._partial_line = (self._partial_line + text).split("\n")
        for at, pid, event, key in map(str.split, lines):
            is_owner = self._owners.get(key) == int(pid)
            if event == "up":
                self.up_at[int(pid)] = float(at)
            elif event == "start":
                self._start(key, int(pid), float(at))
            elif event == "stop" and is_owner:
                self._stop(key, float(at))
            elif event == "job":
                self.former_owner_jobs += not is_owner

    def record_loss(self, pid: int, at: float) -> None:
        """Count the tenants of a killed or unreachable worker as down."""
        for key, owner in self._owners.items():
            if owner == pid:
                self._stop(key, at)

    def _start(self, key: str, pid: int, at: float) -> None:
        if key in self._owners:
            self._stop(key, at)
            gap_s = at - self._down_since.pop(key)
            self.figures.restarts += 1
            self.figures.longest_gap_s = max(self.figures.longest_gap_s, gap_s)
        self._owners[key] = pid
        self.counts[pid] += 1
        self.last_start_at = at

    def _stop(self, key: str, at: float) -> None:
        if key not in self._down_since:
            self._down_since[key] = at
            self.counts[self._owners[key]] -= 1
