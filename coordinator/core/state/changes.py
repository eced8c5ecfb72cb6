"""The changes of one commit, and a log of recent commits for routing deltas."""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from coordinator.core.model.actions import Cordon, Drain, Target
from coordinator.core.model.events import Event
from coordinator.core.model.shard import Shard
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


class ChangeRing:
    """A bounded log of which shards and executors changed in each revision."""

    __slots__ = ("_changes", "_floor", "_names", "_names_max")

    def __init__(self, floor: int, names_max: int = RING_NAMES_MAX) -> None:
        self._changes: deque[tuple[int, tuple[str, ...], tuple[str, ...]]] = deque()
        self._floor = floor
        self._names = 0
        self._names_max = names_max

    @property
    def floor(self) -> int:
        """The oldest revision from which a delta is available."""
        return self._floor

    def add(self, revision: int, shards: Iterable[str], executors: Iterable[str]) -> None:
        """Record a revision's changes, dropping the oldest beyond the limit."""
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
