"""Runs a scenario on a `LocalCluster` in virtual time, with the default policy.

A scenario is a coroutine that acts on a `Fleet` of simulated executor processes and states
requirements. Requirements are judged by what the executors observe. One that fails is added to
`Result.unmet` and does not raise. Loads are fractions of one executor's capacity.
"""

import asyncio
import itertools
import logging
import random
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Final

from shard_coordinator import errors
from shard_coordinator.testing import LocalCluster
from tests.fleet.loads import HEAVIEST, best_possible, draw
from tests.fleet.process import NAMESPACE, Ledger, Process, Workload

LEVEL: Final = 1.25
"""A fleet is *level* if every shard runs and the highest executor load is within this factor of
`best_possible`."""
SAMPLE_S: Final = 1.0
HANDOFF_S: Final = 2.0
"""A level fleet stays level while a shard is between two executors for at most this long."""
WARM_UP_S: Final = 180.0
QUIET_S: Final = 960.0
"""A fleet is at rest after this long without a move: more than a moved shard's cooldown."""
SHARDS_PER_EXECUTOR: Final = 25
_ROUNDING: Final = 1e-9


@dataclass(frozen=True, slots=True)
class Case:
    """The parameters of one run."""

    seed: int = 0
    size: int | None = None
    """Executors; None for the scenario's own number. Shards and load scale with it."""
    loads: str = "flights"
    """The data file that shard loads are drawn from: a key of `loads.FILES`."""
    patience_s: float = 0.0
    """How long to wait beyond a missed deadline, to measure the time to level."""


@dataclass(frozen=True, slots=True)
class Result:
    """Figures from the scenario's first event on; parks and double owners include the warm-up."""

    level_s: float | None
    """From the last event until the fleet became level and stayed so; None if it did not."""
    moves: int
    unowned_s: float
    peak_share: float
    """The highest load that an executor reached by receiving shards, divided by `best_possible`."""
    peak_load: float
    failed_starts: int
    parks: int
    double_owners: int
    unmet: tuple[str, ...]


class Fleet:
    """What a scenario can do to a fleet, and require of it."""

    def __init__(
        self, cluster: LocalCluster, case: Case, trace: Callable[[str], object] | None
    ) -> None:
        self.cluster: Final = cluster
        self.case: Final = case
        self.operator: Final = cluster.operator()
        self.rng: Final = random.Random(case.seed)
        self.workload: Final = Workload()
        self.ledger: Final = Ledger()
        self.parked: Final[list[str]] = []
        self.peak_shares: Final[dict[str, float]] = {}
        self.peak_load = 0.0
        self.first_event: Final = asyncio.Event()
        self._trace: Final = trace
        self._last_trace_line = ""
        self._processes: list[Process] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._names: Final = (f"e{number}" for number in itertools.count())
        self._unmet: list[str] = []
        self._event_at = 0.0
        self._level_since: float | None = None
        self._hottest_to_best = 0.0
        self._last_starts_and_load: dict[Process, tuple[int, float]] = {}

    @property
    def working(self) -> list[Process]:
        return [process for process in self._processes if process.is_working]

    @property
    def serving(self) -> list[Process]:
        """The processes that should share the load."""
        failing = self.workload.failing_executors
        return [
            process
            for process in self.working
            if not process.is_retiring and process.name not in failing
        ]

    # Actions

    async def declare(self, count: int, total: float, heaviest: float = HEAVIEST) -> list[str]:
        """Add shards with this total demand; equal ones if the executors report no load."""
        demand = self.workload.demand
        keys = [f"s{len(demand) + index}" for index in range(count)]
        if self.workload.reporting == "none":
            loads = [total / count] * count
        else:
            loads = draw(self.case.loads, count, total, self.rng, heaviest)
        demand.update(zip(keys, loads, strict=True))
        for key in keys:
            self.ledger.down(key, self.cluster.now())
        await self.operator.declare_shards(NAMESPACE, keys)
        return keys

    def launch(self, name: str | None = None, version: str = "") -> Process:
        process = Process(
            self.cluster,
            self.workload,
            self.ledger,
            name=name or next(self._names),
            version=version,
            seed=self.rng.getrandbits(48),
        )
        self._processes.append(process)
        return process

    def join(self, count: int, version: str = "") -> list[Process]:
        """Launch this many executors under new names."""
        return [self.launch(version=version) for _ in range(count)]

    async def warm_up(
        self,
        executors: int,
        *,
        used: float = 0.45,
        shards: int | None = None,
        version: str = "",
        seconds: float = WARM_UP_S,
    ) -> None:
        """Start a fleet at this fraction of its capacity, and let it run."""
        await self.declare(shards or SHARDS_PER_EXECUTOR * executors, used * executors)
        self.join(executors, version)
        await asyncio.sleep(seconds)

    async def come_to_rest(self) -> None:
        """Wait until no shard has stopped for `QUIET_S`, for at most two hours."""
        quiet_s = 0.0
        for _ in range(120):
            stops = self.ledger.stops
            await asyncio.sleep(60)
            quiet_s = quiet_s + 60 if stops == self.ledger.stops else 0.0
            if quiet_s >= QUIET_S:
                return
        self._unmet.append("shards still move after 2 h of constant load")

    async def restart(self, process: Process, version: str = "") -> None:
        """Stop a process in an orderly way, then start one under the same name."""
        process.terminate()
        await process.task
        await asyncio.sleep(self.rng.uniform(2, 5))
        self.launch(process.name, version)

    async def replace(self, process: Process, version: str = "") -> None:
        """Start a process under a new name, then stop this one in an orderly way."""
        self.launch(version=version)
        await asyncio.sleep(self.rng.uniform(2, 5))
        process.terminate()
        await process.task

    async def crash(self, process: Process) -> Process:
        """Kill a process; its supervisor starts the next one 2 s later."""
        process.kill()
        await asyncio.sleep(2)
        return self.launch(process.name, process.version)

    async def drain(self, process: Process) -> None:
        try:
            await self.operator.drain_executor(NAMESPACE, process.name, reason="maintenance")
        except errors.Conflict as error:
            self._unmet.append(f"the drain was refused: {error}")
        else:
            process.is_retiring = True

    def spawn(self, work: Coroutine[None, None, None]) -> None:
        """Run this until the scenario ends. An error in it fails the run."""
        self._tasks.append(asyncio.create_task(work))

    def event(self, description: str) -> None:
        """Mark an event of the scenario. Deadlines count from the last, figures from the first."""
        self._log(f"== {description}")
        self._event_at, self._level_since = self.cluster.now(), None
        if not self.first_event.is_set():
            self.first_event.set()
            self.ledger.reset(self._event_at)
            self.peak_shares.clear()
            self.peak_load = 0.0

    # Requirements

    def require(self, is_met: object, otherwise: str) -> None:
        if not is_met:
            self._log(f"UNMET {otherwise}")
            self._unmet.append(otherwise)

    def at_most(self, limit: float, value: float, description: str) -> None:
        """Require that `value` does not exceed `limit`."""
        self.require(value <= limit + _ROUNDING, f"{description}: {value:.4g}, allowed {limit:g}")

    async def wait(self, seconds: float) -> None:
        """Sleep until this long after the last event."""
        await asyncio.sleep(self._event_at + seconds - self.cluster.now())

    async def running_within(self, seconds: float) -> None:
        """At the deadline every healthy shard runs, or began a handoff just before it."""
        await self.wait(seconds)
        down = self._count_down_shards(HANDOFF_S)
        self.require(not down, f"{down} shards are down after {seconds:g} s")

    async def level_within(self, seconds: float, *, stays_s: float = 30.0) -> None:
        """The fleet is level at the deadline and for `stays_s` after it."""
        await self.wait(seconds)
        since = self._level_since
        self.require(
            since is not None,
            f"not level after {seconds:g} s: {self._hottest_to_best:.2f} times the best possible,"
            f" {self._count_down_shards()} shards down",
        )
        await asyncio.sleep(stays_s)
        self.require(since in (None, self._level_since), f"did not stay level after {seconds:g} s")
        give_up_at = self._event_at + seconds + self.case.patience_s
        while self._level_since is None and self.cluster.now() < give_up_at:  # noqa: ASYNC110
            await asyncio.sleep(max(stays_s, SAMPLE_S))

    # Measuring

    async def play(self, scenario: "Scenario") -> Result:
        # LocalCluster's own namespace has a policy that turns the balancer off.
        await self.operator.delete_namespace(self.cluster.namespace)
        await self.operator.create_namespace(NAMESPACE)
        self.spawn(self._work_and_sample())
        self.spawn(self._watch_events())
        try:
            await scenario(self)
            return self._result()
        finally:
            for process in self._processes:
                process.kill()
            for task in self._tasks:
                task.cancel()
            tasks = [*self._tasks, *(process.task for process in self._processes)]
            for outcome in await asyncio.gather(*tasks, return_exceptions=True):
                if isinstance(outcome, Exception):
                    raise outcome

    def _result(self) -> Result:
        ledger, since = self.ledger, self._level_since
        self.at_most(0, ledger.double_owners, "double owners")
        return Result(
            level_s=None if since is None else since - self._event_at,
            moves=ledger.moves.total(),
            unowned_s=ledger.unowned_s(self.cluster.now()),
            peak_share=max(self.peak_shares.values(), default=0.0),
            peak_load=self.peak_load,
            failed_starts=len(ledger.failed_starts),
            parks=len(self.parked),
            double_owners=ledger.double_owners,
            unmet=tuple(self._unmet),
        )

    def _count_down_shards(self, for_s: float = 0.0) -> int:
        """Count the shards that have not run for at least `for_s`, except those made to fail."""
        before, poison = self.cluster.now() - for_s, self.workload.failing_shards
        return sum(at <= before and key not in poison for key, at in self.ledger.down_since.items())

    async def _work_and_sample(self) -> None:
        await asyncio.sleep(SAMPLE_S / 2)  # between the whole seconds at which scenarios act
        while True:
            for process in self.working:
                process.work(SAMPLE_S)
            self._sample()
            await asyncio.sleep(SAMPLE_S)

    def _sample(self) -> None:
        """Update whether the fleet is level and its peak loads, and trace any change."""
        now, demand, serving = self.cluster.now(), self.workload.demand.values(), self.serving
        loads = {process: process.load for process in self.working}
        hottest = max(loads.values(), default=0.0)
        self.peak_load = max(self.peak_load, hottest)
        self._hottest_to_best = hottest and hottest / best_possible(demand, max(1, len(serving)))
        if self._hottest_to_best > LEVEL + _ROUNDING or self._count_down_shards(HANDOFF_S):
            self._level_since = None
        elif self._level_since is None and not self._count_down_shards():
            self._level_since = now
        for process, load in loads.items():
            starts_before, load_before = self._last_starts_and_load.get(process, (0, 0.0))
            self._last_starts_and_load[process] = (process.starts, load)
            if process.starts > starts_before and load > load_before:
                # An executor that joined after these shards were assigned could not take them.
                available = sum(other.joined_at <= now - HANDOFF_S for other in serving)
                share = load / best_possible(demand, available or len(loads))
                self.peak_shares[process.name] = max(share, self.peak_shares.get(process.name, 0))
        if self._trace is not None:
            cells = (
                f"{process.name}={load:.0%}/{len(process.running)}"
                for process, load in loads.items()
            )
            line = (
                f"x{self._hottest_to_best:.2f} down={self._count_down_shards()} {' '.join(cells)}"
            )
            if line != self._last_trace_line:
                self._last_trace_line = line
                self._log(line)

    async def _watch_events(self) -> None:
        kinds = ("shard_parked",) if self._trace is None else ()
        async for page in self.operator.watch_events(NAMESPACE, kinds=kinds):
            for event in page.events:
                if event.kind == "shard_parked":
                    self.parked.extend([event.shard or ""] * event.count)
                names = ("shard", "executor", "target", "cause", "reason", "detail")
                fields = [f"{name}={value}" for name in names if (value := getattr(event, name))]
                self._log(f"   {event.kind} x{event.count} {' '.join(fields)}")

    def _log(self, line: str) -> None:
        if self._trace is not None:
            self._trace(f"{self.cluster.now():8.1f} {line}")


Scenario = Callable[[Fleet], Awaitable[None]]


class _Loop(asyncio.SelectorEventLoop):
    def time(self) -> float:
        """Virtual time starts here, so that a seed rounds the same way in every run."""
        return 0.0


def run(scenario: Scenario, case: Case, trace: Callable[[str], object] | None = None) -> Result:
    """Play a scenario on an event loop of its own."""

    async def main() -> Result:
        async with LocalCluster(seed=case.seed, time_limit_s=86_400 + case.patience_s) as cluster:
            return await Fleet(cluster, case, trace).play(scenario)

    kit_log = logging.getLogger("client")
    level = kit_log.level
    kit_log.setLevel(logging.CRITICAL)  # it logs every injected fault
    try:
        with asyncio.Runner(loop_factory=_Loop) as runner:
            return runner.run(main())
    finally:
        kit_log.setLevel(level)
