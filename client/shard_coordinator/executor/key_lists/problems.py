"""The reasons why the shards do not follow a list, for the log and for operators."""

import asyncio
import heapq
import logging
import math
from collections.abc import Collection
from typing import Final

_log: Final = logging.getLogger("shard_coordinator.keys")

_LOG_AGAIN_S: Final = 60.0
_KEYS_NAMED_MAX: Final = 5


class Problems:
    """The current problems, by kind."""

    def __init__(self) -> None:
        self._current: Final[dict[str, tuple[str, float]]] = {}  # text, and time logged

    def text(self) -> str:
        """Describe all problems, or return nothing."""
        return "; ".join(text for text, _ in self._current.values())

    def report(self, kind: str, text: str, error: BaseException | None = None) -> None:
        """Set a problem, and log it now and then."""
        now = asyncio.get_running_loop().time()
        _, logged_at = self._current.get(kind, ("", -math.inf))
        if now >= logged_at + _LOG_AGAIN_S:
            _log.error("keys_not_followed cause=%s error=%s", kind, text, exc_info=error)
            logged_at = now
        self._current[kind] = text, logged_at

    def resolve(self, kind: str) -> None:
        """End a problem."""
        self._current.pop(kind, None)

    def set_keys(self, kind: str, keys: Collection[str], text: str) -> None:
        """Report that the keys "are `text`", or end the problem if there are none."""
        if keys:
            self.report(kind, f"{name_keys(keys)} {text}")
        else:
            self.resolve(kind)


def name_keys(keys: Collection[str]) -> str:
    """Begin a sentence about these keys."""
    named = [key[:40] for key in heapq.nsmallest(_KEYS_NAMED_MAX, keys)]
    return f"the key {named[0]!r} is" if len(keys) == 1 else f"{len(keys)} keys such as {named} are"
