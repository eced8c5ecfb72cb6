"""The simulation that `python -m tests.sim --scope wakes` runs: shards end while work is left.

Owners save work in a ledger, which stands for the program's database, and only a running shard does
it. Lookups of each key end early, so that none starts a key that the coordinator has forgotten.
After the faults, all the work must get done.

In even seeds, the work is due later and the executors have `wake_in`, so no wake may be lost. In
odd seeds it is due at once and they have none, so no idle end may strand it.

A deletion cancels a wake, and the wakes are lost with the nodes' state. Scripts have neither.
"""

import asyncio
import contextlib
import random
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any, Final
from unittest.mock import patch

from shard_coordinator import Executor, LeaseLost, Misdirected, Router, Shard, ShardCoordinatorError
from shard_coordinator.executor.session import retirement
from tests.sim.system import rules
from tests.sim.system.config import BOOT_S, IDLE_TTLS_S, SimConfig, draw_config
from tests.sim.system.lookups import DECLARED_KEY, LookupWorkload
from tests.sim.system.loop import Process
from tests.sim.system.programs import ExecutorProgram
from tests.sim.system.script import STATE_LOSING_FAULTS
from tests.sim.system.system import Outcome, Scenario

LATER_S: Final = 8.0
"""The longest time from a request until its work is due."""
STEP_S: Final = 0.2
"""How long one piece of work takes, and how often a shard looks for one."""
RELEASE_WAIT_S: Final = 0.3
"""A shard that was reported as idle takes requests again after this, within a short fault."""


class EarlyLookups(LookupWorkload):
    """Looks up each key until a random time during the faults."""

    faults_s: float

    async def visit(self, router: Router, key: str, rng: random.Random) -> None:
        ends_at_s = BOOT_S + rng.uniform(0.0, self.faults_s)
        while self.world.now < ends_at_s:
            with contextlib.suppress(ShardCoordinatorError):
                await router.lookup(key, timeout_s=2.0)
            await asyncio.sleep(rng.uniform(0.0, 2.0))
        while not self.have_faults_ended():  # noqa: ASYNC110 - the declaration follows the faults
            await asyncio.sleep(0.5)


class WakingProgram(ExecutorProgram):
    """An executor that tells the kit when a shard's next work is due."""

    scenario: WakeScenario

    def _create_executor(self, process: Process, **options: Any) -> Executor:
        executor = super()._create_executor(process, **options)
        if self.scenario.has_wakes:
            executor.wake_in(self.scenario.next_work_in_s)
        return executor

    async def _stop(self, process: Process, shard: Shard, rng: random.Random) -> None:
        # A task that is left running would make the stop unclean, and the shard would never sleep.
        if (task := self.scenario.tasks.pop(shard, None)) is not None:
            task.cancel()
            await asyncio.wait([task])
        await super()._stop(process, shard, rng)


class WakeScenario(Scenario):
    """The system scenario in an open namespace, with a ledger of the accepted work."""

    def __init__(
        self, seed: int, only: Collection[int] | None = None, config: SimConfig | None = None
    ) -> None:
        self.has_wakes = seed % 2 == 0
        self.pending: dict[str, list[float]] = defaultdict(list)
        """By key, the times at which its work is due."""
        self.done = 0
        self.tasks: dict[Shard, asyncio.Task[None]] = {}
        idle_ttl_s = IDLE_TTLS_S[seed % len(IDLE_TTLS_S)]
        super().__init__(seed, only, replace(config or draw_config(seed), idle_ttl_s=idle_ttl_s))
        omitted = ("retire", *STATE_LOSING_FAULTS)
        self.script = [event for event in self.script if event.kind not in omitted]

    def _make_executors(self) -> dict[str, ExecutorProgram]:
        programs = {}
        for name, plain in super()._make_executors().items():
            programs[name] = WakingProgram(self.context, plain.machine, name, plain._shard_loads)
            programs[name].scenario = self
        return programs

    def _add_lookups(self, workload: type[LookupWorkload] = EarlyLookups) -> None:
        super()._add_lookups(workload)
        self.convergence.lookups.faults_s = self.config.faults_s
        for program in self.executors.values():
            program.work = self._serve

    def next_work_in_s(self, shard: Shard) -> float | None:
        times_s = self.pending[shard.key]
        return min(times_s) - self.world.now if times_s else None

    async def _serve(self, shard: Shard, rng: random.Random) -> None:
        """Do the due work, and take requests so rarely that the shard often ends between two."""
        request_ratio = STEP_S / (2.5 * self.config.idle_ttl_s)
        self.tasks[shard] = asyncio.current_task()
        is_request = True  # the caller that has started the shard brings work
        while shard.key != DECLARED_KEY and _runs(shard):
            is_request |= rng.random() < request_ratio  # a refused one is repeated
            is_request &= not self.operator.has_reverted_actions
            if is_request or self._is_due(shard):
                with contextlib.suppress(Misdirected, LeaseLost), shard.in_use():
                    if is_request and shard.may_act():
                        self._accept(shard, rng)
                        is_request = False
                    await self._do_due_work(shard)
            await asyncio.sleep(STEP_S)

    def _accept(self, shard: Shard, rng: random.Random) -> None:
        delays_s = [rng.uniform(0.0, LATER_S)] if self.has_wakes else [0.0] * rng.randint(1, 12)
        self.checker.log(f"{shard.key} accepts work that is due in {delays_s}")
        self.pending[shard.key] += [self.world.now + delay_s for delay_s in delays_s]

    def _is_due(self, shard: Shard) -> bool:
        return (in_s := self.next_work_in_s(shard)) is not None and in_s <= 0

    async def _do_due_work(self, shard: Shard) -> None:
        while self._is_due(shard) and _runs(shard):
            await asyncio.sleep(STEP_S)
            if self._is_due(shard) and shard.may_act():
                self.pending[shard.key].remove(min(self.pending[shard.key]))
                self.done += 1

    def _unmet_condition(self) -> str | None:
        keys = sorted(key for key, times_s in self.pending.items() if times_s)
        if keys and not self.replicas.has_lost_state:  # as when nodes restart empty in a row
            return super()._unmet_condition() or f"the work of {keys} is never done"
        return super()._unmet_condition()

    def run(self) -> Outcome:
        with patch.object(retirement, "RELEASE_WAIT_S", RELEASE_WAIT_S):
            return super().run()


def _runs(shard: Shard) -> bool:
    """Whether its stop has not begun. Unlike `may_act`, this outlasts a lapse of the lease."""
    return shard._state.is_granted


def run_seed(
    seed: int, without: Sequence[str] = (), only: Collection[int] | None = None
) -> Outcome:
    """Run one seed with the named safety rules disabled."""
    with rules.disabled(without):
        return WakeScenario(seed, only).run()
