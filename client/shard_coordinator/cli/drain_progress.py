"""Decides when `--wait` for a drain ends: once the target is empty, and its shards work."""

import asyncio
from collections.abc import Sequence
from typing import Final

from shard_coordinator.cli import awaited_work, hosts
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli.session import Session
from shard_coordinator.views import DrainView

SETTLE_S: Final = 60.0  # how long to wait for the moved shards once the target is empty

_EXIT_CODES: Final = {"lost": cli_errors.STOP_FAILED, "failing": cli_errors.SHARDS_FAIL}

_View = DrainView | hosts.HostSummary


class DrainWait:
    """Decides from the polled views when a wait ends, and how."""

    def __init__(self, timeout_s: float) -> None:
        self._clock = asyncio.get_running_loop().time
        self._ends_at = self._clock() + timeout_s
        self.last: _View | None = None

    def update(self, view: _View) -> bool:
        """Take the latest view, and return whether the wait is over."""
        self.last = view
        if view.state != "drained" or view.result == "pending":
            return False
        self._ends_at = min(self._ends_at, self._clock() + SETTLE_S)
        return view.result not in ("starting", "failing") or self._clock() >= self._ends_at

    def finish(self, session: Session, status: int) -> int:
        """Print the warnings, and return the exit code that replaces `status`."""
        if (view := self.last) is None:
            return status
        if view.result != "ok":
            session.warn(view.warnings)
        if status != cli_errors.DONE:
            return status
        if view.result == "starting":
            session.warn([f"{view.shards_starting} moved shard(s) are still starting"])
        return _EXIT_CODES.get(view.result, status)


def describe_drain(view: _View, drains: Sequence[DrainView]) -> str:
    """Give the state, and what the drains wait for."""
    notes = sorted({shard.reason for drain in drains for shard in drain.blocked})
    if view.shards_failing:
        notes.append(f"{view.shards_failing} failing")
    if view.state == "drained" and view.shards_starting:
        notes.append(f"{view.shards_starting} starting")
    if view.state == "drained" and view.result == "unknown":
        notes.append("starts not checked: it began before all nodes ran 0.10.0")
    waiting = sorted((work for one in drains for work in one.waiting), key=lambda w: -w.oldest_s)
    work = awaited_work.describe(waiting, sum(drain.shards_waiting for drain in drains))
    return view.state + (f" ({', '.join(notes)})" if notes else "") + work
