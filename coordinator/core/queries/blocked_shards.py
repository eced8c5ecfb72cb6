"""Finds the shards that a drain cannot move."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from coordinator.core.model.eligibility import Eligible, Room
from coordinator.core.model.shard import Shard
from coordinator.core.model.types import Executor
from coordinator.core.planner import Incremental
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import current_room
from coordinator.core.tracking.soft_state import SoftState

LISTED_MAX: Final = 100

SLICE_SHARDS: Final = 500
SHARD_WORK: Final = 10
"""The cost of examining one shard, in the unit of `Incremental`."""


class BlockedShards:
    """Reads the possible targets once, for any number of drains."""

    def __init__(self, namespace: NamespaceState, soft: SoftState | None) -> None:
        """Only a leader, which has `soft`, knows the lists of keys."""
        self._namespace = namespace
        targets = {name for name, one in namespace.executors.items() if namespace.accepts(one)}
        unlisted = {} if soft is None else soft.key_lists.bans()
        if (room := current_room(namespace)) is not None:
            # Their usage is read now, because targets may leave between the slices.
            room = Room(replace(room.limits, usage={name: room.usage(name) for name in targets}))
        self._has_target = bool(targets)
        self._listing = Eligible(None, targets, unlisted)
        self._eligible = Eligible(room, targets, unlisted)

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
        if self._eligible.takes_any_shard:
            return [*(owned & namespace.pinned.keys()) | (owned & namespace.in_flight.keys())]
        return [*owned]

    def reason(self, shard: Shard) -> str:
        """Return why a drain cannot move the shard, or "" if it can."""
        key = shard.key
        if shard.overdue:
            return "release_overdue"
        if key in self._namespace.in_flight:
            return ""
        if shard.pin == shard.executor:
            return "pinned"
        if not self._has_target:
            return "no_target"
        if any(self._eligible.for_shard(key)):
            return ""
        return "no_room" if any(self._listing.for_shard(key)) else "not_listed"
