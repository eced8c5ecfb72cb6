"""The router's in-memory table. One thread applies updates, and any thread may look up owners."""

import threading
from collections import defaultdict
from collections.abc import KeysView, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Final

from shard_coordinator._support.parsing.keys import Key, optional_key_text
from shard_coordinator.wire.hashing import hashed
from shard_coordinator.wire.protocol import Cursor, RoutedExecutor, RoutingAnswer

_UNKNOWN: Final = RoutedExecutor()
# Departed executors that any table may hold, in addition to an allowance that grows with its size.
DEPARTED_MAX: Final = 256
LOOKED_UP_MAX: Final = 10_000  # several seconds of new keys, in case no update arrives


@dataclass(frozen=True, slots=True)
class Owner:
    """A shard's owner and its address."""

    key: str
    executor: str
    epoch: int
    address: str = ""
    host: str = ""
    zone: str = ""
    moving_to: str | None = None  # the target of a handoff in progress
    moving_to_address: str = ""


class RoutingTable:
    """Maps shards to owners. Within one cluster, its cursor never decreases."""

    def __init__(self, fallback_fleet: Mapping[str, str] | None = None) -> None:
        """`fallback_fleet` gives the address of every executor that may be returned as an owner."""
        if fallback_fleet is not None and not fallback_fleet:
            raise ValueError("fallback_fleet must contain at least one executor")
        self._fleet: Final = None if fallback_fleet is None else dict(fallback_fleet)
        self._fleet_names: Final = sorted(fallback_fleet or ())
        self.cursor: Cursor | None = None
        self.key_changes = 0  # rises when the owned or parked keys change, but not for a move
        self._executors: dict[str, RoutedExecutor] = {}
        self._owners: dict[str, tuple[str, int]] = {}
        self._moving: dict[str, str] = {}
        self._parked: dict[str, str] = {}  # the cause by key
        self._cache: dict[str, Owner] = {}
        # Owners from lookups, each until the table has reached the revision beside it.
        self._looked_up: dict[str, tuple[Owner, int]] = {}
        self._snapshot_executors = 0
        # Held while applying an update or filling the cache, so that no outdated owner is cached.
        self._lock: Final = threading.Lock()

    def __len__(self) -> int:
        return len(self._owners) + sum(key not in self._owners for key in list(self._looked_up))

    def owner(self, key: Key) -> Owner | None:
        """Return the shard's owner, or None if it is unknown or parked.

        With a fallback fleet, a shard that is unknown or owned outside that fleet is routed by
        static hashing, with epoch 0.
        """
        if not isinstance(key, str):
            key = optional_key_text(key)
        cached = self._cache.get(key)
        return self._build(key) if cached is None else cached

    def group_by_address[V](
        self, items: Mapping[str, V]
    ) -> tuple[dict[str, dict[str, V]], dict[str, V]]:
        """Return the items by their owner's address, and those whose key has no entry."""
        groups = defaultdict[str, dict[str, V]](dict)
        others = {}
        cached = self._cache.get
        for key, value in items.items():
            owner = cached(key)
            if owner is None and key in self._owners:
                owner = self._build(key)
            if owner is None:
                others[key] = value
            else:
                groups[owner.address][key] = value
        return groups, others

    def is_parked(self, key: Key) -> bool:
        """Whether the shard is parked, by an operator or until an automatic retry."""
        return optional_key_text(key) in self._parked

    def park_cause(self, key: Key) -> str | None:
        """Return who has parked the shard, or None if it is not parked."""
        return self._parked.get(optional_key_text(key))

    def owners(self) -> dict[str, Owner]:
        """Return a new dictionary of all owned shards."""
        # Copy the keys atomically, because another thread may apply an update.
        keys = list(self._looked_up) + list(self._owners)
        return {key: owner for key in keys if (owner := self.owner(key)) is not None}

    def has_entry(self, key: str) -> bool:
        """Whether the updates so far give the shard an owner."""
        return key in self._owners

    def owned_keys(self) -> KeysView[str]:
        """Return the keys with an entry. Only for the thread that applies the updates."""
        return self._owners.keys()

    def add_looked_up(self, owner: Owner, cursor: Cursor) -> bool:
        """Use a lookup's result until an update has the shard. Return whether it was added."""
        if self._fleet is not None or len(self._looked_up) >= LOOKED_UP_MAX:
            return False
        if self.cursor is None or self.cursor.cluster_id != cursor.cluster_id:
            return False
        _, known_revision = self._looked_up.get(owner.key, (None, self.cursor.revision))
        is_listed = owner.key in self._owners or owner.key in self._parked
        if is_listed or cursor.revision <= known_revision:
            return False
        self._looked_up[owner.key] = owner, cursor.revision
        return True

    def executors(self) -> Mapping[str, RoutedExecutor]:
        """Return the executors by name. Updates do not report departures, so some may have left."""
        return self._executors

    @property
    def needs_snapshot(self) -> bool:
        """Whether so many executors were added that a snapshot should remove those that left.

        A large table waits longer, because its snapshot costs more.
        """
        allowed = 2 * self._snapshot_executors + len(self._owners) // 4 + DEPARTED_MAX
        return len(self._executors) > allowed

    def apply(self, answer: RoutingAnswer) -> bool:
        """Apply a snapshot or delta. Return False if it is outdated or does not fit this table."""
        cursor = Cursor.parse(answer.cursor)
        is_same_cluster = self.cursor is not None and self.cursor.cluster_id == cursor.cluster_id
        if is_same_cluster and self.cursor is not None and cursor.revision < self.cursor.revision:
            return False
        if answer.kind != "snapshot" and not is_same_cluster:
            return False  # a delta from another cluster
        with self._lock:
            if answer.kind == "snapshot":
                self._replace(answer)
            else:
                self._merge(answer)
            self.cursor = cursor
            self._looked_up = {
                key: (owner, revision)
                for key, (owner, revision) in self._looked_up.items()
                if is_same_cluster and revision > cursor.revision
            }
        return True

    def _replace(self, answer: RoutingAnswer) -> None:
        self.key_changes += 1
        self._executors = dict(answer.executors)
        self._snapshot_executors = len(answer.executors)
        self._owners = dict(answer.owners)
        self._moving = dict(answer.moving)
        self._parked = dict.fromkeys(answer.parked, "") | answer.park_causes
        self._cache = {}

    def _merge(self, answer: RoutingAnswer) -> None:
        if any(self._executors.get(name) != row for name, row in answer.executors.items()):
            self._executors |= answer.executors
            self._cache = {}
        for key, row in answer.owners.items():
            if key not in self._owners:
                self.key_changes += 1
            self._owners[key] = row
            self._parked.pop(key, None)
            self._moving.pop(key, None)  # restored below if the shard is still moving
            self._cache.pop(key, None)
        for key, target in answer.moving.items():
            self._moving[key] = target
            self._cache.pop(key, None)
        for key in answer.parked:
            self._remove(key)
            self._parked[key] = answer.park_causes.get(key, "")
        for key in answer.removed:
            self._remove(key)

    def _remove(self, key: str) -> None:
        self.key_changes += 1
        self._owners.pop(key, None)
        self._moving.pop(key, None)
        self._parked.pop(key, None)
        self._cache.pop(key, None)

    def zone_of(self, executor: str) -> str:
        """Return the executor's zone; empty if it has none or is not in the table."""
        return self._executors.get(executor, _UNKNOWN).zone

    def _build(self, key: str) -> Owner | None:
        with self._lock:
            if key in self._looked_up:
                return self._looked_up[key][0]
            row = self._owners.get(key)
            if self._fleet is not None and (row is None or row[0] not in self._fleet):
                return self._fallback(key, self._fleet)
            if row is None:
                return None
            executor, epoch = row
            location = self._executors.get(executor, _UNKNOWN)
            moving_to = self._moving.get(key)
            owner = self._cache[key] = Owner(
                key=key,
                executor=executor,
                epoch=epoch,
                address=location.address,
                host=location.host,
                zone=location.zone,
                moving_to=moving_to,
                moving_to_address=self._executors.get(moving_to or "", _UNKNOWN).address,
            )
            return owner

    def _fallback(self, key: str, fleet: Mapping[str, str]) -> Owner | None:
        # Not cached, because the number of unknown keys is unbounded.
        if key in self._parked:
            return None
        executor = hashed(key, self._fleet_names)
        return Owner(key=key, executor=executor, epoch=0, address=fleet[executor])

    def snapshot(self) -> RoutingAnswer | None:
        """Return the table as a snapshot response, or None before the first update."""
        with self._lock:
            if self.cursor is None:
                return None
            return RoutingAnswer(
                kind="snapshot",
                cursor=str(self.cursor),
                executors=dict(self._executors),
                owners=dict(self._owners),
                moving=dict(self._moving),
                parked=sorted(self._parked),
                park_causes={key: cause for key, cause in self._parked.items() if cause},
            )

    def prune(self, keep: int = 0) -> None:
        """Remove executors that are neither owners nor handoff targets, except the last `keep`."""
        if len(self._executors) <= keep:
            return
        referenced = {executor for executor, _ in self._owners.values()} | set(
            self._moving.values()
        )
        referenced.update(islice(reversed(self._executors), keep))
        self._executors = {name: row for name, row in self._executors.items() if name in referenced}
