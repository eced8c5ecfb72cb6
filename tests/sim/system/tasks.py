"""The simulation that `python -m tests.sim --scope tasks` runs: tenants from a table that changes.

It adds the lines of `TENANT_FAULTS` to the system simulation's script. Even seeds run each tenant
as an `Executor.task`, and odd seeds with start and stop callbacks, whose starts can hang for ever.

Besides the usual checks, no task runs twice in one process, and no shard ends while its key has
always been in the table. After the faults, the shards are exactly the table's keys, and all run
with their latest versions.
"""

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import asdict, replace
from functools import partial
from math import inf
from typing import Any, Final
from unittest.mock import patch

from coordinator.core.failures.trackers import tasks as task_tracking
from coordinator.core.state.namespace import NamespaceState
from shard_coordinator import Executor, Shard
from shard_coordinator.executor.key_lists import complete, follower
from shard_coordinator.executor.shards import failures, slow_starts
from tests.sim.faults import Event
from tests.sim.system import rules
from tests.sim.system.config import BOOT_S, SimConfig, draw_config
from tests.sim.system.convergence import ConvergenceChecker
from tests.sim.system.loop import Process
from tests.sim.system.programs import ExecutorProgram
from tests.sim.system.system import Outcome, Scenario
from tests.sim.world import World

TENANT_FAULTS: Final = {
    "fail_tenant": 4,  # its task raises wherever it runs
    "fail_host": 2,  # every task of one executor raises
    "fail_database": 2,  # every task raises
    "hang_starts": 3,  # of the changing keys; they are removed when the faults end
    "toggle_key": 6,  # adds or removes one of the changing keys
    "fail_list": 1,
    "hang_list": 1,
    "empty_list": 2,
}
LIST_CHANGES: Final = (
    "hide_key",  # one executor's list lacks one of the changing keys
    "change_version",
)
FIRST_LINE: Final = 1000
"""The number of the first of these lines. The system's own have lower ones."""
STEP_S: Final = 0.2
# The product's waits, shortened so that each passes several times in a run.
SHORT_WAITS: Final = {
    task_tracking: {"FAILING_MIN_S": 2.0, "PROOF_S": 1.0},
    failures: {"FIRST_DELAY_S": 0.2, "DELAY_MAX_S": 0.8, "RECOVERED_S": 4.0},
    slow_starts: {"SLOW_START_S": 1.0},
    follower: {"READ_TIMEOUT_S": 2.0, "FINISH_AGAIN_S": 2.0},
    complete: {"MOVE_TIMEOUT_S": 4.0},
}


class TableConfig(SimConfig):
    """The configuration of an open namespace whose shards never time out."""

    @property
    def kind_settings(self) -> str:
        return 'kind = "open"'

    @property
    def convergence_timeout_s(self) -> float:
        # A read hangs, a key is missed twice, and its start is cancelled.
        return super().convergence_timeout_s + 8.0


class Tenants:
    """The user's table, and what is wrong with the tenants at the moment."""

    def __init__(self, world: World, keys: Sequence[str]) -> None:
        self.keys = keys
        self.listed = dict.fromkeys(keys)
        self.changing = keys[-max(2, len(keys) // 4) :]
        """Only these are ever removed, which is too few for a mass removal."""
        self.versions = Counter[str]()
        self.started: dict[tuple[str, str], int] = {}
        """By executor and key, the version at the last start."""
        self.hung: dict[str, None] = {}
        self.counts = Counter[str]()
        """How often each thing has happened, so that a test can require it."""
        self._world = world
        self._until_s: dict[tuple[str, str], float] = {}

    def inject(self, event: Event) -> None:
        if event.kind == "toggle_key":
            key = self.changing[int(event.fraction * len(self.changing))]
            if key in self.listed:
                del self.listed[key]
            else:
                self.listed[key] = None
            return
        if event.kind == "change_version":
            self.versions[self.keys[int(event.fraction * len(self.keys))]] += 1
            return
        targets = {
            "hide_key": f"{event.target} {self.changing[int(event.fraction * len(self.changing))]}",
            "fail_tenant": self.keys[int(event.fraction * len(self.keys))],
            "fail_host": event.target,
        }
        self._until_s[event.kind, targets.get(event.kind, "")] = self._world.now + event.span_s

    def end_faults(self) -> None:
        self._until_s.clear()
        for key in self.hung:
            self.listed.pop(key, None)

    def has_fault(self, kind: str, target: str = "") -> bool:
        is_active = self._world.now < self._until_s.get((kind, target), -inf)
        self.counts[kind] += is_active
        return is_active

    async def read(self, executor: str) -> list[tuple[str, int]]:
        keys = [] if self.has_fault("empty_list") else list(self.listed)
        keys = [key for key in keys if not self.has_fault("hide_key", f"{executor} {key}")]
        rows = [(key, self.versions[key]) for key in keys]
        await asyncio.sleep(1e6 if self.has_fault("hang_list") else 0.05)
        if self.has_fault("fail_list"):
            raise ConnectionError("injected failure of the table")
        return rows

    def record_start(self, executor: str, key: str) -> None:
        self.started[executor, key] = self.versions[key]

    def work(self, key: str, executor: str) -> None:
        faults = (("fail_tenant", key), ("fail_host", executor), ("fail_database", ""))
        if any(self.has_fault(*fault) for fault in faults):
            raise ConnectionError("injected task failure")


class CallbackProgram(ExecutorProgram):
    """An executor that follows the table, and whose starts can hang."""

    tenants: Tenants

    async def read_keys(self) -> list[tuple[str, int]]:
        rows = await self.tenants.read(self.name)
        self.context.jobs.record_list(asyncio.get_running_loop()._process, rows)
        return rows

    async def _start(self, process: Process, shard: Shard, rng: random.Random) -> None:
        tenants = self.tenants
        if shard.key in tenants.changing and tenants.has_fault("hang_starts"):
            tenants.hung[shard.key] = None
            await asyncio.get_running_loop().create_future()
        tenants.record_start(self.name, shard.key)
        await super()._start(process, shard, rng)

    async def _stop(self, process: Process, shard: Shard, rng: random.Random) -> None:
        if shard.is_finished:
            self.tenants.counts["removals"] += 1
            if shard.key not in self.tenants.changing:
                self.context.checker.fail(f"{process.name} ends {shard.key}, which is in the table")
        await super()._stop(process, shard, rng)


class TaskProgram(CallbackProgram):
    """An executor that runs the same start and stop inside a task, with work between them."""

    def _create_executor(self, process: Process, **options: Any) -> Executor:
        executor = Executor(**options)
        executor.task(partial(self._run_tenant, process, options["rng"]))
        return executor

    async def _run_tenant(self, process: Process, rng: random.Random, shard: Shard) -> None:
        checker = self.context.checker
        if checker.run_of(process, shard) is not None:
            checker.fail(f"{process.name} runs two tasks of {shard.key}")
        self.tenants.record_start(self.name, shard.key)
        try:
            await ExecutorProgram._start(self, process, shard, rng)
            await self._work(process, shard, rng)
        except asyncio.CancelledError:
            # That is how a task stops, even before its work has begun.
            if (run := checker.run_of(process, shard)) is not None:
                checker.record_stopped(run)
            raise
        finally:
            if (run := checker.run_of(process, shard)) is not None:
                checker.forget(run)

    async def _work(self, process: Process, shard: Shard, rng: random.Random) -> None:
        run = self.context.checker.run_of(process, shard)
        try:
            while True:
                with shard.in_use():
                    await asyncio.sleep(rng.uniform(0.0, STEP_S))
                self.tenants.work(shard.key, self.name)
                await asyncio.sleep(STEP_S)
        except ConnectionError:
            with self.context.counters.saving(run):
                pass
            raise
        except asyncio.CancelledError:
            run.is_started = False  # its work ends now, although the shard may still be owned
            await self._stop(process, shard, rng)
            raise


class TableConvergence(ConvergenceChecker):
    """Also requires that the shards are the table's keys."""

    tenants: Tenants

    def _find_remaining_shards(self, namespace: NamespaceState) -> str | None:
        for key, shard in namespace.shards.items():
            latest = self.tenants.versions[key]
            if self.tenants.started.get((shard.executor, key), latest) != latest:
                return f"{key} runs with an old version"
        different = sorted(namespace.shards.keys() ^ self.tenants.listed.keys())
        return f"the shards differ from the table in {different}" if different else None


class TaskScenario(Scenario):
    """The system scenario with tenants from a table."""

    def __init__(
        self, seed: int, only: Collection[int] | None = None, config: SimConfig | None = None
    ) -> None:
        config = replace(config or draw_config(seed), idle_ttl_s=None)
        if seed % 2 == 0:
            config = replace(config, finish_timeout_s=None)  # a task has its own jobs
        super().__init__(seed, only, TableConfig(**asdict(config)))
        self.convergence = TableConvergence(
            self.nodes, self.executors, self.routers, self.operator, self.checker
        )
        self.convergence.tenants = self.tenants
        added = [event for event in self._draw_lines() if only is None or event.number in only]
        self.script = sorted([*self.script, *added], key=lambda event: event.at_s)

    def _make_executors(self) -> dict[str, ExecutorProgram]:
        self.tenants = Tenants(self.world, self.keys)
        program_type = CallbackProgram if self.seed % 2 else TaskProgram
        programs = {}
        for name, plain in super()._make_executors().items():
            program = program_type(self.context, plain.machine, name, plain._shard_loads)
            program.tenants = self.tenants
            program.options = {"keys": program.read_keys, "keys_interval_s": 0.5}
            programs[name] = program
        return programs

    def _draw_lines(self) -> Iterator[Event]:
        rng = random.Random(f"tenant faults {self.seed}")
        first_change = FIRST_LINE + rng.randint(4, 12)
        for number in range(FIRST_LINE, first_change + 6):
            if number < first_change:
                (kind,) = rng.choices([*TENANT_FAULTS], [*TENANT_FAULTS.values()])
            else:
                kind = rng.choice(LIST_CHANGES)
            at_s = BOOT_S + rng.uniform(0.0, self.config.faults_s)
            names, span_s = (rng.choice([*self.executors]),), rng.choice([0.3, 2.0, 6.0, 12.0])
            yield Event(number, at_s, kind, names, span_s, fraction=rng.random())

    def _inject(self, event: Event) -> None:
        if event.kind not in (*TENANT_FAULTS, *LIST_CHANGES):
            super()._inject(event)
        elif not self.injector.is_over:
            self.checker.log(str(event))
            self.tenants.inject(event)

    def _run_until_converged(self) -> None:
        self.tenants.end_faults()
        super()._run_until_converged()

    def run(self) -> Outcome:
        with contextlib.ExitStack() as stack:
            for module, waits in SHORT_WAITS.items():
                stack.enter_context(patch.multiple(module, **waits))
            return super().run()


def run_seed(
    seed: int, without: Sequence[str] = (), only: Collection[int] | None = None
) -> Outcome:
    """Run one seed with the named safety rules disabled."""
    with rules.disabled(without):
        return TaskScenario(seed, only).run()
