"""Schemas for the state of pools. Their rules are part of the policy."""

from msgspec import Struct


class PoolView(Struct, frozen=True, kw_only=True):
    """The state of a pool."""

    pool: str  #: Pool name. `default` holds whatever no other pool selects.
    executors: int  #: Number of its executors.
    available: int  #: Number of those that accept shards.
    shards: int  #: Number of shards on its executors.
    load: float  #: Total smoothed load of those shards.
    memory: int  #: Total memory of those shards.
    waiting: int  #: Number of its unassigned shards that no executor may take.
    waiting_reason: str | None  #: `pool`, `max_shards` or `max_memory`.
    waiting_why: str | None  #: Explanation of `waiting_reason`.
    waiting_example: str | None  #: The key of a waiting shard.
    outside: int  #: Number of its shards that run in another pool.
    may_run_outside: bool  #: Whether `when_empty` allows that now.
    over_ceiling: int  #: Number of its executors that are above a ceiling.
    needed: int | None  #: Fewest executors for `high_mark` and the ceilings; null without either.


class PoolsResponse(Struct, frozen=True, kw_only=True):
    """The pools of a namespace."""

    has_limits: bool  #: Whether any pool or ceiling is configured.
    pools: list[PoolView]  #: Every pool, including `default`, sorted by name.
