"""Lets two processes find out whether they use one database: one writes a mark, and one reads it.

A mark is a row of `shard_fence` with an empty namespace, which no shard has. It thus needs no
further table or privilege. Each is new and random, so a copy of the database cannot have it.
"""

import contextlib
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final

from shard_coordinator.fencing.tokens import Token
from shard_coordinator.stored.database.table import Found, Read, Table


class Marks:
    """Uses the store's own connections, which may still have a file that was since replaced."""

    def __init__(
        self,
        run: Callable[[Callable[[Table, float], Any]], Awaitable[Any]],
        read: Callable[[Read], Awaitable[Found]],
        *,
        is_file: bool,
    ) -> None:
        self.is_file: Final = is_file
        self._run: Final = run
        self._read: Final = read

    @contextlib.asynccontextmanager
    async def written(self) -> AsyncIterator[str]:
        """Keep a new mark in the database during the block."""
        token = _token(secrets.token_hex(16))
        await self._run(lambda table, _: table.raise_fences([token]))
        try:
            yield token.key
        finally:
            await self._run(lambda table, _: table.remove_fence(token))

    async def has(self, mark: str) -> bool:
        """Return whether the database has this mark."""
        return (await self._read(Read(_token(mark), ""))).fence >= 0


def _token(mark: str) -> Token:
    return Token("", mark, 0)
