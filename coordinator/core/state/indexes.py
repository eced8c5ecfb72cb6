"""Helpers for indexes that group shard keys, for example by owner."""

from collections.abc import Mapping
from heapq import heapify, heappop
from typing import Final

from coordinator.core.model.shard import Shard

SORTED_MAX: Final = 2_000
"""Up to this many keys are sorted at once. A heap spreads the work for more over the batches."""


def index_add[Name](index: dict[Name, dict[str, None]], name: Name, key: str) -> None:
    """Add a key to a group. An existing key keeps its position."""
    index.setdefault(name, {})[key] = None


def index_remove[Name, Value](index: dict[Name, dict[str, Value]], name: Name, key: str) -> None:
    """Remove a key, and its group if that becomes empty. Raises KeyError if it is absent."""
    keys = index[name]
    del keys[key]
    if not keys:
        del index[name]


class KeyOrder:
    """Returns an executor's keys in sorted batches while its shards are reassigned.

    This is only a cache: sorting for each batch gives the same result in quadratic time. It holds
    one executor, because removals run one at a time.
    """

    __slots__ = ("_after", "_executor", "_front", "_heap", "_owned")

    def __init__(self, owned: Mapping[str, Mapping[str, object]]) -> None:
        """`owned` is the live index of keys by executor."""
        self._owned = owned
        self._reset()

    def _reset(self) -> None:
        self._executor: str | None = None
        self._after = ""
        self._front: list[str] = []
        self._heap: list[str] = []

    def first(self, executor: str, after: str, count: int) -> tuple[list[str], bool]:
        """Return the lowest `count` keys above `after`, and whether they are the last."""
        owned = self._owned.get(executor, {})
        if executor != self._executor or after < self._after:
            self._executor, self._front = executor, []
            self._heap = [key for key in owned if key > after]
            if len(self._heap) <= SORTED_MAX:
                self._front, self._heap = sorted(self._heap), []
            heapify(self._heap)
        front = [key for key in self._front if key > after and key in owned]
        while self._heap and len(front) <= count:
            key = heappop(self._heap)
            if key > after and key in owned:
                front.append(key)
        self._after, self._front = after, front
        if len(front) > count:
            return front[:count], False
        self._reset()
        return front, True

    def before_write(self, changes: Mapping[str, Shard | None]) -> None:
        """Drop the cache if the executor is empty or gains a key. Call before writing."""
        if self._executor is None:
            return
        owned = self._owned.get(self._executor, {})
        if not owned or any(
            shard is not None and shard.executor == self._executor and key not in owned
            for key, shard in changes.items()
        ):
            self._reset()
