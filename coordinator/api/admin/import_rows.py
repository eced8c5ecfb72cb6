"""Completes the rows of an import, in which an omitted field changes nothing.

The command replaces a pin or a park as a whole, as a restore needs. So the leader fills in what a
row omits from the present pin or park.
"""

from dataclasses import replace

from coordinator.api.http.problems import ApiError
from coordinator.core.commands import ImportedShard
from coordinator.core.model.shard import Fate, Shard
from coordinator.core.state.namespace import NamespaceState


def complete_row(namespace: NamespaceState, row: ImportedShard, at_ms: int) -> ImportedShard:
    """Add the reason and expiries that stay. Raises `invalid` for a detail without its subject."""
    if row.pin is None and (row.pin_note or row.pin_until_ms is not None):
        raise ApiError("invalid", f"shard {row.key!r} has a pin's reason or expiry; also set `pin`")
    if row.park_note is None and row.park_until_ms is not None:
        raise ApiError("invalid", f"shard {row.key!r} has a park's expiry; also set `parked`")
    shard = namespace.shards.get(row.key) if row.pin or row.park_note is not None else None
    if shard is None:
        return row
    if row.pin and shard.pin is not None and not has_expired(shard.pin_until_ms, at_ms):
        until_ms = shard.pin_until_ms if row.pin_until_ms is None else row.pin_until_ms
        row = replace(row, pin_note=row.pin_note or shard.pin_note, pin_until_ms=until_ms)
    if row.park_note is not None and row.park_until_ms is None:
        until_ms = namespace.park_ends.get(row.key)
        if not has_expired(until_ms, at_ms):
            row = replace(row, park_until_ms=until_ms)
    return row


def has_expired(until_ms: int | None, at_ms: int) -> bool:
    """Whether a pin or a park with this expiry is over."""
    return until_ms is not None and until_ms <= at_ms


def is_parked_by_operator(shard: Shard) -> bool:
    """Whether the shard has a park whose reason an import cannot replace."""
    return shard.fate is Fate.PARKED and not shard.is_auto_parked
