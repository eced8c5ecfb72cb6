"""Reads pools, ceilings and their use from the replicated state, and describes obstacles."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import cached_property
from math import inf

from coordinator.core.model.eligibility import Limits, Obstacle, Room, Usage
from coordinator.core.model.types import Executor
from coordinator.core.state.namespace import NamespaceState


def current_room(namespace: NamespaceState) -> Room | None:
    """Return a `Room` that is valid until the next commit, or None if there are no limits."""
    return Room(live_limits(namespace)) if namespace.has_limits else None


def room_among(namespace: NamespaceState, executors: Iterable[str]) -> Room:
    """Return the `Room` that there would be if only these executors accepted shards."""
    return Room(replace(live_limits(namespace), unrestricted=_Unrestricted(namespace, executors)))


def live_limits(namespace: NamespaceState, find: Callable[[str], Executor] | None = None) -> Limits:
    """Return limits that read each executor on first use. `find` may supply its record."""
    policy = namespace.info.policy
    allowed = Usage(
        max_shards=policy.max_shards_per_executor or inf,
        max_memory=policy.max_memory_per_executor or inf,
    )
    return Limits(
        usage=_LazyUsage(namespace, find or namespace.executors.__getitem__, allowed),
        memory=namespace.memory.by_key,
        default_memory=policy.default_shard_memory,
        pools=namespace.pools,
        unrestricted=_Unrestricted(namespace),
        new_executor=allowed,
    )


def frozen_limits(namespace: NamespaceState) -> Limits | None:
    """Return limits that later commits do not change, or None if there are none."""
    if not namespace.has_limits:
        return None
    live = live_limits(namespace)
    return replace(
        live,
        usage={name: live.usage[name] for name in namespace.executors},
        memory=namespace.memory.frozen(),
        unrestricted={pool for pool in live.pools.names if pool in live.unrestricted},
    )


class _LazyUsage(dict[str, Usage]):
    """Computes usage on demand: most commands involve few executors."""

    def __init__(
        self, namespace: NamespaceState, find: Callable[[str], Executor], allowed: Usage
    ) -> None:
        self._namespace, self._find, self._allowed = namespace, find, allowed

    def __missing__(self, name: str) -> Usage:
        namespace, record = self._namespace, self._find(name)
        shards = len(namespace.owned(name)) + len(namespace.incoming(name))
        reported, memory = namespace.memory.totals.get(name, (0, 0))
        usage = self[name] = Usage(
            namespace.pool_of(record),
            min(self._allowed.max_shards, record.profile.max_shards or inf),
            min(self._allowed.max_memory, record.profile.max_memory or inf),
            shards,
            memory + (shards - reported) * namespace.info.policy.default_shard_memory,
        )
        return usage


class _Unrestricted:
    """The `anywhere` pools in which no executor accepts shards."""

    def __init__(self, namespace: NamespaceState, executors: Iterable[str] | None = None) -> None:
        self._namespace, self._executors = namespace, executors

    @cached_property
    def _occupied(self) -> set[str]:
        namespace = self._namespace
        names = accepting(namespace) if self._executors is None else self._executors
        return {namespace.pool_of(namespace.executors[name]) for name in names}

    def __contains__(self, pool: object) -> bool:
        return pool in self._namespace.pools.anywhere and pool not in self._occupied


def accepting(namespace: NamespaceState) -> Iterator[str]:
    """Yield the executors that are not drained, cordoned, leaving, evicted or restarting."""
    return (name for name, record in namespace.executors.items() if namespace.is_eligible(record))


def describe_wait(namespace: NamespaceState, key: str) -> str:
    """Explain why the limits allow the shard on no executor. Empty if they allow it on one."""
    room = current_room(namespace)
    if room is None or (obstacle := room.why_waiting(key, accepting(namespace))) is None:
        return ""
    where = f" of pool {namespace.pools.of_key(key)!r}" if namespace.info.policy.pools else ""
    memory = room.limits.memory_of(key)
    free = f"{format_memory(memory)} of memory" if memory else "any memory"
    return {
        Obstacle.POOL: f"no executor{where} accepts shards",
        Obstacle.MAX_SHARDS: f"every available executor{where} is at its shard ceiling",
        Obstacle.MAX_MEMORY: f"no available executor{where} has {free} free",
    }[obstacle]


def describe_obstacle(room: Room, key: str, executor: str) -> str:
    """Explain why the executor may not take the shard. Empty if it may."""
    usage, limits = room.usage(executor), room.limits
    needed, used = format_memory(limits.memory_of(key)), format_memory(usage.memory)
    return {
        None: "",
        Obstacle.POOL: f"shard {key!r} belongs to pool {limits.pools.of_key(key)!r}, but executor"
        f" {executor!r} to pool {usage.pool!r}",
        Obstacle.MAX_SHARDS: f"executor {executor!r} is at its ceiling of {usage.max_shards}"
        " shards",
        Obstacle.MAX_MEMORY: f"shard {key!r} needs {needed} of memory, but executor {executor!r}"
        f" already uses {used} of {format_memory(usage.max_memory)}",
    }[room.obstacle(key, executor)]


def format_memory(amount: float) -> str:
    """Abbreviate amounts that are so large that they are probably bytes, as `shardctl` does."""
    if amount < 2**20:
        return str(amount)
    return f"{amount / 2**20:.0f}Mi" if amount < 10 * 2**30 else f"{amount / 2**30:.1f}Gi"
