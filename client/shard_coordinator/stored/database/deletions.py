"""Keeps the retry of an insert from undoing another shard's deletion.

After an insert with an unknown outcome, a missing row has two explanations. The insert has failed,
or it has succeeded, and another shard has since deleted the row. Never to retry would fail the new
keys of each broken connection. So whoever deletes such a key first records the time, by the
server's clock, and the retry is given up if there is a deletion since the first attempt.

The times are in rows of `shard_fence` with an empty namespace. Keys share them by their hash, so
that they are few. At worst, another key's deletion makes a retry end in `OutcomeUnknown`.
"""

import time
from typing import Final

from shard_coordinator.fencing.tokens import Token
from shard_coordinator.stored.database.table import Read, Table
from shard_coordinator.wire.hashing import shard_for

_ROW_COUNT: Final = 1024


def record_deletion(table: Table, key: str) -> None:
    """Call this before the key's row is deleted."""
    table.read([Read(_token(key), "")])  # the server's time is then not older than the row
    table.raise_fences([_token(key, table.server_ms(time.monotonic()))])


def may_be_deleted_since(table: Table, since: dict[str, float]) -> set[str]:
    """Return the keys that may have been deleted since their `time.monotonic()`."""
    rows = table.read([Read(_token(key), "") for key in since])
    return {
        key
        for key, found in zip(since, rows, strict=True)
        if found.fence >= table.server_ms(since[key])
    }


def _token(key: str, time_ms: int = 0) -> Token:
    return Token("", f"deleted-{shard_for(key, _ROW_COUNT)}", time_ms)
