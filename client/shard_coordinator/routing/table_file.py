"""Saves a routing table to disk, so that a router can start during a coordinator outage."""

import logging
import os
from pathlib import Path
from typing import Final

import msgspec

from shard_coordinator._support.atomic_file import replace_file
from shard_coordinator._support.parsing.values import (
    expand_home,
)
from shard_coordinator.wire.protocol import RoutingAnswer

_log: Final = logging.getLogger("shard_coordinator.table_file")

_FORMAT: Final = 1
# A million shards with long names take about 100 MB.
BYTES_MAX: Final = 256 << 20


class _SavedTable(msgspec.Struct, frozen=True):
    """The contents of a routing table file."""

    format: int
    namespace: str
    table: RoutingAnswer


def read_table(path: str | os.PathLike[str], namespace: str) -> RoutingAnswer | None:
    """Read a namespace's saved table.

    Returns None if the file is missing or unreadable. An unreadable file is logged.
    """
    try:
        with Path(expand_home(path)).open("rb") as file:
            return _decode(file.read(BYTES_MAX + 1), namespace)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, msgspec.MsgspecError, RecursionError) as error:
        _log.warning("table_file_unreadable path=%s error=%s", path, error)
        return None


def _decode(body: bytes, namespace: str) -> RoutingAnswer:
    if len(body) > BYTES_MAX:
        raise ValueError(f"the file has more than {BYTES_MAX} bytes")
    saved = msgspec.json.decode(body, type=_SavedTable)
    if saved.format != _FORMAT:
        raise ValueError(f"unsupported format {saved.format}; this version reads {_FORMAT}")
    if saved.namespace != namespace or saved.table.kind != "snapshot":
        raise ValueError(
            f"expected a snapshot of {namespace!r},"
            f" found a {saved.table.kind} of {saved.namespace!r}"
        )
    return saved.table


def write_table(path: str | os.PathLike[str], namespace: str, table: RoutingAnswer) -> None:
    """Replace the file atomically. After an OSError or a crash, the previous file is intact."""
    body = msgspec.json.encode(_SavedTable(_FORMAT, namespace, table))
    replace_file(expand_home(path), [body])
