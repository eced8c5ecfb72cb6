"""Applications whose database commits each change before the response, as factories for uvicorn.

Most update a row for each request. They are compared with `apps.stored_counter`, or with the
variants of it that are here. `POST /count/KEY/check` changes nothing.
"""

import asyncio
import os
import sqlite3
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any, Final

from fastapi import FastAPI, Request

from bench.web.apps import stored_app, with_probes
from bench.web.document_apps import new_document

_CONNECTIONS: Final = 10  # per worker; asyncpg's default
_LOCK: Final = "SELECT pg_advisory_xact_lock(0);"  # the workers start at the same time
_CREATE: Final = "CREATE TABLE IF NOT EXISTS counts (key TEXT PRIMARY KEY, count BIGINT)"
_UPDATE: Final = "UPDATE counts SET count = count + 1 WHERE key = {} RETURNING count"
_INSERT: Final = "INSERT INTO counts VALUES ({}, 0) ON CONFLICT DO NOTHING"
_LOCK_ROW: Final = "SELECT count FROM counts WHERE key = $1 FOR UPDATE"
_SET: Final = "UPDATE counts SET count = $2 WHERE key = $1"
_CREATE_DOCUMENTS: Final = (  # a `SqlStore` uses lz4 too
    "CREATE TABLE IF NOT EXISTS documents"
    " (key TEXT PRIMARY KEY, count BIGINT, items JSONB COMPRESSION lz4)"
)
_UPDATE_DOCUMENT: Final = (
    "UPDATE documents SET count = count + 1, items = jsonb_set("
    "items, ARRAY[(count % $2)::text, 'quantity'], to_jsonb(count / $2 + 1))"
    " WHERE key = $1 RETURNING count"
)
_INSERT_DOCUMENT: Final = (
    "INSERT INTO documents VALUES ($1, 0, $2::jsonb -> 'items') ON CONFLICT DO NOTHING"
)


def _asyncpg_app(create: str) -> FastAPI:
    """Return an application without routes, whose `state.pool` has its connections."""
    import asyncpg

    async def skip_reset(_connection: object) -> None:
        """Replaces the query with which the pool would reset a connection after each use."""

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        async with asyncpg.create_pool(os.environ["STORE_URL"], reset=skip_reset) as pool:
            await pool.execute(_LOCK + create)
            app.state.pool = pool
            yield

    return FastAPI(lifespan=lifespan)


def postgresql_counter() -> FastAPI:
    """A counter that updates a row, with one prepared statement and one round trip."""
    app, update, insert = _asyncpg_app(_CREATE), _UPDATE.format("$1"), _INSERT.format("$1")

    @app.post("/count/{name}", response_model=None)
    async def count(name: str) -> object:
        while (new_count := await app.state.pool.fetchval(update, name)) is None:
            await app.state.pool.execute(insert, name)
        return {"name": name, "count": new_count, "worker": os.getpid()}

    @app.post("/count/{name}/check", response_model=None)
    async def check(name: str) -> object:
        found = await app.state.pool.fetchval("SELECT count FROM counts WHERE key = $1", name)
        return {"name": name, "count": found, "worker": os.getpid()}

    return with_probes(app)


def row_lock_counter() -> FastAPI:
    """A counter that locks and reads its row in a transaction, and then writes what it computes."""
    app, insert = _asyncpg_app(_CREATE), _INSERT.format("$1")

    @app.post("/count/{name}", response_model=None)
    async def count(name: str) -> object:
        async with app.state.pool.acquire() as connection, connection.transaction():
            while (old_count := await connection.fetchval(_LOCK_ROW, name)) is None:
                await connection.execute(insert, name)
            await connection.execute(_SET, name, old_count + 1)
        return {"name": name, "count": old_count + 1, "worker": os.getpid()}

    return with_probes(app)


def transaction_counter() -> FastAPI:
    """The web guide's counter, which changes its value in a block."""
    app = stored_app(default={"count": 0})

    @app.post("/count/{name}", response_model=None)
    async def count(name: str, request: Request) -> object:
        async with request.state.stored.transaction() as counter:
            counter["count"] += 1
        return {"name": name, "count": counter["count"], "worker": os.getpid()}

    return with_probes(app)


def postgresql_documents() -> FastAPI:
    """Changes one item of a `jsonb` document of `DOCUMENT_BYTES`, inside the database."""
    app = _asyncpg_app(_CREATE_DOCUMENTS)
    default = new_document(int(os.environ["DOCUMENT_BYTES"])).decode()
    item_count = default.count('"id"')

    @app.post("/count/{name}", response_model=None)
    async def change(name: str) -> object:
        pool = app.state.pool
        while (new_count := await pool.fetchval(_UPDATE_DOCUMENT, name, item_count)) is None:
            await pool.execute(_INSERT_DOCUMENT, name, default)
        return {"name": name, "count": new_count, "worker": os.getpid()}

    return with_probes(app)


def _increment(connection: Any, name: str, placeholder: str) -> int:
    while not (rows := connection.execute(_UPDATE.format(placeholder), [name]).fetchall()):
        connection.execute(_INSERT.format(placeholder), [name])
    return int(rows[0][0])


def threaded_postgresql_counter() -> FastAPI:
    """The same counter with a `def` handler, and psycopg's pool."""
    from psycopg_pool import ConnectionPool

    app, url = FastAPI(), os.environ["STORE_URL"]
    pool = ConnectionPool(url, min_size=_CONNECTIONS, kwargs={"autocommit": True}, open=True)
    with pool.connection() as connection:
        connection.execute(_LOCK + _CREATE)

    @app.post("/count/{name}", response_model=None)
    def count(name: str) -> object:
        with pool.connection() as connection:
            new_count = _increment(connection, name, "%s")
        return {"name": name, "count": new_count, "worker": os.getpid()}

    return with_probes(app)


def sqlite_counter() -> FastAPI:
    """The same counter in a SQLite file in WAL mode, through one thread per worker."""
    app, thread = FastAPI(), ThreadPoolExecutor(1)
    path = os.environ["STORE_URL"].removeprefix("sqlite:///")
    connection = sqlite3.connect(path, timeout=30, isolation_level=None, check_same_thread=False)
    connection.execute(_CREATE)

    @app.post("/count/{name}", response_model=None)
    async def count(name: str) -> object:
        loop = asyncio.get_running_loop()
        new_count = await loop.run_in_executor(thread, _increment, connection, name, "?")
        return {"name": name, "count": new_count, "worker": os.getpid()}

    return with_probes(app)


def threaded_stored_counter() -> FastAPI:
    """The web guide's counter with a `def` handler."""
    app, lock = stored_app(default={"count": 0}), threading.Lock()

    @app.post("/count/{name}", response_model=None)
    def count(name: str, request: Request) -> object:
        counter = request.state.shard_state
        with lock:
            counter["count"] = new_count = counter["count"] + 1
        return {"name": name, "count": new_count, "worker": os.getpid()}

    return with_probes(app)
