"""What loads and saves the shard's state in a scene, and what else runs beside the piece."""

import asyncio
from dataclasses import dataclass

from shard_coordinator import SqlStore, Stored
from tests.ways.record import KEY, Start

NEW_VALUE = {"debits": 0, "credits": 0}


@dataclass(frozen=True)
class Setup:
    holder: str
    is_plain: bool = False  # whether it loads and saves in plain functions
    companion: str | None = None  # a task that only waits

    def __str__(self):
        holder = f"plain {self.holder}" if self.is_plain else self.holder
        return f"{holder} + {self.companion}" if self.companion else holder

    @property
    def has_store(self):
        return self.holder in ("store", "SqlStore")

    @property
    def has_generator(self):
        return self.holder in ("@shard", "state generator")

    @property
    def is_state_option(self):
        """Whether it is the executor's `state`. Otherwise the program keeps the values itself."""
        return self.has_store or self.holder == "state generator"


CALLBACKS = Setup("callbacks")  # `on_start` and `on_stop`
AT_SHARD = Setup("@shard")
GENERATOR = Setup("state generator")
STORE = Setup("store")  # a `Stored` with the program's own functions
SQL_STORE = Setup("SqlStore")  # on SQLite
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
        return {"state": self.store}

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
        return self._save(shard, value)

    async def _async_generator(self, shard):
        value = await self.start(shard)
        try:
            async with asyncio.TaskGroup() as group:
                work = (self._keep_connection(shard), self.program.beside_generator(shard))
                tasks = [group.create_task(one) for one in work]
                yield value
                for task in tasks:
                    task.cancel()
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
        """Return a `SqlStore` that records its loads, for which it has no public hook."""
        store = SqlStore(f"sqlite:///{self.world.folder}/values.db", default=NEW_VALUE)
        create_backend = store._create_backend

        def create_recording_backend():
            backend = create_backend()
            load = backend.load

            async def load_and_record(entry):
                loaded = await load(entry)
                self._record_start(entry.run.shard, loaded.value)
                return loaded

            backend.load = load_and_record
            return backend

        store._create_backend = create_recording_backend
        return store
