"""The applications that the web benchmark measures, as factories for uvicorn.

The counters count the requests for each key. Responses include the worker's PID, so that the
benchmark can tell which process served a request.

`response_model=None` keeps FastAPI from validating responses. The guide's example has no type
annotations, so its responses are not validated either.
"""

import asyncio
import os
import sqlite3
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from fastapi import FastAPI, Request

from shard_coordinator import Shard, SqlStore
from shard_coordinator.asgi import ShardMiddleware

if TYPE_CHECKING:
    from redis.asyncio import Redis

SHARD_COUNT: Final = 256


def _query_sqlite(query: str, *values: object) -> Any:
    """Run one query on a SQLite file, and return the first row."""
    # `closing` closes the connection, and the second `database` commits the transaction.
    with closing(sqlite3.connect("counts.db", timeout=30)) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS counts (key TEXT PRIMARY KEY, count)")
        return database.execute(query, values).fetchone()


def load_count(key: str) -> int:
    """Return a key's saved count."""
    row = _query_sqlite("SELECT count FROM counts WHERE key = ?", key)
    return int(row[0]) if row else 0


def save_count(key: str, count: int) -> None:
    """Store a key's count."""
    _query_sqlite("REPLACE INTO counts VALUES (?, ?)", key, count)


def sharded_counter() -> FastAPI:
    """A key's owner keeps its count in memory, and a generator saves it on a stop."""

    def counter_lifetime(shard: Shard) -> Iterator[dict[str, int]]:
        """Runs up to `yield` when the key's shard starts, and to its end when it stops."""
        counter = {"count": load_count(shard.key)}
        yield counter
        save_count(shard.key, counter["count"])

    app = FastAPI()
    app.add_middleware(
        ShardMiddleware,
        namespace="counts",
        key="/count/{name}",
        state=counter_lifetime,
        **proxy_options(),
    )

    @app.post("/count/{name}", response_model=None)
    async def count(name: str, request: Request) -> object:
        counter = request.state.shard_state  # what `counter_lifetime` yielded for this key
        counter["count"] += 1
        return {"name": name, "count": counter["count"], "worker": os.getpid()}

    return with_probes(app)


def stored_counter(shard_count: int | None = SHARD_COUNT, **limits: Any) -> FastAPI:
    """The web guide's counter, in a database of its own."""
    app = stored_app(default={"count": 0}, shard_count=shard_count, **limits)

    @app.post("/count/{name}", response_model=None)
    async def count(name: str, request: Request) -> object:
        counter = request.state.shard_state
        counter["count"] += 1
        return {"name": name, "count": counter["count"], "worker": os.getpid()}

    @app.post("/count/{name}/check", response_model=None)
    async def check(name: str, request: Request) -> object:
        return {"name": name, "count": request.state.shard_state["count"], "worker": os.getpid()}

    return with_probes(app)


def shard_per_key_counter() -> FastAPI:
    """The same counter without `shard_count`, so that each new key starts a shard."""
    return stored_counter(shard_count=None)


def early_counter() -> FastAPI:
    """The same counter, which responds before its database has the count."""
    return stored_counter(respond_before_save=True)


def redis_counter() -> FastAPI:
    """The same counter in Redis, through one connection pool per worker."""
    app, store = FastAPI(), connect_redis()

    @app.post("/count/{name}", response_model=None)
    async def count(name: str) -> object:
        return {"name": name, "count": await store.incr(name), "worker": os.getpid()}

    return with_probes(app)


def shared_connection_counter() -> FastAPI:
    """The same counter in Redis, through a minimal client with one connection per worker."""
    from bench.web.shared_connection import SharedConnection

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        address, loop = urlsplit(os.environ["STORE_URL"]), asyncio.get_running_loop()
        transport, app.state.store = await loop.create_connection(
            SharedConnection, str(address.hostname), address.port or 6379
        )
        with closing(transport):
            yield

    app = FastAPI(lifespan=lifespan)

    @app.post("/count/{name}", response_model=None)
    async def count(name: str) -> object:
        return {"name": name, "count": await app.state.store.incr(name), "worker": os.getpid()}

    return with_probes(app)


def bare_counter() -> FastAPI:
    """The upper bound on speed: each worker counts separately, so the counts are wrong."""
    app, counts = FastAPI(), Counter[str]()

    @app.post("/count/{name}", response_model=None)
    async def count(name: str) -> object:
        counts[name] += 1
        return {"name": name, "count": counts[name], "worker": os.getpid()}

    return with_probes(app)


def stored_app(default: object, shard_count: int | None = SHARD_COUNT, **limits: Any) -> FastAPI:
    """Return an application without routes, whose state is set up as in docs/web/web.md."""
    app, store = FastAPI(), SqlStore(os.environ["STORE_URL"], default=default, **limits)
    app.add_middleware(
        ShardMiddleware,
        namespace="counts",
        key="/count/{name}",
        shard_count=shard_count,
        state=store,
        **proxy_options(),
    )
    return app


def connect_redis() -> Redis:
    """Return a worker's connection pool."""
    from redis.asyncio import Redis

    return Redis.from_url(os.environ["STORE_URL"])


def proxy_options() -> dict[str, Any]:
    """Return the middleware's options for HAProxy, if this server is behind it."""
    if "SHARDCTL_WORKER_NAME" not in os.environ:
        return {}
    return {"owner_header": "x-shard-owner", "ready_path": "/ready"}


def with_probes(app: FastAPI) -> FastAPI:
    """Add routes without a key, for HAProxy's check and to find a connection's worker."""

    @app.get("/ready")
    @app.post("/worker")
    async def worker() -> dict[str, int]:
        return {"worker": os.getpid()}

    return app
