"""Starts the database of one application, and reads what a `SqlStore` has saved there."""

import asyncio
import contextlib
import enum
import json
import signal
import sqlite3
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from bench.baselines import redis
from bench.baselines.installed import REDIS
from bench.cli import create_round_folder
from tests.ports import free_port
from tests.rig.web_servers import WAIT_S

SQLITE_URL: Final = "sqlite:///"


class Store(enum.Enum):
    SQLITE = enum.auto()
    REDIS = enum.auto()
    """Stores nothing on disk."""
    POSTGRESQL = enum.auto()
    """Has its default settings, so a commit waits for the disk."""
    DISTANT_POSTGRESQL = enum.auto()
    """The same behind a proxy, which adds 1 ms to each round trip. Its CPU is not counted."""


class RunningStore(NamedTuple):
    url: str
    pids: list[int]


@contextlib.asynccontextmanager
async def running_store(store: Store, parent_folder: Path) -> AsyncIterator[RunningStore]:
    """Yield an empty database."""
    folder = create_round_folder(parent_folder)
    match store:
        case Store.SQLITE:
            with contextlib.closing(sqlite3.connect(folder / "state.db")) as database:
                database.execute("PRAGMA journal_mode = WAL")
            yield RunningStore(f"{SQLITE_URL}{folder}/state.db", [])
        case Store.REDIS:
            require_redis()
            async with redis.running_server(folder) as (port, pids):
                yield RunningStore(f"redis://127.0.0.1:{port}", pids)
        case Store.POSTGRESQL:
            with _running_postgresql() as postgresql:
                yield postgresql
        case Store.DISTANT_POSTGRESQL:
            with _running_postgresql() as postgresql:
                async with _delayed(postgresql) as distant:
                    yield distant


@contextlib.asynccontextmanager
async def _delayed(store: RunningStore) -> AsyncIterator[RunningStore]:
    port, target_port, pipe = free_port(), urlsplit(store.url).port, asyncio.subprocess.PIPE
    command = [sys.executable, "-m", "bench.web.delay", str(port), str(target_port)]
    proxy = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
    try:
        if proxy.stdout is None or not await proxy.stdout.readline():
            raise RuntimeError("the proxy that delays the database has not started")
        yield store._replace(url=store.url.replace(f":{target_port}/", f":{port}/"))
    finally:
        await proxy.communicate(b"")  # closes its standard input


@contextlib.contextmanager
def _running_postgresql() -> Iterator[RunningStore]:
    """Unlike the tests' server, this one syncs its commits."""
    import psycopg

    import tests.client.fencing.servers as rig

    initdb, server = (rig.find_program(name, "postgresql") for name in ("initdb", "postgres"))
    with rig.folder_and_port(setup=rig.PASSWORD) as (folder, port):
        options = "-D data -U bench -A password --pwfile=setup -E UTF8 --no-locale --no-sync"
        rig.run_initializer(folder, [initdb, *options.split()])
        url = f"postgresql://bench:{rig.PASSWORD}@{rig.HOST}:{port}/postgres"
        command = [server, "-D", "data", "-h", rig.HOST, "-p", str(port), "-k", ""]
        with rig.running_server(folder, command, lambda: psycopg.connect(url), signal.SIGQUIT):
            yield RunningStore(url, [int((folder / "data/postmaster.pid").read_text().split()[0])])


def read_saved_counts(store: RunningStore, table: str = "shard_state") -> dict[str, int]:
    """Return the count of each key in the table of a `SqlStore`."""
    rows = _query(store.url, f"SELECT state_key, value FROM {table}")  # noqa: S608
    return {key: json.loads(value)["count"] for key, value in rows}


def count_saved(store: RunningStore) -> int:
    """Return the number of keys in the table of a `SqlStore`."""
    return int(_query(store.url, "SELECT COUNT(*) FROM shard_state")[0][0])


async def wait_until_saved(store: RunningStore, count: int) -> None:
    """Wait until the table of a `SqlStore` has this many keys."""
    async with asyncio.timeout(WAIT_S):
        while count_saved(store) < count:  # noqa: ASYNC110 - another process writes them
            await asyncio.sleep(0.2)


def _query(url: str, query: str) -> list[tuple[str, ...]]:
    if url.startswith(SQLITE_URL):
        with contextlib.closing(sqlite3.connect(url.removeprefix(SQLITE_URL))) as database:
            return database.execute(query).fetchall()
    import psycopg

    with psycopg.connect(url) as connection:
        return connection.execute(query).fetchall()


def require_redis() -> None:
    from redis.utils import HIREDIS_AVAILABLE

    if not REDIS.is_installed:
        raise RuntimeError(f"{REDIS.name} is missing; install it (Debian: {REDIS.debian_package})")
    if not HIREDIS_AVAILABLE:
        raise RuntimeError("Redis's client is slower without hiredis; pip install --group bench")
