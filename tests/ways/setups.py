"""What loads and saves the shard's state in a scene, and what else runs beside the piece."""

import asyncio
import contextlib
import json
import sqlite3
from dataclasses import dataclass

from shard_coordinator import SqlStore, Stored
from tests.ways.bodies import AROUND_A_SAVE
from tests.ways.record import KEY, Start

NEW_VALUE = {"debits": 0, "credits": 0}
COMMIT_S = 0.5
"""The time of a write, with the bodies in `AROUND_A_SAVE`."""


@dataclass(frozen=True)
class Setup:
    holder: str
    is_plain: bool = False  # whether it loads and saves in plain functions
    companion: str | None = None  # a task that only waits
    is_held: bool = False  # whether the `state` is a generator that holds the store's value open

    def __str__(self):
        holder = f"plain {self.holder}" if self.is_plain else self.holder
        holder = f"held {holder}" if self.is_held else holder
        return f"{holder} + {self.companion}" if self.companion else holder

    @property
    def has_store(self):
        return self.holder in ("store", "SqlStore")

    @property
    def has_generator(self):
        return self.is_held or self.holder in ("@shard", "state generator")

    @property
    def is_state_option(self):
        """Whether it is the executor's `state`. Otherwise the program keeps the values itself."""
        return self.has_store or self.holder == "state generator"


CALLBACKS = Setup("callbacks")  # `on_start` and `on_stop`
AT_SHARD = Setup("@shard")
GENERATOR = Setup("state generator")
STORE = Setup("store")  # a `Stored` with the program's own functions
SQL_STORE = Setup("SqlStore")  # on SQLite
HELD_STORE = Setup("store", is_held=True)
HELD_SQL_STORE = Setup("SqlStore", is_held=True)
OWN_FINALLY = Setup("own finally")  # the task loads, and saves in its `finally`
BESIDE_A_TASK = tuple(
    Setup("store", companion=kind) for kind in ("task", "plain task", "stops_itself")
)


class States:
    """Loads and saves the values of one process, and records each start."""

    def __init__(self, program):
        self.program, self.world, self.setup = program, program.world, program.scene.setup
        self.shards = {}  # the latest handle of each key
        self.store = None
        self.connection_lost = asyncio.Event()  # makes the generator fail
        self.held = {}  # the `StoredValue` that the generator holds, by key
        self._values = {}  # by handle

    def options(self):
        """Return the options of the executor or the middleware."""
        is_plain = self.setup.is_plain
        start, stop = (self.start_plain, self.stop_plain) if is_plain else (self.start, self.stop)
        match self.setup.holder:
            case "callbacks":
                return {"on_start": start, "on_stop": stop}
            case "state generator":
                return {"state": self.generator}
            case "store":
                self.store = Stored(start, stop)
            case "SqlStore":
                self.store = self._sql_store()
            case _:
                return {}
        return {"state": self._holding_generator if self.setup.is_held else self.store}

    @property
    def generator(self):
        return self._plain_generator if self.setup.is_plain else self._async_generator

    def value_of(self, shard):
        if self.setup.is_state_option:
            return self.program.executor.state(shard)
        return self._values[shard]

    async def start(self, shard, _key=None):
        value = self._load(shard)
        if self.program.role == "start":
            await self.program.code.run(shard)
        return value

    async def stop(self, shard, _key=None, value=None):
        if self.program.role == "stop":
            await self.program.code.run(shard)
        await self._reach_database()
        self._save(shard, value)

    def start_plain(self, shard, _key=None):
        if self.program.role != "start":
            return self._load(shard)
        if self.program.scene.body == "wrapped":
            return self.start(shard)
        value = self._load(shard)
        self.program.code.run_plain(shard)
        return value

    def stop_plain(self, shard, key=None, value=None):
        if self.program.role == "stop":
            if self.program.scene.body == "wrapped":
                return self.stop(shard, key, value)
            self.program.code.run_plain(shard)
        if self.program.scene.body in AROUND_A_SAVE:
            self.world.blocking(self._reach_database)()
        return self._save(shard, value)

    async def _reach_database(self):
        if self.program.scene.body in AROUND_A_SAVE:
            await asyncio.sleep(COMMIT_S)
            if self.world.is_database_down:
                raise ConnectionError("the database is down")

    def saved(self):
        """Return the value of `KEY` that the database has now."""
        if self.setup.holder != "SqlStore":
            return dict(self.world.rows.get(KEY, NEW_VALUE))
        with contextlib.closing(sqlite3.connect(self.file, timeout=60)) as database:
            query = "SELECT value FROM shard_state WHERE state_key = ?"
            row = database.execute(query, (KEY,)).fetchone()
        return dict(NEW_VALUE) if row is None else json.loads(row[0])

    @property
    def file(self):
        return f"{self.world.folder}/values.db"

    async def _holding_generator(self, shard):
        async with (
            self.store.open(shard),
            self.store.use(shard) as self.held[shard.key],
            self._tasks_beside(shard),
        ):
            yield self.held[shard.key].value

    @contextlib.asynccontextmanager
    async def _tasks_beside(self, shard):
        async with asyncio.TaskGroup() as group:
            work = (self._keep_connection(shard), self.program.beside_generator(shard))
            tasks = [group.create_task(one) for one in work]
            yield
            for task in tasks:
                task.cancel()

    async def _async_generator(self, shard):
        value = await self.start(shard)
        try:
            async with self._tasks_beside(shard):
                yield value
        finally:
            await self.stop(shard)

    def _plain_generator(self, shard):
        yield self.start_plain(shard)
        self.stop_plain(shard)

    async def _keep_connection(self, shard):
        await self.connection_lost.wait()
        if shard.key == KEY:
            self.connection_lost.clear()
            raise OSError("the connection is lost")

    def _load(self, shard):
        value = dict(self.world.rows.get(shard.key, NEW_VALUE))
        self._record_start(shard, value)
        return value

    def _save(self, shard, value):
        if shard.may_save():  # as a fence would decide
            self.world.rows[shard.key] = dict(value or self._values[shard])

    def _record_start(self, shard, value):
        self.shards[shard.key], self._values[shard] = shard, value
        if shard.key == KEY:
            at, was_clean = self.world.now(), shard.last_stop_was_clean
            self.world.record.starts.append(Start(self.program.name, at, was_clean, dict(value)))

    def _sql_store(self):
        """Return a `SqlStore` whose loads and writes the scene sees. It has no public hook."""
        store = SqlStore(f"sqlite:///{self.file}", default=NEW_VALUE)
        create_backend = store._create_backend

        def create_recording_backend():
            backend = create_backend()
            load, write = backend.load, backend.write

            async def load_and_record(entry):
                loaded = await load(entry)
                self._record_start(entry.run.shard, loaded.value)
                return loaded

            async def reach_and_write(snapshots):
                await self._reach_database()
                return await write(snapshots)

            backend.load, backend.write = load_and_record, reach_and_write
            return backend

        store._create_backend = create_recording_backend
        return store
