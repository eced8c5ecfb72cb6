"""The changes of one commit, and a log of recent commits for routing deltas."""

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import islice
from operator import attrgetter
from typing import Final, NamedTuple

from coordinator.core.model.actions import Cordon, Drain, Target
from coordinator.core.model.drained import DrainedShard, FailureMark
from coordinator.core.model.events import Event
from coordinator.core.model.shard import Fate, ParkCause, Shard, ShardChange
from coordinator.core.model.types import CloseCause, Executor, Namespace, Reservation
from coordinator.core.model.wakes import Wake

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
    clears_closed: bool = False
    memory: dict[str, int] = field(default_factory=dict)
    temporary: dict[str, bool] = field(default_factory=dict)
    clean_stops: dict[str, int | None] = field(default_factory=dict)
    clears_clean_stops: bool = False
    park_ends: dict[str, int | None] = field(default_factory=dict)
    wakes: dict[str, Wake | None] = field(default_factory=dict)
    never_started: dict[str, int | None] = field(default_factory=dict)
    park_authors: dict[str, str] = field(default_factory=dict)
    drained: dict[str, DrainedShard] = field(default_factory=dict)
    failure_marks: dict[str, FailureMark | None] = field(default_factory=dict)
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
            or self.clean_stops
            or self.clears_clean_stops
            or self.park_ends
            or self.park_authors
            or self.wakes
            or self.drained
            or self.failure_marks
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
        if isinstance(before, ParkCause) or isinstance(after, ParkCause):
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
    return shard.park_cause if fate is Fate.PARKED else None


class RingEntry(NamedTuple):
    """The shards and executors that one revision changed."""

    revision: int
    shards: tuple[str, ...]
    executors: tuple[str, ...]
    names_before: int
    """The size of all earlier entries, including dropped ones."""


class ChangeRing:
    """A bounded log of the shards and executors in each revision that changed the routes."""

    __slots__ = ("_changes", "_floor", "_names", "_names_max", "revision", "urgent_revision")

    def __init__(self, floor: int, names_max: int = RING_NAMES_MAX) -> None:
        self._changes: deque[RingEntry] = deque()
        self._floor = floor
        self._names = 0
        """The size of all entries so far. Each counts its names, and one for itself."""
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
        entry = RingEntry(revision, tuple(shards), tuple(executors), self._names)
        self._changes.append(entry)
        self._names += len(entry.shards) + len(entry.executors) + 1
        while self._changes and self._names - self._changes[0].names_before > self._names_max:
            self._floor = self._changes.popleft().revision

    def size_since(self, revision: int) -> int:
        """Return the size of the entries after `revision`, without reading them."""
        count = self._count_since(revision)
        return self._names - self._changes[-count].names_before if count else 0

    def entries_since(self, revision: int) -> list[RingEntry]:
        """Return the entries after `revision`, newest first."""
        return [*islice(reversed(self._changes), self._count_since(revision))]

    def _count_since(self, revision: int) -> int:
        older = bisect_right(self._changes, revision, key=attrgetter("revision"))
        return len(self._changes) - older

    def since(self, revision: int) -> tuple[list[str], list[str]] | None:
        """Shard keys and executor ids changed after `revision`, sorted; None when too old."""
        if revision < self._floor:
            return None
        shards: set[str] = set()
        executors: set[str] = set()
        for entry in self.entries_since(revision):
            shards.update(entry.shards)
            executors.update(entry.executors)
        return sorted(shards), sorted(executors)
