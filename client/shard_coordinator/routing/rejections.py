"""Slows down a caller that is rejected again and again while a shard moves.

A caller may try a handoff's target, so it must learn of that target at once. But a caller that only
ever tries the owner would then retry without a pause until the handoff ends. Counting rejections by
key would not tell the two apart, because a busy key has many first rejections. So they are counted
by *caller*: a task, or a thread of the blocking kit.
"""

from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

_FIRST_GAP_S: Final = 0.001
GAP_MAX_S: Final = 0.05  # short, because an owner can serve again without a change of the table


class _Retry(NamedTuple):
    route: tuple[str, int]  # the key and the rejected epoch
    at: float
    gap_s: float  # until the next one


class Rejections:
    """The last rejection of each live caller."""

    def __init__(self) -> None:
        self._retries: Final[WeakKeyDictionary[object, _Retry]] = WeakKeyDictionary()

    def delay_s(self, caller: object, key: str, epoch: int, now: float) -> float:
        """Record a rejection, and return how long the caller should wait before it retries."""
        retry, last = _Retry((key, epoch), now, _FIRST_GAP_S), self._retries.get(caller)
        if last is not None and last.route == retry.route:
            due_at = min(last.at, now) + last.gap_s  # the last wait may have ended early
            retry = _Retry(last.route, max(now, due_at), min(2 * last.gap_s, GAP_MAX_S))
        self._retries[caller] = retry
        return retry.at - now
