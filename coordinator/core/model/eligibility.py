"""Decides whether pools and ceilings allow a shard on an executor.

`Room.obstacle` is the only such test. The controller and the planner use it to choose executors,
and the rules use it again when a command is applied, so an outdated plan cannot break a limit.

Its inputs are all replicated. That includes a shard's memory, because a dead owner cannot report it
to a new leader.
"""

from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property, partial
from itertools import takewhile
from math import inf
from typing import NamedTuple

from coordinator.core.model.pools import DEFAULT_POOL, PoolMap


class Obstacle(StrEnum):
    """The limit that keeps a shard off an executor."""

    POOL = "pool"
    MAX_SHARDS = "max_shards"
    MAX_MEMORY = "max_memory"


class Usage(NamedTuple):
    """An executor's pool, ceilings and use of them. A shard in a handoff counts at both ends."""

    pool: str = DEFAULT_POOL
    max_shards: float = inf
    max_memory: float = inf
    shards: int = 0
    memory: int = 0

    def plus(self, shards: int, memory: int) -> Usage:
        """Return the usage with more shards, or with fewer if the arguments are negative."""
        return Usage(*self[:3], self.shards + shards, self.memory + memory)

    @property
    def largest_fit(self) -> float:
        """The most memory that one more shard may have. Negative if no shard fits."""
        return self.max_memory - self.memory if self.shards < self.max_shards else -1

    @property
    def is_over(self) -> bool:
        """Whether a ceiling is exceeded, because it was lowered or shards have grown."""
        return self.shards > self.max_shards or self.memory > self.max_memory


@dataclass(frozen=True, slots=True)
class Limits:
    """The pools and ceilings of a namespace, and their use at one moment."""

    usage: Mapping[str, Usage]
    """By executor."""
    memory: Mapping[str, int] = field(default_factory=dict)
    """Reported memory by shard key."""
    default_memory: int = 0
    pools: PoolMap = field(default_factory=PoolMap)
    unrestricted: Container[str] = ()
    """The pools whose shards may run anywhere now, because of `when_empty`."""
    new_executor: Usage = field(default_factory=Usage)
    """The ceilings that the policy gives an executor."""

    def memory_of(self, key: str) -> int:
        """Return the memory that a shard counts with."""
        return self.memory.get(key, self.default_memory)


class Room:
    """Tracks what executors can still take while a plan or a command gives them shards."""

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self.changed: dict[str, Usage] = {}

    def usage(self, executor: str) -> Usage:
        """Return an executor's usage, including the changes made here."""
        return self.changed.get(executor) or self.limits.usage[executor]

    def obstacle(self, key: str, executor: str) -> Obstacle | None:
        """Return what keeps the executor from taking the shard, or None if it is eligible."""
        usage = self.usage(executor)
        if not self.serves(executor, self.limits.pools.of_key(key)):
            return Obstacle.POOL
        if self.limits.memory_of(key) <= usage.largest_fit:
            return None
        return Obstacle.MAX_SHARDS if usage.shards >= usage.max_shards else Obstacle.MAX_MEMORY

    def serves(self, executor: str, pool: str) -> bool:
        """Whether the executor may run shards of the pool."""
        return self.usage(executor).pool == pool or pool in self.limits.unrestricted

    def add(self, key: str, executor: str) -> None:
        """Count a shard toward an executor's ceilings."""
        self.changed[executor] = self.usage(executor).plus(1, self.limits.memory_of(key))

    def remove(self, key: str, executor: str) -> None:
        """Stop counting a shard toward an executor's ceilings."""
        self.changed[executor] = self.usage(executor).plus(-1, -self.limits.memory_of(key))

    def admit(self, key: str, executor: str) -> bool:
        """Add the shard if the executor is eligible, and return whether it was."""
        if self.obstacle(key, executor):
            return False
        self.add(key, executor)
        return True

    def largest_fits(self, executors: Iterable[str]) -> dict[str, float]:
        """Return, by pool, the highest `Usage.largest_fit` of the executors that serve it."""
        fits = dict.fromkeys(self.limits.pools.names, -1.0)
        for usage in map(self.usage, executors):
            fits[usage.pool] = max(fits[usage.pool], usage.largest_fit)
        best = max(fits.values())
        return {pool: best if pool in self.limits.unrestricted else fits[pool] for pool in fits}

    def free_places(self, executors: Iterable[str]) -> float:
        """Return how many more shards the executors' `max_shards` allow."""
        return sum(max(0, usage.max_shards - usage.shards) for usage in map(self.usage, executors))

    def holds_in_total(
        self, executors: Collection[str], shards: int, memory: int, *, idle: int = 0
    ) -> bool:
        """Whether the executors together have room for so many more shards, with so much memory.

        `idle` shards would end to free their places. Their memory is not known, and stays counted.
        """
        usages = map(self.usage, executors)
        with_place = (usage for usage in usages if idle or usage.shards < usage.max_shards)
        free_memory = sum(max(0, usage.max_memory - usage.memory) for usage in with_place)
        return shards <= self.free_places(executors) + idle and memory <= free_memory

    def why_waiting(self, key: str, executors: Iterable[str]) -> Obstacle | None:
        """Return the obstacle of the executor that comes closest, or None if one is eligible."""
        found = {Obstacle.POOL}
        for executor in executors:
            obstacle = self.obstacle(key, executor)
            if obstacle is None:
                return None
            found.add(obstacle)
        return max(found, key=list(Obstacle).index)

    def groups(
        self, keys: Iterable[str], executors: Iterable[str], placed: Container[str]
    ) -> Iterator[tuple[list[str], list[str]]]:
        """Yield groups of shards with the executors to try. The caller updates `placed`.

        Shards that may run anywhere come last, and try the default pool before reserved executors.
        """
        by_pool: dict[str, list[str]] = {}
        for key in keys:
            by_pool.setdefault(self.limits.pools.of_key(key), []).append(key)
        members: dict[str, list[str]] = {}
        for executor in executors:
            members.setdefault(self.usage(executor).pool, []).append(executor)
        guests: list[str] = []
        for pool, group in by_pool.items():
            if pool in self.limits.unrestricted:
                guests += group
            elif pool in members:
                yield group, members[pool]
        shared = members.pop(DEFAULT_POOL, [])
        for names in (shared, [name for group in members.values() for name in group]):
            if names and (left := [key for key in guests if key not in placed]):
                yield left, names


class Eligible:
    """Finds the executors that may take a shard, for many shards at one moment.

    Testing every executor for every shard would take seconds in a large outage. Each pool's
    executors are sorted once by their free memory instead, and then read only as far as needed.
    """

    def __init__(
        self, room: Room | None, executors: Collection[str], unlisted: Mapping[str, frozenset[str]]
    ) -> None:
        """`unlisted` has, by key, the executors whose lists of keys lack it."""
        self._room, self._executors, self._unlisted = room, executors, unlisted
        self._ranked: dict[tuple[str, frozenset[str]], list[str]] = {}

    def for_shard(self, key: str) -> Iterator[str]:
        """Yield the executors that may take the shard."""
        room, unlisted = self._room, self._unlisted.get(key, frozenset())
        pool = DEFAULT_POOL if room is None else room.limits.pools.of_key(key)
        return takewhile(partial(self.allows, key), self.for_pool(pool, unlisted))

    def for_pool(self, pool: str, unlisted: frozenset[str] = frozenset()) -> list[str]:
        """List the executors that may run shards of the pool, those with the most room first."""
        if (names := self._ranked.get((pool, unlisted))) is None:
            names = [name for name in self._executors if name not in unlisted]
            if (room := self._room) is not None:
                names = [name for name in names if room.serves(name, pool)]
                names.sort(key=lambda name: -room.usage(name).largest_fit)
            self._ranked[pool, unlisted] = names
        return names

    @cached_property
    def takes_any_shard(self) -> bool:
        """Whether `for_shard` finds an executor for every key, so that none needs to be tested."""
        if self._unlisted or not self._executors:
            return False
        return self._room is None or min(self._room.largest_fits(self._executors).values()) == inf

    def allows(self, key: str, executor: str) -> bool:
        """Whether the executor may take the shard."""
        if executor not in self._executors or executor in self._unlisted.get(key, ()):
            return False
        return self._room is None or not self._room.obstacle(key, executor)
