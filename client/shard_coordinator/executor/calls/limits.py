"""Limits the calls in progress at one executor, so that stuck keys cannot refuse all others.

A limit on the total is not enough, because a stuck key's calls never end, and so take all of it.
Each default limit therefore has a reserve of half as much again. A key can use the reserve only
while it has far less than is left of that. A reserve inside the limit would refuse bursts that fit.

A `max_calls` that the program has set gets no reserve, because it may protect a resource.
"""

from typing import Final, Literal

from shard_coordinator.executor.calls.methods import Served
from shard_coordinator.link.call_frames import Ask

_CALLS_MAX: Final = 10_000  # of one method
_STREAMS_MAX: Final = 100_000
_HELD_BYTES_MAX: Final = 256 << 20  # of all requests
_KEY_SHARE: Final = 1 / 16  # of what is left of a reserve


class CallLimits:
    """Counts the calls that wait, and their bytes."""

    def __init__(self) -> None:
        self._held_bytes = 0
        self._bytes_by_key: Final[dict[str, int]] = {}

    def overload(self, served: Served, key: str) -> str:
        """Return why the executor cannot take another call for this key, if so."""
        count = served.counts.get(key, 0)
        if served.limit is None:
            limit = _STREAMS_MAX if served.is_stream else _CALLS_MAX
            is_full = served.count >= limit and count >= _allowance(served.count, limit)
        else:
            is_full = served.count >= served.limit
        if is_full:
            return f"its owner has {served.count} calls in progress (`max_calls`)"
        if count >= served.shard_limit:
            return f"the shard has {served.shard_limit} calls in progress (`max_calls_per_shard`)"
        if self._held_bytes < _HELD_BYTES_MAX:
            return ""
        if self._bytes_by_key.get(key, 0) >= _allowance(self._held_bytes, _HELD_BYTES_MAX):
            return f"its owner has {self._held_bytes >> 20} MiB of requests in progress"
        return ""

    def count(self, served: Served, frame: Ask, step: Literal[1, -1]) -> None:
        """Add a call, or remove it."""
        key, size = frame.key, step * (len(frame.value) + len(frame.metadata) + len(frame.trace))
        served.count += step
        if count := served.counts.pop(key, 0) + step:
            served.counts[key] = count
        self._held_bytes += size
        if held := self._bytes_by_key.pop(key, 0) + size:
            self._bytes_by_key[key] = held


def _allowance(total: int, limit: int) -> float:
    """Return how much one key may have, once the total has reached the limit."""
    return (limit * 3 // 2 - total) * _KEY_SHARE
