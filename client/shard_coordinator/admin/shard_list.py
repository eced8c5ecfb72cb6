"""Reads a list of shards page by page."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final

from shard_coordinator import errors

PAGE_LIMIT: Final = 1_000  # a page of shards stays well under a megabyte
RESTARTS_MAX: Final = 3  # in a row, without a further shard

type ReadPage[T] = Callable[[int, str | None], Awaitable[tuple[Sequence[T], str | None]]]
"""Takes a size and a page token, and returns the shards and the next token."""


def page_size(remaining: int | None) -> int:
    """Return how many shards to request."""
    return PAGE_LIMIT if remaining is None else min(PAGE_LIMIT, remaining)


async def each_shard[T](
    read: ReadPage[T],
    key_of: Callable[[T], str],
    *,
    sort: str | None,
    limit: int | None,
    page: str | None = None,
) -> AsyncIterator[T]:
    """Yield at most `limit` shards, each once.

    A list by a figure ends with an election or a long pause. It then begins again, without the
    shards that were yielded. That is impossible if it began at a `page`, whose predecessors are
    unknown.
    """
    can_restart = sort not in (None, "key") and page is None
    seen: set[str] = set()
    yielded = position = restarts = 0
    while limit is None or yielded < limit:
        size = page_size(None if limit is None else limit - min(position, yielded))
        try:
            shards, page = await read(size, page)
        except errors.Conflict:
            restarts += 1
            if not can_restart or restarts > RESTARTS_MAX:
                raise
            page, position = None, 0
            continue
        position += len(shards)
        for shard in shards:
            if yielded != limit and (key := key_of(shard)) not in seen:
                if can_restart:
                    seen.add(key)
                yielded, restarts = yielded + 1, 0
                yield shard
        if page is None or not shards:
            return
