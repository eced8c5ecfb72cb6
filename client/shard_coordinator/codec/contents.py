"""Computes a digest of all that a value has in memory, also of what its snapshot leaves out.

Two values with the same digest have the same differences from any load, so a comparison need not be
repeated. The digest never decides whether a value is written.

`pickle` would be slower than the load that this avoids, because it calls Python for each model.
Parts of one class and place are therefore read together as a *column*, by loops that run in C.
"""

import datetime as dt
import decimal
import enum
import hashlib
import marshal
import operator
import uuid
from collections.abc import Mapping
from itertools import chain, compress, repeat
from typing import Any, Final

import msgspec

from shard_coordinator.codec.fingerprints import fingerprint
from shard_coordinator.codec.parts import SEQUENCES, attributes_of

_NUMBERS: Final = {int, float, bool, type(None)}
_TEXTS: Final = {str, type(None)}
_PACKED: Final = {dt.date, dt.datetime, dt.time, dt.timedelta, decimal.Decimal, uuid.UUID}
_CONTAINERS: Final = (Mapping, *SEQUENCES)
_DEPTH_MAX: Final = 32
_flatten: Final = chain.from_iterable


def digest_of(value: Any, parts_max: int) -> bytes | None:
    """Return bytes that differ for different contents, or None if some cannot be read.

    That includes a value with more than `parts_max` parts. A private attribute can refer to any
    amount of data, or back to the value.
    """
    reader = _Reader(parts_max)
    try:
        reader.read([value], 0)
    except Exception:  # noqa: BLE001 - also a missing attribute, or the user's own container
        return None
    return reader.hash.digest()


class _Reader:
    def __init__(self, parts_max: int) -> None:
        self.hash: Final = hashlib.sha256()
        self._parts_left = parts_max

    def read(self, column: list[Any], depth: int) -> None:
        kinds = set(map(type, column))
        if kinds <= _NUMBERS:
            self._add(column)
        elif kinds <= _TEXTS:
            self._add(hash(tuple(column)))  # a text keeps its hash, so its length costs nothing
        elif len(kinds) > 1:
            self._read_mixed(column, depth)
        else:
            kind = kinds.pop()
            self._add((id(kind), len(column)))
            self._read_class(kind, column, depth)

    def _read_mixed(self, column: list[Any], depth: int) -> None:
        kinds = list(map(type, column))
        self._add(list(map(id, kinds)))
        for kind in dict.fromkeys(kinds):
            self.read(list(compress(column, map(operator.is_, kinds, repeat(kind)))), depth)

    def _read_class(self, kind: Any, column: list[Any], depth: int) -> None:
        attributes = attributes_of(kind)
        if issubclass(kind, _CONTAINERS):
            self._add(sizes := list(map(len, column)))
            self._count(sum(sizes), depth)
            self.read(list(_flatten(column)), depth + 1)
            if issubclass(kind, Mapping):
                self.read(list(_flatten(map(kind.values, column))), depth + 1)
        elif attributes is None:
            self.hash.update(_leaf_bytes(kind, column))
        for attribute in attributes or ():
            self._count(len(column), depth)
            self.read(list(map(operator.attrgetter(attribute), column)), depth + 1)

    def _count(self, part_count: int, depth: int) -> None:
        self._parts_left -= part_count
        if self._parts_left < 0 or depth >= _DEPTH_MAX:
            raise ValueError("the value has too many parts")

    def _add(self, numbers: Any) -> None:
        self.hash.update(marshal.dumps(numbers, 2))  # later versions depend on reference counts


def _leaf_bytes(kind: Any, column: list[Any]) -> bytes:
    if kind is bytes:
        return msgspec.msgpack.encode(hash(tuple(column)))
    if kind in _PACKED:
        return msgspec.msgpack.encode(column)
    if issubclass(kind, enum.Enum):
        return msgspec.msgpack.encode(list(map(id, column)))
    if kind.__eq__ is object.__eq__ and not hasattr(kind, "get_secret_value"):
        return b""  # only the class of a lock or a client is ever compared
    # A class without a hash, such as an array, may be of any size.
    if kind.__hash__ is None or (data := fingerprint(column)) is None:
        raise TypeError(f"a {kind.__name__} cannot be read")
    return data
