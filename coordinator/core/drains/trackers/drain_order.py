"""Orders the shards of drained executors by size, in slices.

A step examines only a window of each source's keys. Sorting within the windows is not enough: the
small shards of the first ones fill the other executors evenly, and a big one then fits nowhere.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from heapq import merge
from itertools import chain, filterfalse, islice
from typing import Final

from coordinator.core.state.namespace import NamespaceState

SLICE_SHARDS: Final = 2_000

Size = Callable[[str], float]


class BiggestFirst(Collection[str]):
    """A live view of an executor's keys that are in no handoff. Each kind of size takes turns."""

    def __init__(self, namespace: NamespaceState, executor: str, sizes: Sequence[Size]) -> None:
        self._namespace = namespace
        self._executor = executor
        self._order: dict[str, None] = {}
        self.sorting = _sort_into(self._order, [*namespace.owned(executor)], sizes)
        """Builds the order, and yields the number of keys that each slice has read."""

    def __contains__(self, key: object) -> bool:
        return key in self._namespace.owned(self._executor) and key not in self._namespace.in_flight

    def __len__(self) -> int:
        owned = self._namespace.owned(self._executor)
        return len(owned) - len(owned.keys() & self._namespace.in_flight.keys())

    def __iter__(self) -> Iterator[str]:
        owned = self._namespace.owned(self._executor)
        if len(self._order) > len(owned) + SLICE_SHARDS:  # or each step would skip all moved keys
            self._order = dict.fromkeys(filter(owned.__contains__, self._order))
        arrived_since = filterfalse(self._order.__contains__, owned)
        return filter(self.__contains__, chain(self._order, arrived_since))


def _sort_into(order: dict[str, None], keys: list[str], sizes: Sequence[Size]) -> Iterator[int]:
    runs_by_size: list[list[list[tuple[float, str]]]] = [[] for _ in sizes]
    for start in range(0, len(keys), SLICE_SHARDS):
        part = keys[start : start + SLICE_SHARDS]
        for runs, size in zip(runs_by_size, sizes, strict=True):
            runs.append(sorted((-size(key), key) for key in part))
        yield len(part)
    ranks = zip(*(merge(*runs) for runs in runs_by_size), strict=True)
    while rows := [*islice(ranks, SLICE_SHARDS)]:
        order.update((key, None) for row in rows for _, key in row)
        yield len(rows)


def sort_further(orders: Collection[BiggestFirst]) -> bool:
    """Sort for about one slice. Return whether all orders are complete."""
    done = 0
    for count in chain.from_iterable(order.sorting for order in orders):
        done += count
        if done > SLICE_SHARDS:
            return False
    return True
