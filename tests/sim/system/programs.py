"""Simulated user programs on the real client library: executors, routers and an operator.

Defines callback behavior and restarts. Independent of the network and the invariants.
"""

import asyncio
import random
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from shard_coordinator import Executor, Operator, Router, Shard, ShardCoordinatorError, errors
from shard_coordinator.lease import LeaseState
from shard_coordinator.transport import Response
from tests.sim.system.counters import Counters
from tests.sim.system.loop import Machine, Process
from tests.sim.system.transport import RequestFaults, SimTransport
from tests.sim.system.wires import Wires
from tests.sim.system.witness import TableWatch, Witness

NAMESPACE: Final = "jobs"
RESTART_S: Final = (0.05, 1.5)
"""The range of a supervisor's restart delay."""
ORDER_S: Final = 6.0
"""Timeout of an operator action."""

Order = Callable[[Operator], Coroutine[Any, Any, Any]]


@dataclass(slots=True)
class Surroundings:
    """State shared by all programs."""

    wires: Wires
    witness: Witness
    endpoints: list[str]
    seed: str
    stray_ratio: float
    answered: Callable[[str, Response], None]
    has_warmup: bool
    leave_timeout_s: float
    counters: Counters
    save_s: float
    concurrent_callbacks: int
    lock_dir: Path | None
    """The directory for executor name locks, or None to disable them."""
    processes: list[Process] = field(default_factory=list)
    """Every process started so far."""


class Program:
    """A named program on its own machine, restarted when it exits."""

    def __init__(self, around: Surroundings, machine: Machine, name: str) -> None:
        self.around = around
        self.machine = machine
        self.world = machine.world
        self.name = name
        self.lives = 0
        self.alive: list[Process] = []
        self.is_wanted = True
        self.request_faults = RequestFaults(around.stray_ratio)

    def boot(self) -> Process:
        """Start a process, even if another is running."""
        self.lives += 1
        process = Process(self.machine, f"{self.name}.{self.lives}", self.around.wires)
        process.broke = lambda what: self.around.witness.fail(f"{process.name}: {what}")
        process.gone.append(lambda: self._is_gone(process))
        self.around.processes.append(process)
        self.alive.append(process)
        rng = random.Random(f"{self.around.seed} {process.name}")
        process.receive(lambda: process.start(self._run(process, rng), "life"))
        return process

    async def _run(self, process: Process, rng: random.Random) -> None:
        try:
            await self.live(process, rng)
        except ShardCoordinatorError as error:
            self.around.witness.note(f"{process.name} ends: {type(error).__name__}")
        process.kill()

    async def live(self, process: Process, rng: random.Random) -> None:
        """The program's main coroutine."""
        raise NotImplementedError

    def _is_gone(self, process: Process) -> None:
        self.alive.remove(process)
        self.around.witness.is_gone(process)
        if not self.alive:
            self.world.after(self.world.rng.uniform(*RESTART_S), self.ensure)

    def ensure(self) -> None:
        """Start a process if none is running."""
        if self.is_wanted and not self.alive:
            self.boot()

    def crash(self) -> None:
        """Kill the newest process."""
        if self.alive:
            self.around.counters.record_kill(self.alive[-1])
            self.alive[-1].kill()

    def transport(self, process: Process) -> SimTransport:
        """Create a process's transport to the nodes."""
        return SimTransport(process, faults=self.request_faults, answered=self.around.answered)


@dataclass(slots=True)
class Mood:
    """An executor's current callback faults, as fractions of calls and durations in seconds."""

    fails: float = 0.0
    hangs: float = 0.0
    hang_s: float = 8.0
    blocks: float = 0.0
    block_s: float = 2.0
    slow_s: float = 0.05


class ExecutorProgram(Program):
    """An executor whose callbacks can be made to misbehave."""

    def __init__(
        self, around: Surroundings, machine: Machine, name: str, loads: dict[str, float]
    ) -> None:
        super().__init__(around, machine, name)
        self.mood = Mood()
        self.hangs_until_s = 0.0
        self.version = "1"
        self.options: dict[str, Any] = {}
        """Further arguments of `Executor`."""
        self.memory: dict[str, int] = {}
        self.work: Callable[[Shard, random.Random], Coroutine[Any, Any, None]] | None = None
        """Runs as a task of its own once a shard has started."""
        self._loads = loads
        self._leaving: dict[Process, asyncio.Future[float | None]] = {}

    def leave(self, back_within_s: float | None = None) -> None:
        """Ask the newest process to leave gracefully, permanently or for a restart."""
        for process in self.alive[-1:]:
            process.receive(self._ask_to_leave, process, back_within_s)

    def _ask_to_leave(self, process: Process, back_within_s: float | None) -> None:
        asked = self._leaving.get(process)
        if asked is not None and not asked.done():
            asked.set_result(back_within_s)

    async def live(self, process: Process, rng: random.Random) -> None:
        """Join, run the assigned shards, and leave on request."""
        self._leaving[process] = leaving = asyncio.get_running_loop().create_future()
        witness = self.around.witness
        process.looked = lambda: witness.look(process)
        incarnations = iter(range(1_000_000))

        async def start(shard: Shard) -> None:
            await self._start(process, shard, rng)

        async def stop(shard: Shard) -> None:
            await self._stop(process, shard, rng)

        async def prepare(_: Shard) -> None:
            await self._behave(process, rng)

        def on_lease(state: LeaseState) -> None:
            if state is LeaseState.LOST:
                self.around.counters.record_lease_loss(process)

        executor = Executor(
            self.around.endpoints,
            namespace=NAMESPACE,
            name=self.name,
            on_start=start,
            on_stop=stop,
            on_prepare=prepare if self.around.has_warmup else None,
            on_lease=on_lease,
            max_concurrent_callbacks=self.around.concurrent_callbacks,
            host=self.machine.name,
            address=f"{self.machine.name}:80",
            version=self.version,
            lock_dir=self.around.lock_dir,
            leave_timeout_s=self.around.leave_timeout_s,
            join_timeout_s=60.0,
            transport=self.transport(process),
            rng=rng,
            clock=self.machine.monotonic,
            mint=lambda: f"{process.name.replace('.', '-')}-{next(incarnations)}",
            **self.options,
        )
        self.around.counters.executors[process] = executor
        if (lock := executor._components.lock) is not None:
            process.gone.append(lock.close)  # as the kernel does
        async with executor:
            await executor.leave(back_within_s=await leaving)

    async def _behave(self, process: Process, rng: random.Random) -> None:
        mood = self.mood
        await asyncio.sleep(rng.uniform(0.0, mood.slow_s))
        drawn = rng.random()
        if drawn < mood.blocks:
            process.pause()
            self.world.after(mood.block_s, process.resume)
            await asyncio.sleep(0)
        elif drawn < mood.blocks + mood.hangs:
            self.hangs_until_s = max(self.hangs_until_s, self.world.now + mood.hang_s)
            await asyncio.sleep(mood.hang_s)
        elif drawn < mood.blocks + mood.hangs + mood.fails:
            raise RuntimeError("it does not work today")

    async def _start(self, process: Process, shard: Shard, rng: random.Random) -> None:
        witness = self.around.witness
        life = witness.begins(process, self.name, shard)
        self.around.counters.load(life)
        try:
            await self._behave(process, rng)
        except BaseException:
            witness.ends(life)
            raise
        shard.set_load(self._loads.get(shard.key, 1.0))
        if shard.key in self.memory:
            shard.set_memory(self.memory[shard.key])
        witness.started(life)
        if self.work is not None:
            process.start(self.work(shard, rng), "work")

    async def _stop(self, process: Process, shard: Shard, rng: random.Random) -> None:
        witness = self.around.witness
        life = witness.life_of(process, shard)
        if life is None:  # only prepared
            await self._behave(process, rng)
            return
        witness.note(f"{process.name} stops {shard.key}")
        try:
            with self.around.counters.saving(life):
                await asyncio.sleep(self.around.save_s * rng.uniform(0.5, 1.0))
                await self._behave(process, rng)
        finally:
            witness.ends(life)


class RouterProgram(Program):
    """A router whose table is checked by the witness."""

    router: Router | None = None

    async def live(self, process: Process, rng: random.Random) -> None:
        """Run a router, starting with an empty table."""
        watch = TableWatch(self.around.witness, process.name)
        self.router = router = Router(
            self.around.endpoints,
            namespace=NAMESPACE,
            on_change=watch.look,
            transport=self.transport(process),
            rng=rng,
            clock=self.machine.monotonic,
        )
        watch.router = lambda: router
        async with router:
            await asyncio.get_running_loop().create_future()


class OperatorProgram(Program):
    """Performs operator actions and reverts them all at the end."""

    def __init__(self, around: Surroundings, machine: Machine, name: str) -> None:
        super().__init__(around, machine, name)
        self.orders = 0
        self.refused = 0
        self.is_undone = False
        self._pending = 0
        self._operator: Operator | None = None

    async def live(self, process: Process, rng: random.Random) -> None:
        """Wait for actions to perform."""
        self._operator = Operator(
            self.around.endpoints,
            timeout_s=ORDER_S,
            transport=self.transport(process),
            rng=rng,
            monotonic=self.machine.monotonic,
        )
        await asyncio.get_running_loop().create_future()

    def order(self, what: Order) -> None:
        """Perform an action. Its effects are checked elsewhere."""
        operator = self._operator
        if operator is None or not self.alive:
            return

        async def give() -> None:
            self.orders += 1
            self._pending += 1
            try:
                await what(operator)
            except ShardCoordinatorError:
                self.refused += 1
            finally:
                self._pending -= 1

        self.alive[-1].receive(lambda: self.alive[-1].start(give(), "order"))

    def undo(self, steps: Sequence[Sequence[Order]]) -> None:
        """Perform each step's actions concurrently, retrying until they are accepted or refused."""

        async def until_answered(what: Order, operator: Operator) -> None:
            while True:
                try:
                    await what(operator)
                except errors.Unavailable:
                    await asyncio.sleep(0.1)
                except ShardCoordinatorError:
                    return
                else:
                    return

        async def undo(operator: Operator) -> None:
            while self._pending:  # noqa: ASYNC110 - a retry could otherwise follow its own undo
                await asyncio.sleep(0.1)
            for step in steps:
                await asyncio.gather(*(until_answered(what, operator) for what in step))
            self.is_undone = True

        operator, process = self._operator, self.alive[-1]
        assert operator is not None
        process.receive(lambda: process.start(undo(operator), "undo"))
