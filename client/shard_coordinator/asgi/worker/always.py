"""Keeps shards running without requests: those of `always`, and those that an outage needs."""

import asyncio
import itertools
import logging
from collections.abc import Callable, Iterable
from enum import EnumType
from typing import Final

from shard_coordinator._support.outcomes import outcome_of
from shard_coordinator._support.parsing.keys import Key, is_valid_key, key_text
from shard_coordinator.executor.key_lists.partial import PartialList
from shard_coordinator.executor.key_lists.source import KeySource
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.routing.router import Router

_log: Final = logging.getLogger("shard_coordinator.asgi")

_RETRY_S: Final = 1.0
_LOOKUPS_MAX: Final = 1024


class Always:
    """The keys of the option `always`."""

    def __init__(self, source: KeySource, shard_count: int | None) -> None:
        """Raises TypeError or ValueError."""
        if isinstance(source, EnumType):  # callable, but it lists its members
            source = list(source)
        constant = () if callable(source) else _read_constant(source)
        self._constant: Final = frozenset(constant)
        self._source: Final = source if callable(source) else constant
        self._followed: PartialList | None = None
        self.is_used: Final = callable(source) or bool(self._constant)
        if self.is_used and shard_count is not None:
            raise ValueError(
                "always cannot be combined with shard_count, because it needs one shard per key"
            )

    def __contains__(self, key: object) -> bool:
        return key in self._constant or (self._followed is not None and key in self._followed)

    @property
    def _is_unknown(self) -> bool:
        return callable(self._source) and not (self._followed and self._followed.was_read)

    def lists(self, key: str) -> bool | None:
        """Whether the key is listed. None until the function has returned its first list."""
        return None if self._is_unknown else key in self

    def keeps(self, key: str) -> bool:
        """Whether the shard must not end for being idle, which would delete its jobs' records."""
        if self._is_unknown:
            return True
        return key in self._constant or (self._followed is not None and self._followed.keeps(key))

    def problems(self) -> str:
        """Describe why the shards do not follow the list, or return nothing."""
        return "" if self._followed is None else self._followed.problems.text()

    async def follow(
        self,
        router: Router,
        local_shards: Callable[[], Iterable[Shard]],
        own_name: Callable[[], str],
    ) -> None:
        """Create the listed shards, and end the removed ones."""
        self._followed = PartialList(self._source, router, local_shards, own_name)
        await self._followed.run()


def _read_constant(keys: Iterable[Key]) -> tuple[str, ...]:
    if isinstance(keys, str | bytes):
        raise TypeError(f"always must be a function or a list of keys, such as [{keys!r}]")
    texts = tuple(map(key_text, keys))
    for key in texts:
        if not is_valid_key(key):
            raise ValueError(
                f"always: {key!r:.80} must be 1 to 256 bytes long, without control characters"
            )
    return texts


async def start_all(shard_count: int, router: Router, is_needed: Callable[[], bool]) -> None:
    """While `is_needed`, create the missing shards of `shard_count`. Runs until cancelled.

    In an open namespace a shard starts at its first request, which is impossible during an outage.
    """
    while True:
        await asyncio.sleep(_RETRY_S)
        if is_needed():
            keys = map(str, range(shard_count))
            missing = (key for key in keys if not (router.owner(key) or router.is_parked(key)))
            batch = itertools.islice(missing, _LOOKUPS_MAX)
            for result in await asyncio.gather(*(outcome_of(router.lookup, key) for key in batch)):
                if isinstance(result, Exception):
                    _log.warning("shards_not_started error=%s", result)
                    break
