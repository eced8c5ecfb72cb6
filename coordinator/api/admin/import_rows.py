"""Adds to the rows of an import or a restore what must stay of the present pins and parks.

Their commands replace a pin or a park as a whole. But a field that an import omits changes nothing,
and a park's reason is newer than that in a backup.
"""

from dataclasses import replace

from coordinator.core.commands import ImportedShard
from coordinator.core.state.namespace import NamespaceState


def complete_row(namespace: NamespaceState, row: ImportedShard, at_ms: int) -> ImportedShard:
    """Add the reason and expiries that an import omits."""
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


def keep_park_reason(namespace: NamespaceState, row: ImportedShard) -> ImportedShard:
    """Give a restored park the reason of the operator's park that the shard has now."""
    shard = None if row.park_note is None else namespace.shards.get(row.key)
    if shard is None or not shard.is_parked_by_operator:
        return row
    return replace(row, park_note=shard.note)
