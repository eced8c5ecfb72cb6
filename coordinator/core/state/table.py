"""A partitioned dictionary that grows without long pauses, and point-in-time views of it.

Resizing a `dict` of a million keys blocks for 30 ms; resizing one partition takes at most 1 ms.
Equal partitions would all resize together (0.1 s), so their sizes vary by a factor of two. The
partition depends only on the key, so iteration order is the same on every node, also after
restoring a snapshot.
"""

from collections.abc import ItemsView, Iterable, Iterator, Mapping, MutableMapping, ValuesView
from itertools import chain
from typing import Final, Protocol, overload
from zlib import crc32

from coordinator.core.model.shard import Shard

PARTS: Final = 64
"""The number of partitions. With a million keys, a partition holds 10,000 to 21,000. An empty one
takes 64 bytes."""

_MASK: Final = 4096 - 1
"""Reduces a checksum to one of 4,096 slots."""

_BOUNDS: Final = [43 * part + 21 * part * part // PARTS for part in range(PARTS + 1)]
"""The slot boundaries of the partitions, each of which has 43 to 85 slots. Integer arithmetic gives
the same result on every machine."""
_PARTS: Final = bytes(part for part in range(PARTS) for _ in range(*_BOUNDS[part : part + 2]))
"""The partition number of each slot."""
_MISSING: Final = object()
_NEW: Final = Shard(key="")
"""Stands for any never assigned shard in a view. A first placement is faster than a snapshot, which
would otherwise keep most of the old records: 100 MB per million."""


def part_of(name: str) -> int:
    """Return a key's partition. Uses CRC-32 because `hash` differs between processes."""
    return _PARTS[crc32(name.encode()) & _MASK]


class Table[Record](MutableMapping[str, Record]):
    """A mapping split into partitions. A lookup takes 0.2 us longer than in a `dict`."""

    __slots__ = ("parts",)

    def __init__(self) -> None:
        self.parts: tuple[dict[str, Record], ...] = tuple({} for _ in range(PARTS))

    # `part_of` is inlined below, because a call would double the cost of these methods.

    def __getitem__(self, name: str) -> Record:
        return self.parts[_PARTS[crc32(name.encode()) & _MASK]][name]

    def __setitem__(self, name: str, record: Record) -> None:
        self.parts[_PARTS[crc32(name.encode()) & _MASK]][name] = record

    def __delitem__(self, name: str) -> None:
        self.pop(name)

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and name in self.parts[_PARTS[crc32(name.encode()) & _MASK]]

    def __len__(self) -> int:
        return sum(map(len, self.parts))

    def __bool__(self) -> bool:
        return any(self.parts)

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self.parts)

    @overload
    def get(self, name: str) -> Record | None: ...

    @overload
    def get[Default](self, name: str, default: Record | Default) -> Record | Default: ...

    def get(self, name: str, default: object = None) -> object:
        """Return the record, or the default."""
        return self.parts[_PARTS[crc32(name.encode()) & _MASK]].get(name, default)

    @overload
    def pop(self, name: str) -> Record: ...

    @overload
    def pop[Default](self, name: str, default: Record | Default) -> Record | Default: ...

    def pop(self, name: str, default: object = _MISSING) -> object:
        """Remove and return a record. Raises KeyError if it is absent and there is no default."""
        part = self.parts[_PARTS[crc32(name.encode()) & _MASK]]
        record = part.pop(name) if default is _MISSING else part.pop(name, default)
        if not part:
            part.clear()  # An empty dict keeps its memory: 40 MB per million keys.
        return record

    def parts_of(self, names: Iterable[str]) -> list[dict[str, Record]]:
        """Return the partition of each key, to read and write many keys without a call for each."""
        parts = self.parts
        return [parts[_PARTS[crc32(name.encode()) & _MASK]] for name in names]

    def get_all(self, names: Iterable[str]) -> list[Record]:
        """Return the records of these keys. Raises KeyError if one is absent."""
        parts = self.parts
        return [parts[_PARTS[crc32(name.encode()) & _MASK]][name] for name in names]

    def values(self) -> ValuesView[Record]:
        """Return the records in iteration order."""
        return _Values(self)

    def items(self) -> ItemsView[str, Record]:
        """Return (key, record) pairs in iteration order."""
        return _Items(self)


class _Values[Record](ValuesView[Record]):
    """A table's values, read from its partitions without a lookup per key."""

    __slots__ = ()
    _mapping: Table[Record]

    def __iter__(self) -> Iterator[Record]:
        return chain.from_iterable(part.values() for part in self._mapping.parts)


class _Items[Record](ItemsView[str, Record]):
    """A table's items, read from its partitions without a lookup per key."""

    __slots__ = ()
    _mapping: Table[Record]

    def __iter__(self) -> Iterator[tuple[str, Record]]:
        return chain.from_iterable(part.items() for part in self._mapping.parts)


def merge[Key, Record](table: dict[Key, Record], changed: Mapping[Key, Record | None]) -> None:
    """Apply changes to a dictionary. A value of None deletes the key."""
    for key, value in changed.items():
        if value is None:
            table.pop(key, None)
        else:
            table[key] = value


class ShardObserver(Protocol):
    """Receives each shard change before it is written."""

    def before_change(self, key: str, old: Shard | None, new: Shard | None) -> None:
        """`old` is None for a created shard, and `new` is None for a deleted one."""


class ShardsView(Iterable[Shard]):
    """A copy-on-write view of the shards at its creation. It can be iterated once.

    Register it as an observer: it saves each changed shard's old record until that partition has
    been read. A partition's keys are copied when reading reaches it, or before the first deletion,
    which would lose the key's position.
    """

    __slots__ = ("__weakref__", "_before", "_names", "_reading", "_table")

    def __init__(self, table: Table[Shard]) -> None:
        self._table = table
        self._reading = 0
        """The partition being read."""
        self._names: list[tuple[str, ...] | None] = [None] * PARTS
        self._before: list[dict[str, Shard | None]] = [{} for _ in range(PARTS)]

    def before_change(self, key: str, old: Shard | None, new: Shard | None) -> None:
        """Save the old record, unless its partition has already been read."""
        part = part_of(key)
        if part >= self._reading:
            if new is None:
                self._capture_names(part)
            self._before[part].setdefault(key, _NEW if old == Shard(key) else old)

    def __iter__(self) -> Iterator[Shard]:
        while self._reading < PARTS:
            part = self._reading
            before, records = self._before[part], self._table.parts[part]
            for name in self._capture_names(part):
                old = before.get(name, records.get(name))
                if old is _NEW:
                    yield Shard(name)
                elif old is not None:
                    yield old
            # Free each partition separately: freeing a million keys at once takes 25 ms.
            self._names[part], self._before[part] = (), {}
            self._reading += 1

    def _capture_names(self, part: int) -> tuple[str, ...]:
        names = self._names[part]
        if names is None:
            names = self._names[part] = tuple(self._table.parts[part])
        return names
