"""Pools, which divide a namespace's shards and executors into disjoint groups."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from functools import lru_cache, partial
from itertools import combinations
from typing import Final

from coordinator.core.model.shard import key_error

DEFAULT_POOL: Final = "default"
"""The pool of the shards and executors that no other pool selects."""

NAME_PATTERN: Final = "[a-z0-9][a-z0-9._-]*"

POOLS_MAX: Final = 64

RULE_BYTES_MAX: Final = 32 * 1024
"""Size limit of all keys, prefixes, zones and labels. A policy must fit in one request."""

_CACHED_PROFILES: Final = 10_000


class WhenEmpty(StrEnum):
    """Where a pool's shards go while none of its executors accepts shards."""

    WAIT = "wait"
    ANYWHERE = "anywhere"


@dataclass(frozen=True, slots=True, kw_only=True)
class Pool:
    """A group of shards and the executors that are reserved for them."""

    name: str  #: Pool name.
    keys: tuple[str, ...] = ()  #: Shards selected by their whole key.
    prefixes: tuple[str, ...] = ()  #: Shards selected by the start of their key.
    zones: tuple[str, ...] = ()  #: Executors must be in one of these zones, if any are given.
    labels: dict[str, str] = field(default_factory=dict, hash=False)
    """Executors must have all of these labels."""
    when_empty: WhenEmpty = WhenEmpty.WAIT
    """Whether shards wait or run anywhere while no executor of the pool accepts shards."""


class PoolMap:
    """Finds the pool of a shard or an executor. The most specific rule wins."""

    def __init__(self, pools: Sequence[Pool] = ()) -> None:
        self.pools = pools
        self.names = sorted({DEFAULT_POOL, *(pool.name for pool in pools)})
        self.anywhere = {pool.name for pool in pools if pool.when_empty is WhenEmpty.ANYWHERE}
        self._keys = {key: pool.name for pool in pools for key in pool.keys}
        self._prefixes = {prefix: pool.name for pool in pools for prefix in pool.prefixes}
        self._lengths = sorted({len(prefix) for prefix in self._prefixes}, reverse=True)
        ranked = sorted(pools, key=lambda pool: (-len(pool.labels), not pool.zones, pool.name))
        self.of_executor = lru_cache(_CACHED_PROFILES)(partial(_first_match, ranked))
        """Returns the pool of an executor, given its zone and labels."""

    def of_key(self, key: str) -> str:
        """Return the pool that lists the key, or else the one with its longest prefix."""
        if key in self._keys:
            return self._keys[key]
        for length in self._lengths:
            if pool := self._prefixes.get(key[:length]):
                return pool
        return DEFAULT_POOL


def _first_match(pools: Sequence[Pool], zone: str, labels: tuple[tuple[str, str], ...]) -> str:
    for pool in pools:
        if (not pool.zones or zone in pool.zones) and pool.labels.items() <= set(labels):
            return pool.name
    return DEFAULT_POOL


def pool_errors(pools: Sequence[Pool]) -> Iterator[str]:
    """Describe each incomplete pool, and each conflict between two pools."""
    texts = (
        text
        for pool in pools
        for text in (*pool.keys, *pool.prefixes, *pool.zones, *pool.labels, *pool.labels.values())
    )
    if sum(len(text.encode()) + 3 for text in texts) > RULE_BYTES_MAX:
        yield f"the rules exceed {RULE_BYTES_MAX} bytes; select shards by prefix instead of by key"
        return
    for pool in pools:
        yield from (f"pool {pool.name!r} {error}" for error in _own_errors(pool))
    for first, second in combinations(pools, 2):
        if conflict := _conflict(first, second):
            yield f"pools {first.name!r} and {second.name!r} {conflict}"


def _own_errors(pool: Pool) -> Iterator[str]:
    if pool.name == DEFAULT_POOL:
        if pool != Pool(name=DEFAULT_POOL, when_empty=pool.when_empty):
            yield "holds whatever no other pool selects; set only its when_empty"
        return
    if not re.fullmatch(NAME_PATTERN, pool.name):
        yield "has an invalid name; use a-z and 0-9, and after the first character also ._-"
    if not (pool.keys or pool.prefixes):
        yield "selects no shards; give it keys or prefixes"
    if not (pool.zones or pool.labels):
        yield "selects no executors; give it zones or labels"
    if "" in (*pool.zones, *pool.labels):
        yield "has an empty zone or label name"
    if starred := [prefix for prefix in pool.prefixes if prefix.endswith("*")]:
        yield f"has the prefix {starred[0][:64]!r}, but a prefix is no pattern; remove the *"
    for key in (*pool.keys, *pool.prefixes):
        if error := key_error(key):
            yield f"has the key or prefix {key[:64]!r}, which {error}"
            return


def _conflict(first: Pool, second: Pool) -> str:
    if first.name == second.name:
        return "have the same name"
    if keys := set(first.keys).intersection(second.keys):
        return f"both select the key {min(keys)!r}"
    if prefixes := set(first.prefixes).intersection(second.prefixes):
        return f"both select the prefix {min(prefixes)!r}"
    if first.labels != second.labels:
        return ""
    if zones := set(first.zones).intersection(second.zones):
        return f"both select the executors of zone {min(zones)!r}"
    return "" if first.zones or second.zones else "select executors by the same labels"
