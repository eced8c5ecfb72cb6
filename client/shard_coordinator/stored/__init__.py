"""State per key that is loaded on first use, saved when it changes, and dropped when idle.

    Stored        takes your `load` and `save` functions
    SqlStore      a `Stored` for JSON values in SQLite, PostgreSQL or MariaDB
    StoredValue   one use of a key: its value, and `save`, `delete` and `reload`
    Change        what a `save_many` function receives for each key

See docs/web/stored.md.
"""

from shard_coordinator.stored.functions import Change
from shard_coordinator.stored.stores import SqlStore, Stored
from shard_coordinator.stored.values import StoredValue

__all__ = ["Change", "SqlStore", "Stored", "StoredValue"]
