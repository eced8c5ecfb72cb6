"""Keeps each shard's last error for operators. No decision depends on it."""

import re
from collections import OrderedDict
from collections.abc import Mapping
from math import inf
from typing import Final, NamedTuple

from coordinator.core.failures.health.retries import MEMORY_S
from coordinator.core.state.namespace import NamespaceState

ERROR_CHARS_MAX: Final = 256
ERRORS_MAX: Final = 10_000
"""Shards whose last error is kept, in up to 5 MB."""

_FENCED_OUT: Final = re.compile(r" is at epoch ([0-9]{1,16}): the write with epoch ")


def fenced_epoch(error: str) -> int:
    """The store's epoch in the text of a `FencedOut`; otherwise 0.

    `Shard.report_failure` sends only the text, and no `fence_epoch`.
    """
    match = _FENCED_OUT.search(error)
    return int(match[1]) if match else 0


class FenceAhead(NamedTuple):
    """A shard whose fenced store has an epoch that this cluster had not issued."""

    key: str
    epoch: int
    reported_at: float


def one_line(text: str, chars_max: int) -> str:
    """Shorten and clean an executor's text. Rejecting its heartbeat would cost the lease."""
    text = text[:chars_max]
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else " " for char in text)


class ShardError(NamedTuple):
    """The error of a failed start or task."""

    text: str
    executor: str
    at_ms: int


class LastErrors:
    """The newest errors of one namespace, by shard key."""

    def __init__(self) -> None:
        self._errors: OrderedDict[str, ShardError] = OrderedDict()
        self._fenced: FenceAhead | None = None

    def record(self, key: str, executor: str, text: str, at_ms: int) -> None:
        """Replace a shard's error, unless the new one is empty. It is kept as one short line."""
        if not text:
            return
        self._errors[key] = ShardError(one_line(text, ERROR_CHARS_MAX), executor, at_ms)
        self._errors.move_to_end(key)
        if len(self._errors) > ERRORS_MAX:
            self._errors.popitem(last=False)

    def newest_on(self, since_ms: Mapping[str, int]) -> ShardError | None:
        """The newest error that any shard had on one of these executors, since its given time."""
        errors = reversed(self._errors.values())
        return next((one for one in errors if one.at_ms >= since_ms.get(one.executor, inf)), None)

    def get(self, key: str) -> ShardError | None:
        """The shard's last error, if this leader has seen one."""
        return self._errors.get(key)

    def record_fenced(self, key: str, epoch: int, now: float) -> None:
        """Record a fence that is ahead of the epoch counter. The highest recent one is kept."""
        known = self._fenced
        if known is None or epoch >= known.epoch or now - known.reported_at > MEMORY_S:
            self._fenced = FenceAhead(key, epoch, now)

    def fence_ahead(self, namespace: NamespaceState, now: float) -> FenceAhead | None:
        """The fence that was reported recently, until its shard has a higher epoch."""
        known = self._fenced
        if known is None or now - known.reported_at > MEMORY_S:
            return None
        shard = namespace.shards.get(known.key)
        return known if shard is not None and shard.epoch < known.epoch else None
