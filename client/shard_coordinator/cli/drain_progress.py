"""Decides when `--wait` for a drain ends: once the target is empty, and its shards work."""

import asyncio
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from shard_coordinator import errors
from shard_coordinator._support.action_warnings import backed_off_executors
from shard_coordinator._support.drain_waits import SETTLE_S, wait_result
from shard_coordinator._support.plurals import counted
from shard_coordinator.cli import awaited_work, hosts
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli.session import Session
from shard_coordinator.views import DrainView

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
        self.last = view
        self._backoffs = [*_describe_backoffs(view)] if self._is_strict else []
        if view.state != "drained" or view.result == "pending":
            return False
        decide = partial(
            wait_result, view.result, is_strict=self._is_strict, has_backoffs=bool(self._backoffs)
        )
        if decide(has_settled=True) == "pending":
            self._settles_at = self._deadline  # a failure after a slow start also gets time to end
        else:
            self._settles_at = min(self._settles_at, self._clock() + SETTLE_S)
        self._result = decide(has_settled=self._clock() >= self._settles_at)
        return self._result != "pending"

    def finish(self, session: Session, status: int) -> int:
        """Print the warnings, and return the exit code that replaces `status`."""
        if (view := self.last) is None:
            return status
        if view.result != "ok":
            session.warn(view.warnings)
        session.warn(self._backoffs)
        if view.result == "starting":
            session.warn([*_describe_starts(view)])
        return _EXIT_CODES.get(self._result, status)


def _drains_by_prefix(view: _View) -> dict[str, DrainView]:
    """The view's drains, by the text with which a warning about each begins."""
    if isinstance(view, DrainView):
        return {"": view}
    return {f"{part.namespace}: ": part.drain for part in view.namespaces if part.drain}


def _describe_starts(view: _View) -> Iterator[str]:
    for prefix, drain in _drains_by_prefix(view).items():
        if count := drain.shards_starting:
            verb = "is" if count == 1 else "are"
            text = f"{prefix}{counted(count, 'moved shard')} {verb} still starting"
            more = ", ..." if count > len(drain.starting) else ""
            yield (
                f"{text}: {', '.join(map(repr, drain.starting))}{more}" if drain.starting else text
            )


def _describe_backoffs(view: _View) -> Iterator[str]:
    """Name the backed-off executors. Raises `Conflict` if the view cannot give a strict result."""
    for prefix, drain in _drains_by_prefix(view).items():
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
        notes.append(f"{names[0]} backed off or cut off")
    if view.state == "drained" and view.shards_starting:
        notes.append(f"{view.shards_starting} starting")
    if view.state == "drained" and view.result == "unknown":
        notes.append("starts not checked: it began before the upgrade")
    if view.result == "restored":
        notes.append("restored from a backup, so its earlier moves are not checked")
    waiting = sorted((work for one in drains for work in one.waiting), key=lambda w: -w.oldest_s)
    work = awaited_work.describe(waiting, sum(drain.shards_waiting for drain in drains))
    return view.state + (f" ({', '.join(notes)})" if notes else "") + work
