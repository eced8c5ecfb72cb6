"""Builds routing tables for routers, either complete or as a delta since a revision."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, islice
from typing import NamedTuple

from coordinator.core.model.shard import Fate, ParkCause, Shard
from coordinator.core.model.types import Executor
from coordinator.core.state.changes import RingEntry
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.table import ShardsView


@dataclass(frozen=True, slots=True)
class Routing:
    """The routing table at `revision`, or a delta that leads to it."""

    is_snapshot: bool
    revision: int
    owners: dict[str, tuple[str, int]]
    """Shard key to (executor, epoch)."""
    moving: dict[str, str]
    """Shard key to handoff target."""
    parked: dict[str, ParkCause]
    removed: list[str]
    """In a delta, the keys that have no owner and are not parked."""
    executors: dict[str, Executor]
    """Every executor named in `owners` and `moving`, and in a delta those that changed."""


class RoutingRows(NamedTuple):
    """The routing entries of some shards. See `Routing`."""

    owners: dict[str, tuple[str, int]]
    moving: dict[str, str]
    parked: dict[str, ParkCause]
    ownerless: list[str]


def changes_after(namespace: NamespaceState, revision: int | None) -> Routing:
    """Return the delta from `revision` to the current revision.

    Returns the whole table if `revision` is None, too old or in the future.
    """
    changed = None
    if revision is not None and revision <= namespace.revision:
        changed = namespace.ring.since(revision)
    if changed is None:
        return _build_table(
            namespace, namespace.shards.items(), namespace.executors, is_snapshot=True
        )
    keys, executors = changed
    shards = zip(keys, map(namespace.shards.get, keys), strict=True)
    return _build_table(namespace, shards, executors, is_snapshot=False)


def snapshot_slices(namespace: NamespaceState, size: int) -> Iterator[RoutingRows]:
    """Return the current table in slices of `size` shards, unaffected by later changes."""
    view = ShardsView(namespace.shards)
    namespace.add_observer(view)
    shards = ((shard.key, shard) for shard in view)
    return map(_build_rows, iter(lambda: [*islice(shards, size)], []))


class DeltaSlices(Iterable[RoutingRows]):
    """The current rows of the shards in some ring entries, unaffected by later changes."""

    def __init__(self, namespace: NamespaceState, entries: list[RingEntry], size: int) -> None:
        self._shards = namespace.shards
        self._entries = entries
        self._size = size
        self._before: dict[str, Shard | None] = {}
        namespace.add_observer(self)

    def before_change(self, key: str, old: Shard | None, new: Shard | None) -> None:  # noqa: ARG002
        """Save the old record."""
        self._before.setdefault(key, old)

    def __iter__(self) -> Iterator[RoutingRows]:
        keys = chain.from_iterable(entry.shards for entry in self._entries)
        listed: set[str] = set()
        while some := {*islice(keys, self._size)}:
            unlisted = sorted(some - listed)
            listed |= some
            yield _build_rows(
                (key, self._before.get(key, self._shards.get(key))) for key in unlisted
            )


def _build_table(
    namespace: NamespaceState,
    shards: Iterable[tuple[str, Shard | None]],
    executor_ids: Iterable[str],
    *,
    is_snapshot: bool,
) -> Routing:
    owners, moving, parked, ownerless = _build_rows(shards)
    named = {*executor_ids, *moving.values(), *(executor for executor, _ in owners.values())}
    executors = {
        executor: record
        for executor in sorted(named)
        if (record := namespace.executors.get(executor)) is not None
    }
    removed = [] if is_snapshot else ownerless
    return Routing(is_snapshot, namespace.revision, owners, moving, parked, removed, executors)


def _build_rows(shards: Iterable[tuple[str, Shard | None]]) -> RoutingRows:
    rows = owners, moving, parked, ownerless = RoutingRows({}, {}, {}, [])
    for key, shard in shards:
        if shard is None:
            ownerless.append(key)
        elif shard.executor is not None and is_routable(shard):
            owners[key] = (shard.executor, shard.epoch)
            if shard.marks.target is not None:
                moving[key] = shard.marks.target
        elif shard.fate is Fate.PARKED:
            parked[key] = shard.park_cause
        else:
            ownerless.append(key)
    return rows


def is_routable(shard: Shard) -> bool:
    """Whether routers may send requests to the shard's owner."""
    return shard.executor is not None and shard.marks.fate is None
