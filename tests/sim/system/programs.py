"""Simulated user programs on the real client library: executors, routers and an operator.

Each program runs on its own simulated machine and is restarted when it exits, as by a supervisor.
The executors' callbacks can be made to fail, hang or block. They report to the *checkers*, which
fail the run if an invariant breaks. `process.receive(function)` makes a simulated process call the
function, unless it is dead; a paused one does so when it resumes.
"""

import asyncio
import itertools
import random
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from shard_coordinator import Executor, Operator, Router, Shard, ShardCoordinatorError, errors
from shard_coordinator.network.transport import Response
from shard_coordinator.ownership.lease import LeaseState
from tests.sim.system.counters import CounterChecker
from tests.sim.system.jobs import JobChecker
from tests.sim.system.loop import Machine, Process
from tests.sim.system.network import SimNetwork
from tests.sim.system.ownership import OwnershipChecker, TableChecker
from tests.sim.system.transport import RequestFaults, SimTransport

NAMESPACE: Final = "jobs"
RESTART_S: Final = (0.05, 1.5)
"""The range of a supervisor's restart delay."""
ACTION_TIMEOUT_S: Final = 6.0
"""Timeout of an operator action."""

Action = Callable[[Operator], Coroutine[Any, Any, Any]]


@dataclass(slots=True)
class SharedContext:
    """State shared by all programs."""

    network: SimNetwork
    checker: OwnershipChecker
    endpoints: list[str]
    seed: str
    stray_ratio: float
    """The fraction of POST requests that are sent a second time, later."""
    on_response: Callable[[str, Response], None]
    """Is called for the responses that the programs receive from the nodes."""
    has_warmup: bool
    """Whether the target of a handoff prepares the shard before its owner stops it."""
    leave_timeout_s: float
    counters: CounterChecker
    """Checks that no state is lost. Each shard has a counter that a start loads and a stop
    saves."""
    jobs: JobChecker
    save_s: float
    """The longest time that a stop needs to save its shard's counter."""
    concurrent_callbacks: int
    lock_dir: Path | None
    """The directory for executor name locks, or None to disable them."""
    watches_siblings: bool
    """Whether an executor reports the exit of another whose lock it finds released."""
    addresses: dict[str, str] = field(default_factory=dict)
    """The address of each executor that does not advertise its own machine."""
    processes: list[Process] = field(default_factory=list)
    """Every process started so far."""


class Program:
    """A named program on its own machine, restarted when it exits."""

    def __init__(self, context: SharedContext, machine: Machine, name: str) -> None:
        self.context = context
        self.machine = machine
        self.world = machine.world
        self.name = name
        self.boot_count = 0
        self.alive: list[Process] = []
        """The running processes, oldest first."""
        self.request_faults = RequestFaults(context.stray_ratio)

    def boot(self) -> Process:
        """Start a process, even if another is running."""
        self.boot_count += 1
        process = Process(self.machine, f"{self.name}.{self.boot_count}", self.context.network)
        process.on_error = lambda message: self.context.checker.fail(f"{process.name}: {message}")
        process.on_exit.append(lambda: self._on_exit(process))
        self.context.processes.append(process)
        self.alive.append(process)
        rng = random.Random(f"{self.context.seed} {process.name}")
        process.receive(lambda: process.start_task(self._run(process, rng), "main"))
        return process

    async def _run(self, process: Process, rng: random.Random) -> None:
        try:
            await self.main(process, rng)
        except ShardCoordinatorError as error:
            self.context.checker.log(f"{process.name} ends: {type(error).__name__}")
        process.kill()

    async def main(self, process: Process, rng: random.Random) -> None:
        """The program's main coroutine."""
        raise NotImplementedError

    def _on_exit(self, process: Process) -> None:
        self.alive.remove(process)
        self.context.checker.record_exit(process)
        if not self.alive:
            self.world.call_after(self.world.rng.uniform(*RESTART_S), self.ensure_running)

    def ensure_running(self) -> None:
        """Start a process if none is running."""
        if not self.alive:
            self.boot()

    def crash(self) -> None:
        """Kill the newest process."""
        if self.alive:
            self.context.counters.record_kill(self.alive[-1])
            self.alive[-1].kill()

    def transport(self, process: Process) -> SimTransport:
        """Create a process's transport to the nodes."""

        def on_response(request: str, response: Response) -> None:
            self.context.on_response(request, response)
            self.context.jobs.record_response(process, request, response)

        return SimTransport(process, faults=self.request_faults, on_response=on_response)


@dataclass(slots=True)
class CallbackFaults:
    """An executor's current callback faults, as fractions of calls and durations in seconds."""

    fail_ratio: float = 0.0
    hang_ratio: float = 0.0
    hang_s: float = 8.0
    block_ratio: float = 0.0
    """The fraction of calls that block the whole event loop. A call that hangs only awaits."""
    block_s: float = 2.0
    slow_s: float = 0.05
    """The longest duration of a call that neither hangs nor blocks."""


class ExecutorProgram(Program):
    """An executor whose callbacks can be made to misbehave."""

    def __init__(
        self, context: SharedContext, machine: Machine, name: str, loads: dict[str, float]
    ) -> None:
        super().__init__(context, machine, name)
        self.callback_faults = CallbackFaults()
        self.hangs_until_s = 0.0
        """When the last hanging callback will return. Faults may count as lasting until then."""
        self.version = "1"
        self.options: dict[str, Any] = {}
        """Further arguments of `Executor`."""
        self.memory: dict[str, int] = {}
        """The memory use that each shard reports, by key."""
        self.work: Callable[[Shard, random.Random], Coroutine[Any, Any, None]] | None = None
        """Simulates the use of a shard. It runs as a task once the shard has started, instead of
        the jobs of `jobs.py`."""
        self._shard_loads = loads
        self._leaving: dict[Process, asyncio.Future[float | None]] = {}
        """By process, the future that asks it to leave. Its result is `back_within_s`."""

    def leave(self, back_within_s: float | None = None) -> None:
        """Ask the newest process to leave gracefully, permanently or for a restart."""
        for process in self.alive[-1:]:
            process.receive(self._ask_to_leave, process, back_within_s)

    def _ask_to_leave(self, process: Process, back_within_s: float | None) -> None:
        leave_request = self._leaving.get(process)
        if leave_request is not None and not leave_request.done():
            self.context.jobs.record_leave(process)
            leave_request.set_result(back_within_s)

    async def main(self, process: Process, rng: random.Random) -> None:
        """Join, run the assigned shards, and leave on request."""
        self._leaving[process] = leaving = asyncio.get_running_loop().create_future()
        checker = self.context.checker
        process.after_iteration = lambda: checker.check(process)
        incarnations = itertools.count()

        async def prepare(_: Shard) -> None:
            await self._simulate_callback(process, rng)

        def on_lease(state: LeaseState) -> None:
            if state is LeaseState.LOST:
                self.context.counters.record_lease_loss(process)
                self.context.jobs.record_lease_loss(process)

        executor = self._create_executor(
            process,
            endpoints=self.context.endpoints,
            namespace=NAMESPACE,
            name=self.name,
            on_prepare=prepare if self.context.has_warmup else None,
            on_lease=on_lease,
            max_concurrent_callbacks=self.context.concurrent_callbacks,
            host=self.machine.name,
            address=self.context.addresses.get(self.name, f"{self.machine.name}:80"),
            version=self.version,
            lock_dir=self.context.lock_dir,
            watch_siblings=self.context.watches_siblings,
            leave_timeout_s=self.context.leave_timeout_s,
            finish_timeout_s=self.context.jobs.finish_timeout_s,
            join_timeout_s=60.0,
            transport=self.transport(process),
            rng=rng,
            clock=self.machine.monotonic,
            # Deterministic incarnation ids.
            mint=lambda: f"{process.name.replace('.', '-')}-{next(incarnations)}",
            **self.options,
        )
        self.context.counters.executors[process] = executor
        executor._components.runner.ends.wakes.wall_clock = lambda: self.machine.wall_ms() / 1000
        if (lock := executor._components.lock) is not None:
            process.on_exit.append(lock.close)  # as the kernel does
        async with executor:
            back_within_s = await leaving  # the executor runs its shards until then
            await executor.leave(back_within_s=back_within_s)

    def _create_executor(self, process: Process, **options: Any) -> Executor:
        """Create the process's executor with the code that runs its shards."""
        rng = options["rng"]
        return Executor(
            on_start=partial(self._start, process, rng=rng),
            on_stop=partial(self._stop, process, rng=rng),
            **options,
        )

    async def _simulate_callback(self, process: Process, rng: random.Random) -> None:
        """Take some time, and then block, hang or raise as the current faults demand."""
        faults = self.callback_faults
        await asyncio.sleep(rng.uniform(0.0, faults.slow_s))
        drawn = rng.random()
        if drawn < faults.block_ratio:
            process.pause()  # a blocked event loop runs nothing, like a paused process
            self.world.call_after(faults.block_s, process.resume)
            await asyncio.sleep(0)
        elif drawn < faults.block_ratio + faults.hang_ratio:
            self.hangs_until_s = max(self.hangs_until_s, self.world.now + faults.hang_s)
            await asyncio.sleep(faults.hang_s)
        elif drawn < faults.block_ratio + faults.hang_ratio + faults.fail_ratio:
            raise RuntimeError("injected callback failure")

    async def _start(self, process: Process, shard: Shard, rng: random.Random) -> None:
        checker = self.context.checker
        run = checker.record_start(process, self.name, shard)
        self.context.counters.load(run)
        self.context.jobs.record_start(process, shard)
        try:
            await self._simulate_callback(process, rng)
        except BaseException:
            checker.record_end(run)
            raise
        shard.set_load(self._shard_loads.get(shard.key, 1.0))
        if shard.key in self.memory:
            shard.set_memory(self.memory[shard.key])
        checker.record_started(run)
        if self.work is not None:
            process.start_task(self.work(shard, rng), "work")
        elif self.context.jobs.finish_timeout_s is not None:
            process.start_task(self.context.jobs.submit(process, shard, rng), "jobs")

    async def _stop(self, process: Process, shard: Shard, rng: random.Random) -> None:
        checker = self.context.checker
        run = checker.run_of(process, shard)
        if run is None:  # `on_prepare` ran for a handoff to this executor, but `on_start` never did
            await self._simulate_callback(process, rng)
            return
        checker.log(f"{process.name} stops {shard.key}")
        self.context.jobs.record_stop(process, shard)
        try:
            with self.context.counters.saving(run):
                await asyncio.sleep(self.context.save_s * rng.uniform(0.5, 1.0))
                await self._simulate_callback(process, rng)
            checker.record_stopped(run)
        finally:
            checker.record_end(run)


class RouterProgram(Program):
    """A router whose table is checked by a `TableChecker` after every change."""

    router: Router | None = None

    async def main(self, process: Process, rng: random.Random) -> None:
        """Run a router, starting with an empty table."""
        table_checker = TableChecker(self.context.checker, process.name)
        self.router = router = Router(
            self.context.endpoints,
            namespace=NAMESPACE,
            on_change=table_checker.check,
            transport=self.transport(process),
            rng=rng,
            clock=self.machine.monotonic,
        )
        # The checker had to exist before the router, so it gets the router only now.
        table_checker.router = lambda: router
        async with router:
            await asyncio.get_running_loop().create_future()  # stay alive until the run ends


class OperatorProgram(Program):
    """Performs operator actions and reverts them all at the end."""

    def __init__(self, context: SharedContext, machine: Machine, name: str) -> None:
        super().__init__(context, machine, name)
        self.action_count = 0
        self.has_reverted_actions = False
        """Whether `revert_actions` has finished."""
        self._pending = 0
        self._operator: Operator | None = None

    async def main(self, process: Process, rng: random.Random) -> None:
        """Wait for actions to perform."""
        self._operator = Operator(
            self.context.endpoints,
            timeout_s=ACTION_TIMEOUT_S,
            transport=self.transport(process),
            rng=rng,
            monotonic=self.machine.monotonic,
        )
        await asyncio.get_running_loop().create_future()  # stay alive until the run ends

    def submit(self, action: Action) -> None:
        """Perform an action. Its effects are checked elsewhere."""
        operator = self._operator
        if operator is None or not self.alive:
            return

        async def perform() -> None:
            self.action_count += 1
            self._pending += 1
            try:
                await action(operator)
            except ShardCoordinatorError:
                pass  # a refusal is an acceptable result
            finally:
                self._pending -= 1

        self.alive[-1].receive(lambda: self.alive[-1].start_task(perform(), "action"))

    def revert_actions(self, steps: Sequence[Sequence[Action]]) -> None:
        """Perform each step's actions concurrently, retrying until they are accepted or refused."""

        async def until_decided(action: Action, operator: Operator) -> None:
            while True:
                try:
                    await action(operator)
                except errors.Unavailable:
                    await asyncio.sleep(0.1)
                except ShardCoordinatorError:
                    return
                else:
                    return

        async def revert(operator: Operator) -> None:
            while self._pending:  # noqa: ASYNC110 - a retry could otherwise follow its own undo
                await asyncio.sleep(0.1)
            for step in steps:
                await asyncio.gather(*(until_decided(action, operator) for action in step))
            self.has_reverted_actions = True

        operator, process = self._operator, self.alive[-1]
        assert operator is not None
        process.receive(lambda: process.start_task(revert(operator), "revert"))
