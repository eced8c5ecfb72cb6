"""The simulation that `python -m tests.sim --scope stored` runs: the counter check for `Stored`.

It is the system simulation, in which each shard also has a few counters in a `Stored`. Its limits
are so low that drops race requests, saves and moves. A counter is the list of its increments, each
with a unique number. The database is slow, and some writes fail, before or after they take effect.

- A write only ever extends a counter, and an awaited increment is in the database.
- While a shard may be saved, a reload or a completed stop has all of its increments.
- `counters.py` requires that the stop completes before the next start, or is reported.
"""

import asyncio
import contextlib
import itertools
import random
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from typing import Final

from shard_coordinator import FencedOut, Shard, ShardCoordinatorError, Stored
from shard_coordinator.stored import Change
from tests.sim.system import rules
from tests.sim.system.config import BOOT_S
from tests.sim.system.loop import Process
from tests.sim.system.programs import ExecutorProgram
from tests.sim.system.system import Outcome, Scenario

KEYS_PER_SHARD: Final = 2
FAILURE_RATIO: Final = 0.03
LIMITS: Final = {"save_within_s": 0.4, "idle_s": 0.3, "max_keys": 3, "timeout_s": 2.0}


class Database:
    """Holds and checks the counters. Its fence goes by the order of starts, not by epochs, which
    some scripts let drop."""

    def __init__(self, scenario: Scenario) -> None:
        self.counts = Counter[str]()
        """How often each thing has happened, so that a test can require it."""
        self._fail = scenario.checker.fail
        self._rng = random.Random(f"database {scenario.seed}")
        self._saved: dict[str, list[int]] = defaultdict(list)
        self._fences: dict[str, int] = defaultdict(int)
        self._numbers = itertools.count(1)
        self._starts: dict[Shard, int] = {}
        self._increments: dict[Shard, dict[str, list[int]]] = {}
        self._has_been_late: set[Shard] = set()

    def record_start(self, shard: Shard) -> None:
        self._starts[shard], self._increments[shard] = next(self._numbers), {}

    def record_increment(self, shard: Shard, key: str) -> int:
        """Return the increment's number."""
        self._increments[shard].setdefault(key, []).append(number := next(self._numbers))
        return number

    def record_report(self, shard: Shard, error: str) -> None:
        """A loss is allowed only if it is reported, and the shard may have had another owner."""
        if "lost its unsaved changes" in error and not shard.may_save():
            self._has_been_late.add(shard)

    def require_saved(self, key: str, numbers: Collection[int], when: str) -> None:
        if missing := set(numbers).difference(self._saved[key]):
            self._fail(f"{len(missing)} increments of {key} are lost {when}")

    def require_all_saved(self, shard: Shard, when: str, only: str | None = None) -> None:
        for key, numbers in self._increments[shard].items():
            if only in {None, key} and shard not in self._has_been_late:
                self.require_saved(key, numbers, when)

    async def load(self, shard: Shard, key: str) -> list[int]:
        await self._travel()
        self._admit(shard)
        self.require_all_saved(shard, "at a reload", only=key)
        self.counts["reloads"] += key in self._increments[shard]
        value = list(self._saved[key])
        await self._travel()
        return value

    async def save_many(self, changes: list[Change]) -> None:
        await self._travel()
        for change in changes:
            self._admit(change.shard)
        for _, key, value in changes:
            self.require_extension(key, value)
            self._saved[key] = value
        await self._travel()

    def require_extension(self, key: str, value: list[int]) -> None:
        if value[: len(self._saved[key])] != self._saved[key]:
            self._fail(f"saved increments of {key} are lost by a write")

    def _admit(self, shard: Shard) -> None:
        if self._starts[shard] < self._fences[shard.key]:
            raise FencedOut("a later run has loaded", epoch=shard.epoch, highest=shard.epoch + 1)
        self._fences[shard.key] = self._starts[shard]

    async def _travel(self) -> None:
        await asyncio.sleep(self._rng.choice([0.001, 0.01, 0.05]))
        if self._rng.random() < FAILURE_RATIO:
            self.counts["failures"] += 1
            raise ConnectionError("injected database failure")


class StoredProgram(ExecutorProgram):
    """An executor that also sends requests to the keys of its shards, until the faults end."""

    def attach(self, database: Database, *, is_fenced: bool, until_s: float) -> None:
        self._database, self._until_s = database, until_s
        self._stored = Stored(
            database.load, save_many=database.save_many, fenced=is_fenced, **LIMITS
        )
        self._opened: dict[Shard, contextlib.AsyncExitStack] = {}

    async def _start(self, process: Process, shard: Shard, rng: random.Random) -> None:
        await super()._start(process, shard, rng)
        self._database.record_start(shard)
        report = shard._state.on_failure

        def record_and_report(handle: Shard, error: str, cause: BaseException | None) -> None:
            self._database.record_report(handle, error)
            report(handle, error, cause)

        shard._state.on_failure = record_and_report
        stack = self._opened[shard] = contextlib.AsyncExitStack()
        await stack.enter_async_context(self._stored.open(shard))
        process.start_task(self._send_requests(process, shard, rng), "client")

    async def _send_requests(self, process: Process, shard: Shard, rng: random.Random) -> None:
        while shard in self._opened and self.world.now < self._until_s:
            process.start_task(self._request(shard, rng), "request")
            await asyncio.sleep(rng.choice([0.02, rng.uniform(0.1, 1.5)]))

    async def _request(self, shard: Shard, rng: random.Random) -> None:
        database, key = self._database, f"{shard.key}/{rng.randrange(KEYS_PER_SHARD)}"
        with contextlib.suppress(ShardCoordinatorError, ConnectionError):
            async with self._stored.use(shard, key) as counter:
                await asyncio.sleep(rng.choice([0.0, 0.0, 0.05, 0.3]))
                counter.value.append(number := database.record_increment(shard, key))
                if rng.random() < 0.3:
                    await counter.save()
                    database.counts["awaited"] += 1
                    database.require_saved(key, [number], "although their save was awaited")

    async def _stop(self, process: Process, shard: Shard, rng: random.Random) -> None:
        checker = self.context.checker
        if (stack := self._opened.pop(shard, None)) is None:
            await super()._stop(process, shard, rng)
            return
        run = checker.run_of(process, shard)
        self.context.jobs.record_stop(process, shard)
        try:
            with self.context.counters.saving(run):
                await stack.aclose()
                self._database.require_all_saved(shard, "after a stop")
                self._database.counts["stops"] += 1
                await self._simulate_callback(process, rng)
            checker.record_stopped(run)
        finally:
            checker.record_end(run)


class StoredScenario(Scenario):
    """The system scenario with `StoredProgram` as its executors."""

    def _make_executors(self) -> dict[str, ExecutorProgram]:
        self.database = Database(self)
        programs = {}
        for name, plain in super()._make_executors().items():
            program = StoredProgram(self.context, plain.machine, name, plain._shard_loads)
            until_s = BOOT_S + self.config.faults_s
            program.attach(self.database, is_fenced=self.seed % 2 == 0, until_s=until_s)
            programs[name] = program
        return programs


def build_scenario(seed: int, only: Collection[int] | None = None) -> StoredScenario:
    """Build a seed's scenario, with its whole script or only the lines numbered in `only`."""
    return StoredScenario(seed, only)


def run_seed(
    seed: int, without: Sequence[str] = (), only: Collection[int] | None = None
) -> Outcome:
    """Run one seed with the named safety rules disabled."""
    with rules.disabled(without):
        return build_scenario(seed, only).run()
