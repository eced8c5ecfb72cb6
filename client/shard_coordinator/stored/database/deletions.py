"""Keeps an insert and its retry from undoing another shard's deletion.

After an insert with an unknown outcome, a missing row has two explanations. The insert has failed,
or it has succeeded, and another shard has since deleted the row. Never to retry would fail the new
keys of each broken connection. So whoever deletes such a key first records the time, by the
server's clock, and the retry is given up if there is a deletion since the first attempt.

The first attempt may also still be on its way, and arrive after the retry and a deletion. If the
retry waited until it has expired, each broken connection would delay new keys by seconds. So the
retry first records when that is, and a deletion waits until then.

The times are in rows of `shard_fence` with an empty namespace. Keys share them by their hash, so
that they are few. At worst, another key delays a deletion, or ends a retry in `OutcomeUnknown`.
"""

import time
from typing import Final

from shard_coordinator.fencing.tokens import Token
from shard_coordinator.stored.database.table import Read, Table
from shard_coordinator.wire.hashing import shard_for

_ROW_COUNT: Final = 1024
_DELETED: Final = "deleted"
_EXPIRES: Final = "expires"


def try_record_deletion(table: Table, key: str) -> bool:
    """Return whether the key's row may be deleted now, because no insert is on its way."""
    # After this read, the server's time is not older than the row.
    [expiry] = table.read([Read(_token(_EXPIRES, key), "")])
    now_ms = table.server_ms(time.monotonic())
    if now_ms <= expiry.fence:
        return False
    table.raise_fences([_token(_DELETED, key, now_ms)])
    return True


def record_expiries(table: Table, until: dict[str, float]) -> None:
    """Before a retry, record until which `time.monotonic()` each key's insert may arrive."""
    table.raise_fences(_token(_EXPIRES, key, table.server_ms(at)) for key, at in until.items())


def may_be_deleted_since(table: Table, since: dict[str, float]) -> set[str]:
    """Return the keys that may have been deleted since their `time.monotonic()`."""
    rows = table.read([Read(_token(_DELETED, key), "") for key in since])
    return {
        key
        for key, found in zip(since, rows, strict=True)
        if found.fence >= table.server_ms(since[key])
    }


def _token(kind: str, key: str, time_ms: int = 0) -> Token:
    return Token("", f"{kind}-{shard_for(key, _ROW_COUNT)}", time_ms)
