"""Finds the shards that a drain cannot move."""

from collections.abc import Iterable
from math import inf
from typing import Final

from coordinator.core.model.shard import Shard
from coordinator.core.model.types import Executor
from coordinator.core.planner import Incremental
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import accepting, current_room

LISTED_MAX: Final = 100

SLICE_SHARDS: Final = 1_000
SHARD_WORK: Final = 5
"""The cost of examining one shard, in the unit of `Incremental`."""


class BlockedShards:
    """Reads the possible targets once, for any number of drains."""

    def __init__(self, namespace: NamespaceState) -> None:
        self._namespace = namespace
        self._has_target = any(map(namespace.accepts, namespace.executors.values()))
        room = current_room(namespace)
        self._limits = None if room is None else room.limits
        self._largest_fits = {} if room is None else room.largest_fits(accepting(namespace))
        """By pool, the most memory for which a target has room; `inf` without a ceiling."""

    def find(self, executors: Iterable[Executor]) -> Incremental[tuple[int, list[tuple[str, str]]]]:
        """Count the executors' blocked shards, and list the first keys with their reasons."""
        count, first = 0, list[tuple[str, str]]()
        for executor in executors:
            keys = self._keys_to_examine(executor.id)
            for start in range(0, len(keys), SLICE_SHARDS):
                batch = keys[start : start + SLICE_SHARDS]
                found = [
                    (shard.key, reason)
                    for shard in filter(None, map(self._namespace.shards.get, batch))
                    if shard.executor == executor.id and (reason := self.reason(shard))
                ]
                count, first = count + len(found), sorted(first + found)[:LISTED_MAX]
                yield SHARD_WORK * len(batch)
        return count, first

    def _keys_to_examine(self, executor: str) -> list[str]:
        namespace, owned = self._namespace, self._namespace.owned(executor).keys()
        every_shard_fits = all(memory == inf for memory in self._largest_fits.values())
        if self._has_target and every_shard_fits:
            return [*(owned & namespace.pinned.keys()) | (owned & namespace.in_flight.keys())]
        return [*owned]

    def reason(self, shard: Shard) -> str:
        """Return why a drain cannot move the shard, or "" if it can."""
        key, limits = shard.key, self._limits
        if shard.overdue:
            return "release_overdue"
        if key in self._namespace.in_flight:
            return ""
        if shard.pin == shard.executor:
            return "pinned"
        if not self._has_target:
            return "no_target"
        if limits and limits.memory_of(key) > self._largest_fits[limits.pools.of_key(key)]:
            return "no_room"
        return ""
