"""Keeps keys in the order of their times, at 17 bytes each.

A heap cannot remove a key that leaves early, and a pair for each key would take four times the
memory. So times and keys are in parallel sorted lists, which are cut into short blocks.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Final

BLOCK_MAX: Final = 2_000

type Entry = tuple[int, str]
"""A time and a key."""


class TimeOrder:
    """A sorted set of entries."""

    __slots__ = ("_blocks", "_count", "_lasts")

    def __init__(self) -> None:
        self._blocks: list[tuple[array[int], list[str]]] = []
        self._lasts: list[Entry] = []  # the last entry of each block
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, at_ms: int, key: str) -> None:
        """Add an entry that is absent."""
        if not self._blocks:
            self._blocks.append((array("q"), []))
            self._lasts.append((at_ms, key))
        block, place = self._find(at_ms, key)
        times, keys = self._blocks[block]
        times.insert(place, at_ms)
        keys.insert(place, key)
        self._lasts[block] = times[-1], keys[-1]
        self._count += 1
        if len(keys) > BLOCK_MAX:
            half = len(keys) // 2
            halves = [(times[:half], keys[:half]), (times[half:], keys[half:])]
            self._blocks[block : block + 1] = halves
            self._lasts.insert(block, (times[half - 1], keys[half - 1]))

    def remove(self, at_ms: int, key: str) -> None:
        """Remove an entry that is present."""
        block, place = self._find(at_ms, key)
        times, keys = self._blocks[block]
        del times[place], keys[place]
        self._count -= 1
        if keys:
            self._lasts[block] = times[-1], keys[-1]
        else:
            del self._blocks[block], self._lasts[block]

    def starting_at(self, at_ms: int = 0, key: str = "") -> Iterator[Entry]:
        """Yield the entries from this one on. Any change invalidates the iterator."""
        if self._blocks:
            block, place = self._find(at_ms, key)
            for index in range(block, len(self._blocks)):
                times, keys = self._blocks[index]
                yield from ((times[at], keys[at]) for at in range(place, len(keys)))
                place = 0

    def count_until(self, at_ms: int) -> int:
        """Return the number of entries with this time or an earlier one."""
        return sum(bisect_right(times, at_ms) for times, _ in self._blocks)

    def _find(self, at_ms: int, key: str) -> tuple[int, int]:
        """Return the block in which the entry belongs, and its place there."""
        block = min(bisect_left(self._lasts, (at_ms, key)), len(self._lasts) - 1)
        times, keys = self._blocks[block]
        return block, bisect_left(keys, key, bisect_left(times, at_ms), bisect_right(times, at_ms))
