"""Keeps the sorted keys of a list between its pages.

Without them, every page would read all shards, and a whole list would cost the square of its size.
A page of a list by key can always be served by sorting again, as after an election. The order by
load changes with every report, so each such list keeps its own. If that is lost, the list ends,
unless sorting again puts the same shards first.
"""

import asyncio
import secrets
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple

LISTINGS_MAX: Final = 16
"""Kept per node. One of a million keys takes up to 24 MB."""
IDLE_S: Final = 10.0
"""How long one is kept without a request."""
LOAD_LISTS_MAX: Final = 1_024
"""Lists by load per node. Until its second page, one holds only the keys of its first."""
LOAD_KEYS_MAX: Final = 16_000_000
"""Keys in all lists by load that have reached their second page."""
LOAD_IDLE_S: Final = 600.0
"""How long a list by load is kept without a request. After its last page, `IDLE_S` applies."""
SLICE_KEYS: Final = 5_000
"""Keys put in order per loop iteration."""


class SortedKeys(NamedTuple):
    """The result of reading all shards. The iterator merges the slices as it advances."""

    keys: Iterator[str]
    total: int


class Listing:
    """The keys that matched a query at one time, in order."""

    def __init__(self, revision: int = 0) -> None:
        self.revision: Final = revision
        """The namespace had reached this revision before the keys were read."""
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
    """The latest listing of each query by key. All readers of a query share it."""

    def __init__(self) -> None:
        self._by_query: dict[Hashable, tuple[Listing, asyncio.TimerHandle]] = {}

    def discard(self, query: Hashable) -> Listing | None:
        """Remove the query's listing, and return it."""
        if query not in self._by_query:
            return None
        listing, expiry = self._by_query.pop(query)
        expiry.cancel()
        return listing

    def keep(self, query: Hashable, *, oldest: int, current: int) -> Listing:
        """Return the query's listing, or a new one, and keep it for the next page.

        It is from revision `oldest` or later. A new one is from `current`.
        """
        listing = self.discard(query)
        if listing is None or listing.revision < oldest:
            listing = Listing(current)
        if len(self._by_query) >= LISTINGS_MAX:
            self.discard(next(iter(self._by_query)))
        expiry = asyncio.get_running_loop().call_later(IDLE_S, self.discard, query)
        self._by_query[query] = listing, expiry
        return listing


@dataclass(slots=True)
class LoadList:
    """One reader's list by load.

    Most readers want only the heaviest shards, so the others are not sorted before the second
    page. The loads have changed by then, so `rest` leaves out the first page by its keys.
    """

    query: Hashable
    first_page: Sequence[str]
    total: int
    rest: Listing | None = None


class LoadLists:
    """The lists by load in progress. Beyond a limit, the longest idle one ends."""

    def __init__(self) -> None:
        self._by_name: dict[str, tuple[LoadList, asyncio.TimerHandle]] = {}

    def begin(self, begun: LoadList) -> str:
        """Keep a list that has a further page, and return its name."""
        if len(self._by_name) >= LOAD_LISTS_MAX:
            self._remove(next(iter(self._by_name)))
        if begun.rest is not None:
            self._make_room(begun.total)
        name = secrets.token_hex(8)
        self._keep(name, begun, LOAD_IDLE_S)
        return name

    def resume(self, name: str, query: Hashable) -> tuple[LoadList, Listing] | None:
        """Return the list and the listing of its later pages, unless it has ended."""
        if name not in self._by_name or self._by_name[name][0].query != query:
            return None
        resumed = self._remove(name)
        if resumed.rest is None:
            resumed.rest = Listing()
            self._make_room(resumed.total)
        self._keep(name, resumed, LOAD_IDLE_S)
        return resumed, resumed.rest

    def finish(self, name: str) -> None:
        """Keep a list only long enough for a retry of its last page."""
        if name in self._by_name:
            self._keep(name, self._remove(name), IDLE_S)

    def _make_room(self, keys: int) -> None:
        for name in reversed([name for name, (kept, _) in self._by_name.items() if kept.rest]):
            keys += self._by_name[name][0].total
            if keys > LOAD_KEYS_MAX:
                self._remove(name)

    def _keep(self, name: str, kept: LoadList, idle_s: float) -> None:
        expiry = asyncio.get_running_loop().call_later(idle_s, self._remove, name)
        self._by_name[name] = kept, expiry

    def _remove(self, name: str) -> LoadList:
        removed, expiry = self._by_name.pop(name)
        expiry.cancel()
        return removed
