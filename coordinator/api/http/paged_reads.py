"""Keeps the position of reads that span several requests and must show one point in time."""

import asyncio
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from itertools import count
from typing import Final

from coordinator.api.http.problems import ApiError

READS_MAX: Final = 16
"""Open reads per node. Each keeps the old record of every shard that changes before it is read."""
IDLE_S: Final = 60.0
"""How long a read stays open without a request."""
TOKEN_PATTERN: Final = r"[0-9]{1,20}-[0-9]{1,20}-[0-9]{1,9}"  # noqa: S105 - a page token


@dataclass(slots=True)
class _Read:
    reader: Hashable
    pages: Iterator[tuple[object, bool]]
    expiry: asyncio.TimerHandle | None = None
    number: int = -1
    page: object = None


class PagedReads:
    """The open reads of one node. A token is valid only for the path that started its read."""

    def __init__(self) -> None:
        self._reads: dict[tuple[str, str], _Read] = {}
        self._started = 0

    def start(
        self,
        path: str,
        reader: Hashable,
        at_ms: int,
        pages: Callable[[Iterator[str]], Iterator[tuple[object, bool]]],
    ) -> object:
        """Open a read and return its first page.

        `pages` takes the tokens from the second page on, and yields (page, whether it is the last).
        """
        if len(self._reads) >= READS_MAX:
            self._make_room(reader)
        self._started += 1
        name = f"{at_ms}-{self._started}"
        self._reads[path, name] = _Read(reader, pages(f"{name}-{number}" for number in count(1)))
        return self.page(path, f"{name}-0")

    def _make_room(self, reader: Hashable) -> None:
        """End the longest idle read of the reader that has the most, unless that is this one."""
        counts = Counter(read.reader for read in self._reads.values())
        most = max(counts.values())
        if counts[reader] == most:
            raise ApiError("rate_limited", f"{READS_MAX} backups or exports are in progress")
        self._close(next(key for key, read in self._reads.items() if counts[read.reader] == most))

    def _close(self, key: tuple[str, str]) -> None:
        if expiry := self._reads.pop(key).expiry:
            expiry.cancel()

    def page(self, path: str, token: str) -> object:
        """Return the next page of a read, or the current one again for a retry."""
        name, _, number = token.rpartition("-")
        read = self._reads.get((path, name))
        if read is None or int(number) - read.number not in (0, 1):
            raise ApiError("conflict", "the page has expired or the leader changed; start again")
        self._close((path, name))
        is_last = False
        if int(number) > read.number:
            read.page, is_last = next(read.pages)
            read.number += 1
        if not is_last:
            self._reads[path, name] = read
            loop = asyncio.get_running_loop()
            read.expiry = loop.call_later(IDLE_S, self._reads.pop, (path, name))
        return read.page
