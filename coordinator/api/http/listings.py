"""Keeps the sorted keys of a list between its pages.

Without them, every page would read all shards, and a whole list would cost the square of its size.
The page token still says where to continue, so a page can always be served by sorting again, as
after an election.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Hashable, Iterator
from itertools import islice
from typing import Final, NamedTuple

LISTINGS_MAX: Final = 16
"""Kept per node. One of a million keys takes up to 24 MB."""
IDLE_S: Final = 10.0
"""How long one is kept without a request."""
SLICE_KEYS: Final = 5_000
"""Keys put in order per loop iteration."""


class SortedKeys(NamedTuple):
    """The result of reading all shards. The iterator merges the slices as it advances."""

    keys: Iterator[str]
    total: int


class Listing:
    """The keys that matched a query at one time, in order."""

    def __init__(self) -> None:
        self.total = 0
        self._keys: list[str] = []
        self._rest: Iterator[str] | None = None
        self._reading: Final = asyncio.Lock()

    async def load(self, read: Callable[[], Awaitable[SortedKeys]]) -> None:
        """Call `read`, unless an earlier request has."""
        async with self._reading:
            if self._rest is None:
                self._rest, self.total = await read()

    async def index_after(self, key: str, rank: Callable[[str], str]) -> int:
        """Return the index of the first later key. The keys must be in the order of `rank`."""
        await self._extend_until(lambda: bool(self._keys) and rank(self._keys[-1]) > rank(key))
        return bisect_right(self._keys, rank(key), key=rank)

    async def between(self, start: int, end: int) -> list[str]:
        """Return the keys with these indexes."""
        await self._extend_until(lambda: len(self._keys) >= end)
        return self._keys[start:end]

    async def _extend_until(self, is_enough: Callable[[], bool]) -> None:
        while not is_enough() and (keys := [*islice(self._rest or (), SLICE_KEYS)]):
            self._keys += keys
            await asyncio.sleep(0)


class Listings:
    """The latest listing of each query. All readers of a query share it."""

    def __init__(self) -> None:
        self._by_query: dict[Hashable, tuple[Listing, asyncio.TimerHandle]] = {}

    def discard(self, query: Hashable) -> Listing | None:
        """Remove the query's listing, and return it."""
        if query not in self._by_query:
            return None
        listing, expiry = self._by_query.pop(query)
        expiry.cancel()
        return listing

    def keep(self, query: Hashable) -> Listing:
        """Return the query's listing, or a new one, and keep it for the next page."""
        listing = self.discard(query) or Listing()
        if len(self._by_query) >= LISTINGS_MAX:
            self.discard(next(iter(self._by_query)))
        expiry = asyncio.get_running_loop().call_later(IDLE_S, self.discard, query)
        self._by_query[query] = listing, expiry
        return listing
