"""Notices two `SqlStore`s of one process that would keep different values in the same row.

The stores do not know each other, so the record of who uses a table is global.
"""

import logging
from collections import OrderedDict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.stored")

_KEYS_MAX: Final = 10_000  # remembered for each shard that two stores have on one table
_HINT: Final = "give each store its own `table`"


@dataclass(slots=True)
class _Sharing:
    """The stores that have opened one shard on one table."""

    keys_in_memory: dict[TableUser, Collection[str]] = field(default_factory=dict)
    user_of_key: OrderedDict[str, TableUser] = field(default_factory=OrderedDict)
    """The least recently used key is first."""

    def record_use(self, key: str, user: TableUser) -> TableUser:
        """Remember the key among the recent ones, and return the store that used it first."""
        first = self.user_of_key.setdefault(key, user)
        self.user_of_key.move_to_end(key)
        if len(self.user_of_key) > _KEYS_MAX:
            self.user_of_key.popitem(last=False)
        return first


_sharings: Final[dict[tuple[Shard, object], _Sharing]] = {}


class TableUser:
    """One store's use of its table."""

    def __init__(self, database: object, table: str) -> None:
        self._name: Final = table
        self._table: Final = (database, table)
        self._has_warned = False
        self.has_shared = False
        """Whether another store has ever had a shard open with it. If not, it need not `claim`."""

    def open(self, shard: Shard, keys_in_memory: Collection[str]) -> None:
        """Record that the store has opened the shard. The store keeps the keys up to date."""
        sharing = _sharings.setdefault((shard, self._table), _Sharing())
        if sharing.keys_in_memory and not self._has_warned:
            self._has_warned = True
            _log.warning("stores_share_a_table table=%s hint=%r", self._name, _HINT)
        for other, keys in sharing.keys_in_memory.items():
            self.has_shared = other.has_shared = True
            sharing.user_of_key |= dict.fromkeys(keys, other)
        sharing.keys_in_memory[self] = keys_in_memory

    def close(self, shard: Shard) -> None:
        """Record that the store has closed the shard."""
        sharing = _sharings[shard, self._table]
        del sharing.keys_in_memory[self]
        if not sharing.keys_in_memory:
            del _sharings[shard, self._table]

    def claim(self, shard: Shard, key: str) -> None:
        """Raise ValueError if another open store has used the key."""
        sharing = _sharings.get((shard, self._table))
        if sharing is None or len(sharing.keys_in_memory) == 1:
            return
        first = sharing.record_use(key, self)
        if first is not self and first in sharing.keys_in_memory:
            raise ValueError(f"two SqlStores would keep key {key!r} in one row; {_HINT}")
