"""Keeps shards running without requests: those of `always`, and those that an outage needs."""

import asyncio
import itertools
import logging
from collections.abc import Callable, Iterable
from typing import Final

from shard_coordinator import errors
from shard_coordinator._support.keys import Key, is_valid_key, key_text
from shard_coordinator.router import Router
from shard_coordinator.switchboard import Switchboard

_log: Final = logging.getLogger("client.asgi")

_INTERVAL_S: Final = 0.25  # shorter than any useful `idle_shard_ttl_s`
_RETRY_S: Final = 1.0
_LOOKUPS_MAX: Final = 1024


def read_always(keys: Iterable[Key], shard_count: int | None) -> tuple[str, ...]:
    """Return the keys as text. Raises TypeError or ValueError."""
    if isinstance(keys, str | bytes):
        raise TypeError(f"always must be a list of keys, such as [{keys!r}]")
    texts = tuple(dict.fromkeys(map(key_text, keys)))
    if texts and shard_count is not None:
        raise ValueError("always cannot be combined with shard_count, whose shards all run anyway")
    if invalid := [key for key in texts if not is_valid_key(key)]:
        raise ValueError(
            f"always: {invalid[0]!r:.80} must be 1 to 256 bytes long, without control characters"
        )
    return texts


async def keep_running(
    keys: tuple[str, ...], router: Router, switchboard: Callable[[], Switchboard | None]
) -> None:
    """Create the missing shards and mark the local ones as used, until cancelled.

    A lookup needs no operator token, and repeating it survives a cluster that lost its state.
    """

    async def keep(key: str) -> None:
        while True:
            current = switchboard()
            is_missing = current is not None and current.find(key) is None  # `find` marks a use
            if is_missing and router.owner(key) is None and not router.is_parked(key):
                try:
                    await router.lookup(key)
                except errors.ShardCoordinatorError as error:
                    _log.warning("always_key_not_running shard=%r error=%s", key, error)
                    await asyncio.sleep(_RETRY_S)
            await asyncio.sleep(_INTERVAL_S)

    await asyncio.gather(*map(keep, keys))


async def start_all(shard_count: int, router: Router, is_needed: Callable[[], bool]) -> None:
    """While `is_needed`, create the missing shards of `shard_count`. Runs until cancelled.

    In an open namespace a shard starts at its first request, which is impossible during an outage.
    """
    while True:
        await asyncio.sleep(_RETRY_S)
        if is_needed():
            keys = map(str, range(shard_count))
            missing = (key for key in keys if not (router.owner(key) or router.is_parked(key)))
            lookups = map(router.lookup, itertools.islice(missing, _LOOKUPS_MAX))
            for result in await asyncio.gather(*lookups, return_exceptions=True):
                if isinstance(result, Exception):
                    _log.warning("shards_not_started error=%s", result)
                    break
