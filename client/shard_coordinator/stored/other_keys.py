"""Decides how a shard may use a key. The shard that gets a key's requests is its *home*.

There are two rules. A shard trusts its memory for its *own* keys, and saves them in the background.
Several shards may hold any *other* key, so each block reads it, and saves a change before it ends.

The second rule cannot protect a home that holds the key under the first. `may_change` guards that.

The guard gives the block a private copy, and a change raises `Misdirected`. A key *names* `ann` if
it has that word, as `orders:ann` does. The guard applies:

- In a `SqlStore`, if the key does not name the request's key, and its home has it in this process's
  memory, or wrote its row last under its present epoch.
- With the user's functions, if it names neither the request's key nor this shard, or its home has
  it in this process's memory.
- In both, if it is this shard's number, and the request's key is a number too.
"""

from shard_coordinator.stored.cache import Cache
from shard_coordinator.stored.entries import OpenShard


def is_own(cache: Cache, run: OpenShard, key: str, request_key: str | None) -> bool:
    """Whether this is the key's home, or the key is a child of the request's, as `ann/cart` is."""
    if run.is_home_of(key) and not _is_home_by_chance(cache, run, key, request_key):
        return True
    parent = request_key or run.shard.key  # without `shard_count`, a shard is named for its key
    return run.is_home_of(parent) and key.startswith((f"{parent}/", f"{parent}:"))


def _is_home_by_chance(cache: Cache, run: OpenShard, key: str, request_key: str | None) -> bool:
    """Whether a request uses a key that gets no requests, and only has the hash of this shard.

    The requests of other shards may use that key in the same way. If this shard trusted its memory,
    it would miss their changes, and its writes would make the key read-only for them.
    """
    if request_key in (None, key) or run.is_only_shard or cache.backend.is_last_writer is None:
        return False
    return not cache.holds(run.shard.namespace, run.shard.key, key)


async def may_change(cache: Cache, run: OpenShard, key: str, request_key: str | None) -> bool:
    """Whether a key that is not the shard's own can be taken for one that its home does not use."""
    if run.is_home_of(key):
        return True  # a request for the key would share this value
    if key == run.shard.key and request_key is not None and request_key.isdigit():
        return False  # requests have numeric keys, so this is one of them, and not the shard's name
    namespace, home = run.shard.namespace, run.home_of(key)
    is_held_at_home = cache.holds(namespace, home, key)
    is_made_from_request_key = request_key is not None and _has_word(key, request_key)
    if cache.backend.is_last_writer is None:
        # The user's functions would not notice a conflict, so the key must name its user.
        return not is_held_at_home and (is_made_from_request_key or _has_word(key, run.shard.key))
    if is_made_from_request_key:
        return True
    if is_held_at_home:
        return False
    entry = run.entries.get(key)
    if entry is not None and entry.was_written:
        return True  # this shard is the last writer
    return not await cache.backend.is_last_writer(namespace, home, key)


def _has_word(key: str, word: str) -> bool:
    """Whether the word is in the key with no letter or digit beside it, as in `orders-ann`."""
    return any(
        not key[:start][-1:].isalnum() and not key[start + len(word) :][:1].isalnum()
        for start in range(len(key))
        if key.startswith(word, start)
    )
