"""Remembers which shards have just left this executor.

A request waits for a shard that is unknown here, because its sender may have learned of the shard's
arrival first. But just after a move it is the sender that is behind, and the wait would hold back
the receipt of a whole batch.
"""

import math
from collections import OrderedDict
from typing import Final

_RECENT_S: Final = 1.0


class Departures:
    """The keys whose stop has ended within the last second."""

    def __init__(self) -> None:
        self._left_at: Final[OrderedDict[str, float]] = OrderedDict()  # the oldest first

    def add(self, key: str, now: float) -> None:
        """Record that the shard has left, and forget the earlier ones."""
        self._left_at[key] = now
        self._left_at.move_to_end(key)
        while next(iter(self._left_at.values())) < now - _RECENT_S:
            self._left_at.popitem(last=False)

    def is_recent(self, key: str, now: float) -> bool:
        """Whether the shard has just left."""
        return now < self._left_at.get(key, -math.inf) + _RECENT_S
