"""Limits the calls in progress at one executor."""

from typing import Final

from shard_coordinator.executor.calls.methods import Served
from shard_coordinator.link.call_frames import Ask

_HELD_BYTES_MAX: Final = 256 << 20  # of the requests in progress


class CallLimits:
    """Counts the calls that wait, and their bytes."""

    def __init__(self) -> None:
        self._held_bytes = 0

    def overload(self, served: Served, key: str) -> str:
        """Return why the executor cannot take another call for this key, if so."""
        if served.count >= served.limit:
            return f"its owner has {served.limit} calls in progress (`max_calls`)"
        if served.counts.get(key, 0) >= served.shard_limit:
            return f"the shard has {served.shard_limit} calls in progress (`max_calls_per_shard`)"
        if self._held_bytes >= _HELD_BYTES_MAX:
            return f"its owner has {_HELD_BYTES_MAX >> 20} MiB of requests in progress"
        return ""

    def add(self, served: Served, frame: Ask) -> None:
        """Count a call."""
        served.count += 1
        served.counts[frame.key] = served.counts.get(frame.key, 0) + 1
        self._held_bytes += len(frame.value)

    def remove(self, served: Served, frame: Ask) -> None:
        """Undo `add`."""
        served.count -= 1
        if count := served.counts.pop(frame.key) - 1:
            served.counts[frame.key] = count
        self._held_bytes -= len(frame.value)
