"""The changes of one commit, and a log of recent commits for routing deltas."""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from coordinator.core.model.actions import Cordon, Drain, Target
from coordinator.core.model.events import Event
from coordinator.core.model.shard import Fate, Shard, ShardChange
from coordinator.core.model.types import CloseCause, Executor, Namespace, Reservation

RING_NAMES_MAX: Final = 65_536
"""Changed shard and executor names kept per namespace: about 5 MB, or a few busy minutes. A reader
that is further behind gets the whole table."""


@dataclass(slots=True, kw_only=True)
class ChangeSet:
    """Records to write to a namespace. In the dictionaries, None deletes a record."""

    at_ms: int = 0
    shards: dict[str, Shard | None] = field(default_factory=dict)
    executors: dict[str, Executor | None] = field(default_factory=dict)
    drains: dict[Target, Drain | None] = field(default_factory=dict)
    cordons: dict[Target, Cordon | None] = field(default_factory=dict)
    reservations: dict[str, Reservation | None] = field(default_factory=dict)
    closed: list[tuple[str, str, CloseCause]] = field(default_factory=list)
    memory: dict[str, int] = field(default_factory=dict)
    temporary: dict[str, bool] = field(default_factory=dict)
    info: Namespace | None = None
    events: list[Event] = field(default_factory=list)

    @property
    def is_empty(self) -> bool:
        """Whether there is no change that clients could see."""
        return not (
            self.shards
            or self.executors
            or self.drains
            or self.cordons
            or self.reservations
            or self.closed
            or self.memory
            or self.temporary
            or self.info is not None
            or self.events
        )


class RouteChange(Enum):
    """What a commit does to the routing table."""

    NONE = auto()
    MINOR = auto()
    """Shards got their first owner, or ended. A router that lacks a shard can look it up."""
    URGENT = auto()
    """Anything else. A router that misses it sends requests to the wrong place."""


def classify_route_change(rows: Iterable[ShardChange]) -> RouteChange:
    """Return what these updates of shards mean to routers."""
    result = RouteChange.NONE
    for _, old, new in rows:
        before, after = _route(old), _route(new)
        if before == after:
            continue
        if before is Fate.PARKED or after is Fate.PARKED:
            return RouteChange.URGENT
        is_first = old is None or old.epoch == 0
        is_ended = new is None or new.marks.fate is Fate.RETIRED
        if not (is_first or is_ended):
            return RouteChange.URGENT
        result = RouteChange.MINOR
    return result


def _route(shard: Shard | None) -> object:
    """Return a value that differs if the shard's entry in the routing table does."""
    if shard is None:
        return None
    fate = shard.marks.fate
    if fate is None and shard.executor is not None:
        return shard.executor, shard.epoch, shard.marks.target
    return fate if fate is Fate.PARKED else None


class ChangeRing:
    """A bounded log of the shards and executors in each revision that changed the routes."""

    __slots__ = ("_changes", "_floor", "_names", "_names_max", "revision", "urgent_revision")

    def __init__(self, floor: int, names_max: int = RING_NAMES_MAX) -> None:
        self._changes: deque[tuple[int, tuple[str, ...], tuple[str, ...]]] = deque()
        self._floor = floor
        self._names = 0
        self._names_max = names_max
        self.revision = floor
        """The last revision that changed the routes."""
        self.urgent_revision = floor
        """The last revision whose change was `RouteChange.URGENT`."""

    @property
    def floor(self) -> int:
        """The oldest revision from which a delta is available."""
        return self._floor

    def add(
        self,
        revision: int,
        shards: Iterable[str],
        executors: Iterable[str],
        kind: RouteChange = RouteChange.URGENT,
    ) -> None:
        """Record a revision's changes, dropping the oldest beyond the limit."""
        if kind is RouteChange.NONE:
            return
        self.revision = revision
        if kind is RouteChange.URGENT:
            self.urgent_revision = revision
        change = (revision, tuple(shards), tuple(executors))
        self._changes.append(change)
        self._names += len(change[1]) + len(change[2]) + 1
        while self._names > self._names_max:
            dropped = self._changes.popleft()
            self._names -= len(dropped[1]) + len(dropped[2]) + 1
            self._floor = dropped[0]

    def since(self, revision: int) -> tuple[list[str], list[str]] | None:
        """Shard keys and executor ids changed after `revision`, sorted; None when too old."""
        if revision < self._floor:
            return None
        shards: set[str] = set()
        executors: set[str] = set()
        for at, shard_keys, executor_ids in reversed(self._changes):
            if at <= revision:
                break
            shards.update(shard_keys)
            executors.update(executor_ids)
        return sorted(shards), sorted(executors)
