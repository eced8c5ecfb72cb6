"""Converts rows to keys and versions, in slices that keep the event loop responsive."""

import asyncio
import enum
import hashlib
from collections.abc import AsyncIterator, Container, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from datetime import tzinfo
from typing import Any, Final
from uuid import UUID

import msgspec

from shard_coordinator._support.parsing.keys import is_valid_key, optional_key_text

_SLICE_ROWS: Final = 1000  # a few milliseconds
_PLAIN_ROWS: Final = frozenset({str, int, bytes, UUID, tuple})


@dataclass(slots=True)
class Changes:
    """The keys in which a list differs from the one before."""

    added: set[str] = field(default_factory=set)
    removed: dict[str, object] = field(default_factory=dict)  # with their last versions
    updated: set[str] = field(default_factory=set)  # these have a new version


class Listing:
    """The last list that was read."""

    def __init__(self) -> None:
        self.versions: dict[str, object] = {}  # by key
        self.invalid: set[str] = set()
        self.digest = 0  # equal for lists with the same keys
        self._rows: list[object] | None = None  # None if the user's code could change them

    async def replace(self, rows: list[object]) -> Changes:
        """Take over new rows. Raises TypeError for a wrong row, and then changes nothing."""
        plain: list[object] = []
        before = self._rows or []
        is_same = self._rows is not None and len(rows) == len(before)
        async for part in _slices(rows):
            start = len(plain)
            plain += part if _PLAIN_ROWS.issuperset(map(type, part)) else map(_plain_row, part)
            is_same = is_same and plain[start:] == before[start : len(plain)]
        return Changes() if is_same else await self._parse(plain)

    async def _parse(self, rows: list[object]) -> Changes:
        versions, is_immutable = await _read_versions(rows)
        changes, invalid, digest = Changes(), set(), self.digest
        async for keys in _slices(list(versions)):
            for key in keys:
                if key in self.versions:
                    if versions[key] != self.versions[key]:
                        changes.updated.add(key)
                elif is_valid_key(key):
                    changes.added.add(key)
                    digest ^= _hash(key)
                else:
                    invalid.add(key)
                    del versions[key]
        async for keys in _slices(await missing_from(versions, self.versions)):
            for key in keys:
                changes.removed[key] = self.versions[key]
                digest ^= _hash(key)
        self.versions, self.invalid, self.digest = versions, invalid, digest
        self._rows = rows if is_immutable else None
        return changes


async def _read_versions(rows: list[object]) -> tuple[dict[str, object], bool]:
    """Return each key's version, and whether all rows are immutable."""
    versions: dict[str, object] = {}
    several: dict[str, set[object]] = {}  # a join lists a key once per match, in any order
    is_immutable = True
    async for part in _slices(rows):
        is_immutable = is_immutable and _is_hashable(tuple(part))
        for key, version in map(key_and_version, part):
            if versions.setdefault(key, version) != version:
                several.setdefault(key, {versions[key]}).add(version)
    versions.update(several)
    return versions, is_immutable


def key_and_version(row: object) -> tuple[str, object]:
    """Read a key or a row, with NULL as the empty key. Raises TypeError for other values."""
    if type(row) not in _PLAIN_ROWS:
        row = _plain_row(row)
    if not isinstance(row, tuple):
        return optional_key_text(row), None
    if len(row) == 1:
        return optional_key_text(row[0]), None
    if len(row) == 2:
        return optional_key_text(row[0]), _comparable(row[1])
    raise TypeError(f"a row must have a key and at most one version, but has {len(row)} columns")


def _plain_row(row: Any) -> object:
    """Convert a driver's row to a tuple, and leave anything else as it is."""
    if isinstance(row, dict | Mapping):
        return tuple(row.values())
    if isinstance(row, str | bytes) or not hasattr(row, "__len__"):
        return row
    is_unordered = isinstance(row, AbstractSet) and len(row) > 1
    return row if is_unordered or hasattr(row, "encode") else tuple(row)


def _comparable(version: object) -> object:
    """Return an immutable value that is equal in the next read, unless the version changes."""
    if version is None or isinstance(version, str | int | enum.Enum):
        return version
    if type(version).__eq__ is object.__eq__:
        # Some ORMs return a ZoneInfo or a pytz zone for a column.
        if isinstance(version, tzinfo) and (hasattr(version, "key") or hasattr(version, "zone")):
            return str(version)
        raise TypeError(f"a version must be comparable with ==, unlike {type(version).__name__}")
    if not _is_hashable(version):  # such as a JSON column
        return msgspec.json.encode(version, order="deterministic", enc_hook=repr)
    return None if version != version else version  # noqa: PLR0124 - NaN


def _is_hashable(value: object) -> bool:
    try:
        hash(value)
    except TypeError:
        return False
    return True


def _hash(key: str) -> int:
    return int.from_bytes(hashlib.blake2b(key.encode(), digest_size=16).digest())


async def missing_from(known: Container[str], keys: Iterable[str]) -> list[str]:
    """Return the keys that are not known."""
    return [key async for part in _slices(list(keys)) for key in part if key not in known]


async def _slices[T](items: Sequence[T]) -> AsyncIterator[Sequence[T]]:
    for start in range(0, len(items), _SLICE_ROWS):
        if start:
            await asyncio.sleep(0)
        yield items[start : start + _SLICE_ROWS]
