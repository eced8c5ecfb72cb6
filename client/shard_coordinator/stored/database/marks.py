"""Lets two processes find out whether they use one database: one writes a mark, and one reads it.

A mark is a row of `shard_fence` with an empty namespace, which no shard has. It thus needs no
further table or privilege. Each is new and random, so a copy of the database cannot have it.

A lasting mark is not removed at its writer's exit, when the leader may still name it. Its epoch is
the day of its last renewal, and later writers remove it.
"""

import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final

from shard_coordinator.fencing.tokens import Token
from shard_coordinator.stored.database.table import Found, Read, Table

_LASTING: Final = "executor-"
_LASTING_DAYS: Final = 30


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

    async def keep(self, mark: str | None = None) -> str:
        """Write a new mark that outlasts this call by weeks, or renew one. Return it."""
        today = int(time.time() // 86_400)
        token = Token("", mark or _LASTING + secrets.token_hex(8), today)

        def write(table: Table, _deadline: float) -> None:
            table.raise_fences([token])
            table.remove_marks(_LASTING, below_epoch=today - _LASTING_DAYS)

        await self._run(write)
        return token.key

    async def has(self, mark: str) -> bool:
        """Return whether the database has this mark."""
        return (await self._read(Read(_token(mark), ""))).fence >= 0


def _token(mark: str) -> Token:
    return Token("", mark, 0)
