"""Splits the growth of a process's memory equally between its shards. It does no I/O.

`used` is always the number of bytes by which the process has grown since it first joined.

Simpler rules fail:

- Raising `max_shards` in measured steps: unequal tenants and late loading would still kill workers.
- Using the container's limit by default: each of several workers would claim all of it.
"""

import math
from collections import deque
from collections.abc import Collection
from typing import Final

LOADING_S: Final = 30.0  # the longest time that a new shard is given to load its state
_QUIET_MIN_S: Final = 1.0
_GROWTH_RATIO: Final = 0.02  # of what new shards have loaded; less does not count as loading
# These are parts of the ceiling.
_NOISE: Final = 0.02  # a smaller change of the total is not reported
_SWING: Final = 0.1  # by how much requests' buffers can make a process shrink and grow again
_SHORT: Final = 0.75  # idle shards end above this
_RELIEVED: Final = 0.7  # until the rest is this small


class MemoryShare:
    """Estimates the memory of one shard.

    CPython keeps memory that it has freed, and uses it again. Dividing the process's size by its
    shards would therefore make them swell as others leave, until they fit nowhere. So the share
    rises only by its part of the process's growth. While freed memory is kept, regaining a small
    loss is no growth, or each large request would raise the share a little further.

    After an update with any shard held, `bytes <= _bound`, and `bytes * held <= used`.
    """

    def __init__(self, ceiling: int) -> None:
        self.ceiling: Final = ceiling
        self.bytes = 0.0
        """The estimate: `min(_bound, used / held)`."""
        self._bound = 0.0
        """The highest plausible share. It rises by `growth / held`, and is at most
        `used / started`. That limit ignores starting shards, because a start may fail."""
        self._peak = 0.0
        """The size above which `used` counts as growth. It follows `used`, but after a fall it
        stays higher by the freed memory, `used - _bound * started`, and by at most `_SWING`."""
        self._has_grown_when_full = False
        """Whether the last update with a shard found growth, and `used` above the ceiling."""

    def update(self, used: int, *, held: int, started: int) -> None:
        """Follow a measurement. `held` also counts the shards that are starting or prepared."""
        if held:  # otherwise the growth counts for the next shards
            growth = max(0.0, used - self._peak)
            self._peak += growth
            self._bound = min(self._bound + growth / held, used / max(1, started))
            self.bytes = min(self._bound, used / held)
            self._has_grown_when_full = growth > 0 and used > self.ceiling
        freed = max(0.0, used - self._bound * started)
        self._peak = min(self._peak, used + min(freed, _SWING * self.ceiling))

    def shards_to_keep(self, held: int) -> int:
        """Return how many of the shards have room, if the others can end."""
        if self.bytes * held > _SHORT * self.ceiling:
            return max(1, math.floor(_RELIEVED * self.ceiling / self.bytes))
        # The share is too low if small shards have left, and large ones have stayed.
        return math.ceil(_RELIEVED * held) if self._has_grown_when_full else held


class ReportedSizes:
    """Decides when the coordinator is told a shard's share.

    The coordinator remembers a shard's size from its last owner. A new owner that reported its
    share before the state is loaded would look empty, and get more shards than fit. So new shards
    have no size until the process has stopped growing. A pause looks the same, so the less they
    have loaded, the longer the wait. Meanwhile they lower the others' share, whose size therefore
    falls only after `LOADING_S`.

    Each shard is either in `_new` or in `_sized`, and it never returns to `_new`.
    """

    def __init__(self, ceiling: int) -> None:
        self.size = 0
        """The size of every shard in `_sized`: the first share in `_peaks`, rounded up. Once it is
        above 0, it changes only if that changes the shards' total by more than `_NOISE`."""
        self._ceiling: Final = ceiling
        self._sized: Final[set[str]] = set()
        self._new: Final[dict[str, float]] = {}  # when each arrived, in that order
        self._peaks: Final[deque[tuple[float, float]]] = deque()
        """The time and value of each share of the last `LOADING_S` that exceeds all later ones.
        The first is thus the highest. They are forgotten when the new shards have loaded."""
        self._used = 0  # at the last update
        self._used_before_new = 0
        """`used` when `_new` was last empty. The growth since is what new shards have loaded."""
        self._level, self._level_at = 0, -math.inf
        """`used` and the time at the last arrival, or at the last growth by more than
        `_GROWTH_RATIO` of what was loaded. The process has been quiet since then."""

    def __len__(self) -> int:
        return len(self._sized) + len(self._new)

    def add(self, key: str, now: float) -> None:
        """Record a shard whose first callback begins."""
        if not self._new:
            self._used_before_new = self._used
        self._new[key] = now
        self._level, self._level_at = self._used, now

    def remove(self, key: str) -> None:
        """Record a shard that has stopped, or failed to start."""
        self._sized.discard(key)
        self._new.pop(key, None)

    def update(
        self, now: float, used: int, share: float, starting: Collection[str]
    ) -> Collection[str]:
        """Follow a measurement, and return the shards that must be given `size`."""
        self._used = used
        is_loaded = bool(self._new) and self._is_loaded(now, used)
        if is_loaded and not starting:
            self._peaks.clear()
        due = []
        for key, arrived_at in self._new.items():
            if not (is_loaded or used >= self._ceiling or now >= arrived_at + LOADING_S):
                break
            if key not in starting:
                due.append(key)
        for key in due:
            del self._new[key]
        self._sized.update(due)
        size = math.ceil(self._recent_peak(now, share))
        if self.size and abs(size - self.size) * len(self) <= _NOISE * self._ceiling:
            return due
        is_changed, self.size = size != self.size, size
        return self._sized if is_changed else due

    def _is_loaded(self, now: float, used: int) -> bool:
        """Whether the process has been quiet for `LOADING_S * room**3`, and at least a second.

        `room` is the part of the ceiling that the new shards have not filled. The cube shortens
        the wait quickly: it is 30 s if they have loaded nothing, 15 s at a fifth of the ceiling,
        and 4 s at half of it.
        """
        loaded = max(0, used - self._used_before_new)
        if used > self._level + _GROWTH_RATIO * loaded:
            self._level, self._level_at = used, now
        room = max(0.0, 1 - loaded / self._ceiling)
        return now >= self._level_at + max(_QUIET_MIN_S, LOADING_S * room**3)

    def _recent_peak(self, now: float, share: float) -> float:
        while self._peaks and self._peaks[-1][1] <= share:
            self._peaks.pop()
        self._peaks.append((now, share))
        while self._peaks[0][0] < now - LOADING_S:
            self._peaks.popleft()
        return self._peaks[0][1]
