"""Keeps each shard's last error for operators. No decision depends on it."""

from collections import OrderedDict
from typing import Final, NamedTuple

ERROR_CHARS_MAX: Final = 256
ERRORS_MAX: Final = 10_000
"""Shards whose last error is kept, in up to 5 MB."""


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

    def record(self, key: str, executor: str, text: str, at_ms: int) -> None:
        """Replace a shard's error, unless the new one is empty. It is kept as one short line."""
        if not text:
            return
        self._errors[key] = ShardError(one_line(text, ERROR_CHARS_MAX), executor, at_ms)
        self._errors.move_to_end(key)
        if len(self._errors) > ERRORS_MAX:
            self._errors.popitem(last=False)

    def get(self, key: str) -> ShardError | None:
        """The shard's last error, if this leader has seen one."""
        return self._errors.get(key)
