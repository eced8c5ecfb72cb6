"""Decides when `--wait` for a drain ends: once the target is empty, and its shards work."""

import asyncio
from collections.abc import Iterator, Sequence
from typing import Final

from shard_coordinator import errors
from shard_coordinator._support.action_warnings import backed_off_executors
from shard_coordinator._support.plurals import counted
from shard_coordinator.cli import awaited_work, hosts
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli.session import Session
from shard_coordinator.views import DrainView

SETTLE_S: Final = 60.0  # how long to wait for the moved shards once the target is empty

_EXIT_CODES: Final = {"lost": cli_errors.STOP_FAILED, "failing": cli_errors.SHARDS_FAIL}

_View = DrainView | hosts.HostSummary


class DrainWait:
    """Decides from the polled views when a wait ends, and how."""

    def __init__(self, timeout_s: float, *, is_strict: bool) -> None:
        self._clock = asyncio.get_running_loop().time
        self._deadline = self._settles_at = self._clock() + timeout_s
        self._is_strict = is_strict
        self._backoffs: list[str] = []
        self._result = "pending"
        self.last: _View | None = None

    def update(self, view: _View) -> bool:
        """Take the latest view, and return whether the wait is over."""
        self.last, self._result = view, view.result
        self._backoffs = [*_describe_backoffs(view)] if self._is_strict else []
        if self._backoffs and view.result in ("starting", "restored", "ok"):
            self._result = "failing"
        if view.state != "drained" or self._result == "pending":
            return False
        if self._is_strict and self._result == "starting":
            self._settles_at = self._deadline  # a failure after a slow start also gets time to end
            return False
        self._settles_at = min(self._settles_at, self._clock() + SETTLE_S)
        return self._result not in ("starting", "failing") or self._clock() >= self._settles_at

    def finish(self, session: Session, status: int) -> int:
        """Print the warnings, and return the exit code that replaces `status`."""
        if (view := self.last) is None:
            return status
        if view.result != "ok":
            session.warn(view.warnings)
        session.warn(self._backoffs)
        if status != cli_errors.DONE:
            return status
        if view.result == "starting":
            verb = "is" if view.shards_starting == 1 else "are"
            session.warn([f"{counted(view.shards_starting, 'moved shard')} {verb} still starting"])
        return _EXIT_CODES.get(self._result, status)


def _describe_backoffs(view: _View) -> Iterator[str]:
    """Name the backed-off executors. Raises `Conflict` if the view cannot give a strict result."""
    if isinstance(view, DrainView):
        drains = {"": view}
    else:
        drains = {f"{part.namespace}: ": part.drain for part in view.namespaces if part.drain}
    for prefix, drain in drains.items():
        if drain.backed_off is None:
            problem = "--strict needs release 0.11.0 or later on every node; the drain continues"
            raise errors.Conflict(problem, reason="conflict")
        if drain.result == "unknown":
            problem = f"drain {drain.id} has no result for --strict; undrain its target and repeat"
            raise errors.Conflict(problem, reason="conflict")
        if drain.backed_off:
            yield prefix + backed_off_executors(drain.backed_off)


def describe_drain(view: _View, drains: Sequence[DrainView]) -> str:
    """Give the state, and what the drains wait for."""
    notes = sorted({shard.reason for drain in drains for shard in drain.blocked})
    if view.shards_failing:
        notes.append(f"{view.shards_failing} failing")
    if view.shards_failed_once:
        notes.append(f"{view.shards_failed_once} failed once")
    if names := sorted({name for drain in drains for name in drain.backed_off or ()}):
        notes.append(f"{names[0]} backed off")
    if view.state == "drained" and view.shards_starting:
        notes.append(f"{view.shards_starting} starting")
    if view.state == "drained" and view.result == "unknown":
        notes.append("starts not checked: it began before all nodes ran 0.10.0")
    if view.result == "restored":
        notes.append("restored from a backup, so its earlier moves are not checked")
    waiting = sorted((work for one in drains for work in one.waiting), key=lambda w: -w.oldest_s)
    work = awaited_work.describe(waiting, sum(drain.shards_waiting for drain in drains))
    return view.state + (f" ({', '.join(notes)})" if notes else "") + work
