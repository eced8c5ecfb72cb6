"""The simulation that `python -m tests.sim --scope scheduled` runs: a job under the usual faults.

- A due time that has run is repeated only if its record was not confirmed before a crash or the end
  of a lease, or if the nodes have lost state.
- No record passes a due time without a run. After the faults, every shard runs on time.
- Runs of one shard never overlap.
"""

import asyncio
import random
from collections.abc import Collection, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any, Final
from unittest.mock import patch

from coordinator.core.state.namespace import NamespaceState
from shard_coordinator import Executor, Shard
from shard_coordinator.executor.jobs import definitions
from shard_coordinator.executor.jobs.records import JobRecords
from shard_coordinator.wire.protocol import JobProgress
from tests.sim.system import rules
from tests.sim.system.config import SimConfig, draw_config
from tests.sim.system.convergence import ConvergenceChecker
from tests.sim.system.loop import Process
from tests.sim.system.programs import ExecutorProgram
from tests.sim.system.system import Outcome, Scenario

PERIOD_MS: Final = 4_000  # its records are stored here, as those of a longer period are
LEASE_END_S: Final = 0.1


class JobProgram(ExecutorProgram):
    """An executor with a scheduled job beside its callbacks."""

    scenario: JobScenario

    def _create_executor(self, process: Process, **options: Any) -> Executor:
        executor = super()._create_executor(process, **options)

        @executor.job(every=PERIOD_MS / 1000)
        async def sync(shard: Shard, due: datetime) -> None:
            due_ms = round(due.timestamp() * 1000)
            await self.scenario.run_job(process, shard, due_ms, options["rng"])

        return executor


class BusyConvergence(ConvergenceChecker):
    """Jobs keep writing, so the nodes are at the same index only from time to time."""

    def is_replicating(self) -> bool:
        return len({node.consensus.status().applied_index for node in self._running_nodes()}) > 1

    def _find_disagreement(self, namespace: NamespaceState) -> str | None:
        return None if self.is_replicating() else super()._find_disagreement(namespace)


class JobScenario(Scenario):
    """The system scenario with a ledger of the job's runs, by key and due time."""

    def __init__(
        self, seed: int, only: Collection[int] | None = None, config: SimConfig | None = None
    ) -> None:
        super().__init__(seed, only, replace(config or draw_config(seed), idle_ttl_s=None))
        self.convergence = BusyConvergence(
            self.nodes, self.executors, self.routers, self.operator, self.checker
        )
        self.done: dict[tuple[str, int], tuple[Process, Shard]] = {}
        self._confirmed: set[tuple[str, int]] = set()
        self._newest: dict[str, object] = {}

    def _make_executors(self) -> dict[str, ExecutorProgram]:
        programs = {}
        for name, plain in super()._make_executors().items():
            programs[name] = JobProgram(self.context, plain.machine, name, plain._shard_loads)
            programs[name].scenario = self
        return programs

    async def run_job(
        self, process: Process, shard: Shard, due_ms: int, rng: random.Random
    ) -> None:
        run = (shard.key, due_ms)
        self.checker.log(f"{process.name} runs {run}")
        if run in self.done and not self._may_repeat(run):
            self.checker.fail(f"{process.name} repeats {run} of {self.done[run][0].name}")
        token = self._newest[shard.key] = object()
        await asyncio.sleep(rng.choice([0.0, 0.05, 0.5]))
        if self._newest[shard.key] is token:
            self.done[run] = (process, shard)
        elif shard.may_save():
            self.checker.fail(f"{run} on {process.name} overlaps with another run")
        else:  # its process was paused beyond its lease
            self.done.setdefault(run, (process, shard))

    def _may_repeat(self, run: tuple[str, int]) -> bool:
        if self.replicas.has_lost_state:
            return True
        process, shard = self.done[run]
        was_cut_off = process in self.counters._killed or shard.lease_left_s <= LEASE_END_S
        return was_cut_off and run not in self._confirmed

    def _check_confirmed(self, record: JobProgress) -> None:
        run = (record.key, record.due_ms)
        if not record.due_ms or self.checker.epochs_may_drop:  # as after a clock was set back
            return
        if run not in self.done or record.next_ms != record.due_ms + PERIOD_MS:
            self.checker.fail(f"{record} skips a run")
        elif self.done[run][1].may_save():
            self._confirmed.add(run)

    def _check_final_state(self) -> None:
        is_replicating = self.convergence.is_replicating
        self.world.run_until(self.world.now + 10, stop_when=lambda: not is_replicating())
        super()._check_final_state()
        before = dict(self._newest)
        # After a clock was set back, a job waits for up to a minute and two periods.
        wait_s = 2 * PERIOD_MS / 1000 + (70 if self.checker.epochs_may_drop else 0)

        def idle_keys() -> list[str]:
            return [key for key in self.keys if self._newest.get(key) is before.get(key)]

        self.world.run_until(self.world.now + wait_s, stop_when=lambda: not idle_keys())
        if idle_keys():
            self.checker.fail(f"the job no longer runs for {idle_keys()}")

    def run(self) -> Outcome:
        confirm = JobRecords._confirm

        def checked_confirm(records: JobRecords, batch: list[JobProgress]) -> None:
            for record in batch:
                self._check_confirmed(record)
            confirm(records, batch)

        with (
            patch.object(definitions, "MINUTE_MS", PERIOD_MS),
            patch.object(JobRecords, "_confirm", checked_confirm),
        ):
            return super().run()


def run_seed(
    seed: int, without: Sequence[str] = (), only: Collection[int] | None = None
) -> Outcome:
    """Run one seed with the named safety rules disabled."""
    with rules.disabled(without):
        return JobScenario(seed, only).run()
