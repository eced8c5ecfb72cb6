"""Decides which calls of `misdirected` wait, so that a caller's loop is neither busy nor slow.

A caller may try a handoff's target, so it must learn of that target at once. But a caller that only
ever tries the owner would then retry without a pause until the handoff ends. Counting rejections by
key would not tell the two apart, because a busy key has many first rejections. So they are counted
by *caller*: a task, or a thread of the blocking kit.
"""

import math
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


class RecentRefresh:
    """Lets one refresh answer each key of a rejected batch, which its caller reports in turn.

    A key is answered only once, also if its caller has waited for that refresh. Its next rejection
    waits, or the caller's loop would spin, or use up its attempts before a failover ends.
    """

    def __init__(self, lasts_s: float) -> None:
        self._lasts_s: Final = lasts_s
        self._recorded_at = -math.inf
        self._answered: set[str] = set()

    def record(self, key: str, began_at: float, now: float) -> None:
        """Note that a caller has waited from `began_at` for a refresh that answered its key."""
        if began_at >= self._recorded_at:  # otherwise it has shared the recorded one
            self._recorded_at, self._answered = now, set()
        self._answered.add(key)

    def answers(self, key: str, now: float) -> bool:
        """Whether the key needs no refresh of its own."""
        if now >= self._recorded_at + self._lasts_s or key in self._answered:
            return False
        self._answered.add(key)
        return True
