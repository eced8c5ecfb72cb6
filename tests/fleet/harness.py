"""Runs a scenario on a `LocalCluster` in virtual time, with the default policy.

The tests in this folder and `bench/fleet.py` use it to measure how well that policy copes with
deploys, failures and changes of load. `LocalCluster` is the kit's in-process coordinator.

A scenario is a coroutine that disturbs a `SimulatedFleet` of executor processes, marks those
events, and states requirements with deadlines. A requirement that fails does not raise; it is
listed in the result.

The `workload` holds each shard's load and the start failures to inject.
The `ledger` counts the starts, stops and moves that the executors see. The `monitor` samples their
loads every second, and considers the fleet *balanced* if every shard runs and the hottest executor
is close to the best possible. Loads are fractions of one executor's capacity.
"""

import asyncio
import contextlib
import itertools
import logging
import os
import random
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Final
from unittest.mock import patch

from shard_coordinator import errors
from shard_coordinator.testing import LocalCluster
from tests.clock import start_time_for
from tests.fleet.ledger import Ledger
from tests.fleet.loads import SHARD_LOAD_MAX, draw_loads
from tests.fleet.monitor import HANDOFF_S, ROUNDING, BalanceMonitor
from tests.fleet.ordinary import TenantWorker, choose_tenant_kinds
from tests.fleet.process import NAMESPACE, ExecutorProcess, Workload

SAMPLE_INTERVAL_S: Final = 1.0
WARM_UP_S: Final = 180.0
AT_REST_MINUTES: Final = 16
"""A fleet is at rest after this long without a move: more than a moved shard's cooldown."""
SHARDS_PER_EXECUTOR: Final = 25
UTILISATION: Final = 0.45
"""The mean load of an executor, unless a scenario chooses another."""

Scenario = Callable[["SimulatedFleet"], Awaitable[None]]
Trace = Callable[[str], object]
"""Receives a line for each event, and for each change of the executors' loads."""


@dataclass(frozen=True, slots=True)
class RunParameters:
    """What varies between runs of one scenario."""

    seed: int = 0
    size: int | None = None
    """The number of executors; None for the scenario's own. Shards and load scale with it."""
    load_file: str = "flights"
    """The data file that shard loads are drawn from: a key of `loads.LOAD_FILES`."""
    tenant_count: int | None = None
    """Runs the scenario on the ordinary fleet of `ordinary.py`, with this many tenants."""


ORDINARY_FLEET: Final = RunParameters(size=4, load_file="mergify", tenant_count=1000)


@dataclass(frozen=True, slots=True)
class ScenarioResult:
    """Figures from the scenario's first event on; parks and double owners include the warm-up."""

    balanced_after_s: float | None
    """From the last event until the fleet became balanced and stayed so; None if it did not."""
    move_count: int
    downtime_s: float
    """The time for which shards did not run, summed over all but those that fail everywhere."""
    cut_job_count: int
    repeated_job_count: int
    peak_imbalance: float
    """The highest load that an executor reached by receiving shards, divided by the best possible
    load of the hottest executor."""
    peak_load: float
    """The highest load of any executor, whatever its cause."""
    failed_start_count: int
    park_count: int
    double_owner_count: int
    unmet_requirements: tuple[str, ...]


class SimulatedFleet:
    """What a scenario can do to a fleet, and require of it."""

    def __init__(
        self, cluster: LocalCluster, parameters: RunParameters, trace: Trace | None
    ) -> None:
        self.cluster: Final = cluster
        self.parameters: Final = parameters
        self.operator: Final = cluster.operator()
        self.rng: Final = random.Random(parameters.seed)
        self.workload: Final = Workload()
        self.ledger: Final = Ledger()
        self.monitor: Final = BalanceMonitor(self.workload, self.ledger)
        self.parked_shards: Final[list[str]] = []
        self.worker_class = TenantWorker if parameters.tenant_count else ExecutorProcess
        self._trace: Final = trace
        self._last_traced_loads = ""
        self._processes: list[ExecutorProcess] = []
        self._unused_names: Final = (f"e{number}" for number in itertools.count())
        self._unmet_requirements: list[str] = []
        self._has_had_event = False
        self._last_event_at = cluster.now()

    def requested_size(self, default: int) -> int:
        """Return the number of executors that this run should use."""
        return self.parameters.size or default

    @property
    def live_executors(self) -> list[ExecutorProcess]:
        """The processes that are neither paused nor dead."""
        return [process for process in self._processes if process.is_live]

    @property
    def serving_executors(self) -> list[ExecutorProcess]:
        """The live processes that should share the load: not leaving, drained or made to fail."""
        return [
            process
            for process in self.live_executors
            if not process.is_leaving_or_drained
            and process.name not in self.workload.failing_executors
        ]

    @property
    def killed_executors(self) -> list[ExecutorProcess]:
        """The killed processes whose name has not been started again."""
        newest = {process.name: process for process in self._processes}
        return [process for process in newest.values() if process.is_killed]

    # Actions

    async def declare_shards(
        self, count: int, total_load: float, shard_load_max: float = SHARD_LOAD_MAX
    ) -> list[str]:
        """Add shards and return their keys. Their loads are equal if executors report none.

        On the ordinary fleet, the first call fills the table, whatever the `count`. Its result
        omits the tenants that always fail.
        """
        demand, tenant_count = self.workload.demand_by_shard, self.parameters.tenant_count
        is_first_call = not demand
        if tenant_count and is_first_call:
            count = tenant_count
        keys = [f"s{len(demand) + index}" for index in range(count)]
        if self.workload.load_reporting == "none":
            loads = [total_load / count] * count
        else:
            loads = draw_loads(
                self.parameters.load_file, count, total_load, self.rng, shard_load_max
            )
        demand.update(zip(keys, loads, strict=True))
        if tenant_count and is_first_call:
            choose_tenant_kinds(self.workload, keys, self.rng)
            keys = [key for key in keys if key not in self.workload.revoked_tenants]
        for key in keys:
            self.ledger.record_down(key, self.cluster.now())
        if not tenant_count:  # else the workers find the keys in their table
            await self.operator.declare_shards(NAMESPACE, keys)
        return keys

    def launch_executor(self, name: str | None = None, version: str = "") -> ExecutorProcess:
        """Start a process, by default under a new name. An empty `version` declares none."""
        process = self.worker_class(
            self.cluster,
            self.workload,
            self.ledger,
            name=name or next(self._unused_names),
            version=version,
            seed=self.rng.getrandbits(48),
        )
        self._processes.append(process)
        return process

    def launch_executors(self, count: int, version: str = "") -> list[ExecutorProcess]:
        """Start this many processes under new names."""
        return [self.launch_executor(version=version) for _ in range(count)]

    async def start_and_warm_up(
        self,
        executor_count: int,
        *,
        utilisation: float = UTILISATION,
        shard_count: int | None = None,
        version: str = "",
        warm_up_s: float = WARM_UP_S,
    ) -> None:
        """Declare the shards, start the executors, and let them run."""
        shard_count = shard_count or SHARDS_PER_EXECUTOR * executor_count
        await self.declare_shards(shard_count, total_load=utilisation * executor_count)
        self.launch_executors(executor_count, version)
        await asyncio.sleep(warm_up_s)

    async def wait_until_at_rest(self) -> None:
        """Wait until no shard has stopped for `AT_REST_MINUTES`, for at most two hours."""
        minutes_without_stops = 0
        for _ in range(120):
            stops_before = self.ledger.stop_count
            await asyncio.sleep(60)
            has_stops = self.ledger.stop_count != stops_before
            minutes_without_stops = 0 if has_stops else minutes_without_stops + 1
            if minutes_without_stops >= AT_REST_MINUTES:
                return
        self._unmet_requirements.append("shards still move after 2 h of constant load")

    async def restart(self, process: ExecutorProcess, version: str = "") -> None:
        """Stop a process in an orderly way, then start one under the same name."""
        process.terminate()
        await process.task
        await asyncio.sleep(self.rng.uniform(2, 5))
        self.launch_executor(process.name, version)

    async def replace(self, process: ExecutorProcess, version: str = "") -> None:
        """Start a process under a new name, then stop this one in an orderly way."""
        self.launch_executor(version=version)
        await asyncio.sleep(self.rng.uniform(2, 5))
        process.terminate()
        await process.task

    async def crash_and_restart(self, process: ExecutorProcess) -> ExecutorProcess:
        """Kill a process. Like a supervisor, start and return the next one 2 s later."""
        process.kill()
        await asyncio.sleep(2)
        return self.launch_executor(process.name, process.version)

    async def drain(self, process: ExecutorProcess) -> None:
        try:
            await self.operator.drain_executor(NAMESPACE, process.name, reason="maintenance")
        except errors.Conflict as error:
            self._unmet_requirements.append(f"the drain was refused: {error}")
        else:
            process.is_leaving_or_drained = True  # no longer expected to carry load

    def mark_event(self, description: str) -> None:
        """Mark an event of the scenario. Deadlines count from the last, figures from the first."""
        self._log(f"== {description}")
        self._last_event_at = self.cluster.now()
        self.monitor.balanced_since = None
        if not self._has_had_event:
            self._has_had_event = True
            self.ledger.reset(self._last_event_at)
            self.monitor.reset_peaks()

    async def sleep_until(self, after_event_s: float) -> None:
        """Sleep until this long after the last event."""
        await asyncio.sleep(self._last_event_at + after_event_s - self.cluster.now())

    # Requirements

    def require(self, is_met: object, failure_message: str) -> None:
        """Record the failure unless `is_met` is truthy. The scenario continues either way."""
        if not is_met:
            self._log(f"UNMET {failure_message}")
            self._unmet_requirements.append(failure_message)

    def require_at_most(self, description: str, value: float, limit: float) -> None:
        self.require(value <= limit + ROUNDING, f"{description}: {value:.4g}, allowed {limit:g}")

    async def require_all_running(self, after_event_s: float) -> None:
        """Sleep until the deadline. Every healthy shard must then run, or be in a brief handoff."""
        await self.sleep_until(after_event_s)
        down_count = self.monitor.count_down_shards(self.cluster.now(), for_at_least_s=HANDOFF_S)
        self.require(down_count == 0, f"{down_count} shards are down after {after_event_s:g} s")

    async def require_balanced(self, after_event_s: float, *, and_for_s: float = 30.0) -> None:
        """Sleep until the deadline and `and_for_s` more. The fleet must be balanced in between."""
        await self.sleep_until(after_event_s)
        balanced_since = self.monitor.balanced_since
        self.require(
            balanced_since is not None,
            f"not balanced after {after_event_s:g} s: {self.monitor.imbalance:.2f} times the best"
            f" possible, {self.monitor.count_down_shards(self.cluster.now())} shards down",
        )
        await asyncio.sleep(and_for_s)
        if balanced_since is not None:  # else the failure is already recorded
            has_stayed = self.monitor.balanced_since == balanced_since
            self.require(has_stayed, f"did not stay balanced after {after_event_s:g} s")

    # Running a scenario

    async def play(self, scenario: Scenario) -> ScenarioResult:
        """Run the scenario. An exception in an executor or a background task fails the run."""
        # LocalCluster's own namespace has a policy that turns the balancer off.
        await self.operator.delete_namespace(self.cluster.namespace)
        await self.operator.create_namespace(NAMESPACE)
        background_tasks = [
            asyncio.create_task(self._report_work_and_sample()),
            asyncio.create_task(self._watch_coordinator_events()),
        ]
        try:
            await scenario(self)
            self.require_at_most("double owners", self.ledger.double_owner_count, limit=0)
            self.require_at_most("jobs cut", self.ledger.cut_job_count, limit=0)
            self.require_at_most("jobs run twice", self.ledger.repeated_job_count, limit=0)
            return self._result()
        finally:
            for process in self._processes:
                process.kill()
            for task in background_tasks:
                task.cancel()
            tasks = [*background_tasks, *(process.task for process in self._processes)]
            for outcome in await asyncio.gather(*tasks, return_exceptions=True):
                if isinstance(outcome, Exception):
                    raise outcome

    def _result(self) -> ScenarioResult:
        ledger, balanced_since = self.ledger, self.monitor.balanced_since
        balanced_after_s = None if balanced_since is None else balanced_since - self._last_event_at
        return ScenarioResult(
            balanced_after_s=balanced_after_s,
            move_count=ledger.moves_by_shard.total(),
            downtime_s=ledger.downtime_s(self.cluster.now(), self.workload.failing_shards),
            cut_job_count=ledger.cut_job_count,
            repeated_job_count=ledger.repeated_job_count,
            peak_imbalance=max(self.monitor.peak_imbalance_by_executor.values(), default=0.0),
            peak_load=self.monitor.peak_load,
            failed_start_count=len(ledger.failed_starts),
            park_count=len(self.parked_shards),
            double_owner_count=ledger.double_owner_count,
            unmet_requirements=tuple(self._unmet_requirements),
        )

    async def _report_work_and_sample(self) -> None:
        # Sample between the whole seconds at which scenarios act.
        await asyncio.sleep(SAMPLE_INTERVAL_S / 2)
        while True:
            for process in self.live_executors:
                process.report_work(SAMPLE_INTERVAL_S)
            self.monitor.sample(self.cluster.now(), self.live_executors, self.serving_executors)
            if self._trace is not None:
                self._trace_loads_if_changed()
            await asyncio.sleep(SAMPLE_INTERVAL_S)

    def _trace_loads_if_changed(self) -> None:
        """Trace the imbalance, the shards down, and each executor's load and number of shards."""
        down_count = self.monitor.count_down_shards(self.cluster.now())
        executors = " ".join(
            f"{process.name}={process.load:.0%}/{len(process.running_shards)}"
            for process in self.live_executors
        )
        line = f"x{self.monitor.imbalance:.2f} down={down_count} {executors}"
        if line != self._last_traced_loads:
            self._last_traced_loads = line
            self._log(line)

    async def _watch_coordinator_events(self) -> None:
        """Collect the parked shards. With a trace, also log every other kind of event."""
        kinds = ("shard_parked",) if self._trace is None else ()
        async for page in self.operator.watch_events(NAMESPACE, kinds=kinds):
            for event in page.events:
                is_expected = event.shard in self.workload.revoked_tenants
                if event.kind == "shard_parked" and not is_expected:
                    self.parked_shards.extend([event.shard or ""] * event.count)
                names = ("shard", "executor", "target", "cause", "reason", "detail")
                fields = [
                    f"{name}={getattr(event, name)}" for name in names if getattr(event, name)
                ]
                self._log(f"   {event.kind} x{event.count} {' '.join(fields)}")

    def _log(self, line: str) -> None:
        if self._trace is not None:
            self._trace(f"{self.cluster.now():8.1f} {line}")


class RepeatableLoop(asyncio.SelectorEventLoop):
    """Fixes the start of virtual time, so that times round the same way in every run.

    `TEST_SEED` chooses the start, and every test sets it. A command without it starts at 0.
    """

    def time(self) -> float:
        """`LocalCluster` starts its virtual clock from this value, and replaces this method."""
        seed = os.environ.get("TEST_SEED")
        return start_time_for(seed) if seed else 0.0


@contextlib.contextmanager
def quiet_kit() -> Iterator[None]:
    """Silence the kit, which logs every injected fault."""
    kit_log = logging.getLogger("shard_coordinator")
    log_level = kit_log.level
    kit_log.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        kit_log.setLevel(log_level)


@contextlib.contextmanager
def without_stall_detection() -> Iterator[None]:
    """Virtual time has no stalls, so the node's ticks that detect them would only cost time."""
    with (
        # This comes first, so that the leader's module never imports the changed `TICK_S`.
        patch("coordinator.leader.loop.STALL_S", 60.0),
        patch("coordinator.runtime.ticker.TICK_S", 5.0),
    ):
        yield


def run_scenario(
    scenario: Scenario, parameters: RunParameters, trace: Trace | None = None
) -> ScenarioResult:
    """Play a scenario on an event loop of its own."""

    async def main() -> ScenarioResult:
        async with LocalCluster(seed=parameters.seed, time_limit_s=86_400) as cluster:
            return await SimulatedFleet(cluster, parameters, trace).play(scenario)

    with quiet_kit(), asyncio.Runner(loop_factory=RepeatableLoop) as runner:
        return runner.run(main())
