"""Lets two processes find out whether they use one database: one writes a mark, and one reads it.

A mark is a row of `shard_fence` with an empty namespace, which no shard has. It thus needs no
further table or privilege. Each is new and random, so a copy of the database cannot have it.

A lasting mark is not removed at its writer's exit, when the leader may still name it. Its epoch is
the day of its last renewal, and later writers remove it. Its end names the file's place.
"""

import contextlib
import hashlib
import secrets
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, Final

from shard_coordinator.fencing.tokens import Token
from shard_coordinator.stored.database.table import Found, Read, Table

_LASTING: Final = "executor-"
_LASTING_DAYS: Final = 30
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


class Marks:
    """Uses the store's own connections, which may still have a file that was since replaced."""

    def __init__(
        self,
        run: Callable[[Callable[[Table, float], Any]], Awaitable[Any]],
        read: Callable[[Read], Awaitable[Found]],
        file: str | None,
    ) -> None:
        self.is_file: Final = file is not None
        self._file: Final = Path(file or "")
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

    async def keep(self, mark: str | None = None, note: str = "") -> str:
        """Write a new mark that outlasts this call by weeks, or renew one. Return it.

        A new mark contains the note.
        """
        today = int(time.time() // 86_400)

        def write(table: Table, _deadline: float) -> str:
            key = mark or f"{_LASTING}{secrets.token_hex(8)}{note}-{_place_of(self._file)}"
            table.raise_fences([Token("", key, today)])
            table.remove_marks(_LASTING, below_epoch=today - _LASTING_DAYS)
            return key

        written: str = await self._run(write)
        return written

    def are_from_same_place(self, mark: str, other: str) -> bool:
        """Return whether two lasting marks were written to one file, or to its replacement."""
        return mark.rpartition("-")[2] == other.rpartition("-")[2]

    async def has(self, mark: str) -> bool:
        """Return whether the database has this mark."""
        return (await self._read(Read(_token(mark), ""))).fence >= 0


def _place_of(file: Path) -> str:
    """Identify the machine, the folder and the name. A path can mean other files in containers."""
    file = file.resolve()
    folder = file.parent.stat()
    machine = _BOOT_ID.read_text() if _BOOT_ID.exists() else socket.gethostname()
    place = machine, folder.st_dev, folder.st_ino, file.name
    return hashlib.sha256(repr(place).encode()).hexdigest()[:16]


def _token(mark: str) -> Token:
    return Token("", mark, 0)
