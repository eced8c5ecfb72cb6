"""The values that a release saved in a `SqlStore`, and helpers for both versions to reach them.

`recorder/sql.py` imports this module under a release, and the tests under the current code.
"""

import contextlib
import math

from tests.client.fencing import servers
from tests.client.fencing.databases import Database

KINDS = ("sqlite", "postgresql", "mariadb")
EPOCH = 2**52
VALUES = {
    "counter": {"count": 2},
    "Counter": ["keys differ in case"],
    "counter ": ["and in trailing spaces"],
    "zürich 😀": {"text": "é 😀 ' % ? \\", "nested": [1, 2.5, True, None, {}]},
    "x" * 256: "long" * 20_000,
    "null": None,
    "number": 0,
    "beyond JSON": {"text": "\0 \ud800", "big": 2**70, "far": -math.inf},
}


@contextlib.contextmanager
def database_login(kind, folder):
    """Start an empty database, and yield the arguments to connect with."""
    if kind == "sqlite":
        yield {"database": str(folder / "state.db")}
    else:
        with getattr(servers, kind)() as login:
            yield login


@contextlib.contextmanager
def empty_database(kind, login):
    """Yield a `Database` without the tables of a `SqlStore`, and its URL."""
    database = Database(kind, login)
    if kind == "sqlite":
        url = f"sqlite:///{login['database']}"
    else:
        options = "?ssl_disabled=true" if kind == "mariadb" else ""
        url = "{}://{user}:{password}@{host}:{port}/fence{}".format(kind, options, **login)
    with database.connections:
        database.execute("DROP TABLE IF EXISTS shard_state")
        database.execute("DROP TABLE IF EXISTS shard_fence")
        yield database, url
