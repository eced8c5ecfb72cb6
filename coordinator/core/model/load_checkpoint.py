"""Replicated checkpoints of smoothed shard loads, from which a new leader starts.

A checkpoint is written in chunks and replaces the previous one when its last chunk arrives. Rules
never decode a chunk, so a corrupt chunk loses only the loads in it.
"""

import struct
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from coordinator.core.model.balance_series import BalancePoint

CHUNK_BYTES: Final = 16 * 1024
"""Uncompressed chunk size: about 1,000 shards, packed or read in 2 ms (5 ms with cold caches)."""

CHUNK_BYTES_MAX: Final = 256 * 1024
"""The largest chunk that `RecordLoads` accepts."""

CHUNKS_MAX: Final = 4096
"""Chunks per checkpoint: enough for a million 60-byte keys. Further loads are not saved."""

_COUNT: Final = struct.Struct("<I")
_VALUE_BYTES: Final = 6
"""A 32-bit float for the mean and a 16-bit fraction for the weight."""

_WEIGHT_ONE: Final = 0xFFFF
_UNPACKED_MAX: Final = 2 * CHUNK_BYTES_MAX

LoadEntry = tuple[str, float, float]
"""Shard key, mean load, and the weight of the observations, in (0, 1]."""


@dataclass(frozen=True, slots=True)
class LoadCheckpoint:
    """The packed loads of all shards."""

    at_ms: int
    """Start time, which also identifies the checkpoint."""
    chunks: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class SavedLoads:
    """The last complete checkpoint, the one being written, and the balance history."""

    complete: LoadCheckpoint | None = None
    partial: LoadCheckpoint | None = None
    past: tuple[BalancePoint, ...] = ()
    """One point per checkpoint, oldest first."""

    def with_points(self, points: Iterable[BalancePoint]) -> SavedLoads:
        """Return a copy with points appended to the balance history."""
        return replace(self, past=(*self.past, *points))


def entry_bytes(key: str) -> int:
    """Return the most bytes that a shard takes in an uncompressed chunk."""
    return (len(key) if key.isascii() else len(key.encode())) + 1 + _VALUE_BYTES


def pack_chunk(entries: Sequence[LoadEntry]) -> bytes:
    """Encode and compress entries. Keys are separated by NUL, which no key contains."""
    count = len(entries)
    names = "\0".join([key for key, _, _ in entries]).encode()
    means = struct.pack(f"<{count}f", *[mean for _, mean, _ in entries])
    weights = [
        round(weight * _WEIGHT_ONE) or 1 if weight < 1.0 else _WEIGHT_ONE
        for _, _, weight in entries
    ]
    raw = _COUNT.pack(count) + means + struct.pack(f"<{count}H", *weights) + names
    return zlib.compress(raw, 1)


def unpack_chunk(chunk: bytes) -> list[LoadEntry]:
    """Decode a chunk. A corrupt chunk yields no entries."""
    try:
        decompressor = zlib.decompressobj()
        raw = decompressor.decompress(chunk, _UNPACKED_MAX)
        (count,) = _COUNT.unpack_from(raw)
        names_at = _COUNT.size + _VALUE_BYTES * count
        keys = raw[names_at:].decode().split("\0") if count else []
        if len(keys) != count or not decompressor.eof:
            return []
        means = struct.unpack_from(f"<{count}f", raw, _COUNT.size)
        weights = struct.unpack_from(f"<{count}H", raw, _COUNT.size + 4 * count)
    except zlib.error, struct.error, UnicodeDecodeError:
        return []
    return [
        (key, mean, weight / _WEIGHT_ONE)
        for key, mean, weight in zip(keys, means, weights, strict=True)
    ]
