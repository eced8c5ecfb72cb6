"""A key hash that is stable across processes and versions.

It is the BLAKE2s digest of the key's UTF-8 bytes, read as a big-endian integer, modulo n. The
coordinator's `initial_placement: hash` uses the same function, so a statically hashed fleet can
adopt the coordinator without moving shards, if all its old processes stop first.

The coordinator and the routers sort executor names as text, so `worker-10` comes before `worker-2`.
A fleet of more than ten processes that uses the hash as a process number must pad its names, as in
`worker-02`, or import its placement.
"""

import functools
from collections.abc import Sequence
from hashlib import blake2s
from typing import Final

from shard_coordinator._support.parsing.keys import Key, key_text


def place_of(key: Key, count: int) -> int:
    """Hash a key to an index in `range(count)`. Raises ValueError if `count` is below 1."""
    if count < 1:
        raise ValueError(f"the shard or executor count must be at least 1, got {count}")
    return int.from_bytes(blake2s(key_text(key).encode()).digest(), "big") % count


def shard_for(key: Key, shard_count: int) -> str:
    """Return the shard ("0" to "n-1") that holds `key` in a fixed namespace of n shards."""
    return str(place_of(key, shard_count))


cached_shard_for: Final = functools.lru_cache(maxsize=4096)(shard_for)
"""For the keys of a `Stored`, which are short, and are hashed again by their owner."""


def is_left_over(shard: str, shard_count: int | None) -> bool:
    """Whether `shard_for` gives this shard for no key, so that it must be from another count."""
    if shard_count is None:
        return False
    return not (shard.isdecimal() and str(int(shard)) == shard and int(shard) < shard_count)


def hashed(key: Key, sorted_fleet: Sequence[str]) -> str:
    """Return the executor that static hashing selects from a sorted list of names."""
    return sorted_fleet[place_of(key, len(sorted_fleet))]
