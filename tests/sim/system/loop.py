"""Simulated processes on virtual time, each with its own asyncio loop and its machine's clock.

Every loop iteration and timer is an event in the shared `World` queue, so a run is deterministic.
As with SIGSTOP, a paused process runs nothing, and its timers and input wait until it resumes.

The system simulation runs its nodes and clients on these loops. *Simulation time* is `world.now`,
the true time, from which each machine's clocks deviate.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Sequence
from contextvars import Context
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from tests.sim.disk import PowerCut
from tests.sim.world import World

TIMER_LATE_S: Final = 2e-5
"""Added to timers so that rounding on a skewed clock cannot make them fire early."""
WALL_MS: Final = 1_780_000_000_000
"""The wall-clock time at the start of every run."""
ITERATIONS_PER_INSTANT_MAX: Final = 20_000
"""Limit on loop iterations without time advancing. A busy loop would otherwise hang the run."""

CANCEL_ROUNDS_MAX: Final = 20
"""How often a task is cancelled at shutdown, since each `finally` block may await again."""


class Machine:
    """A host for processes, with a clock that survives their restarts."""

    def __init__(
        self, world: World, name: str, rate: float, offset_s: float, *, wall_error_s: float
    ) -> None:
        self.world = world
        self.wall_error_s = wall_error_s
        """The error of this machine's wall clock."""
        self.name = name
        self.rate = rate
        """The seconds that its monotonic clock advances per second of simulation time."""
        self.offset_s = offset_s
        """What its monotonic clock shows at simulation time 0."""
        self.busy_until_s = 0.0
        """The simulation time that slow work has reached. The clock shows no earlier one."""

    def monotonic(self) -> float:
        """Read this machine's clock without advancing time."""
        return self.offset_s + self.rate * max(self.world.now, self.busy_until_s)

    def to_simulation_s(self, local_s: float) -> float:
        """Convert a time on this machine's clock to simulation time."""
        return (local_s - self.offset_s) / self.rate

    def wall_ms(self) -> int:
        """Return Unix time in milliseconds, as this machine's clock shows it."""
        return WALL_MS + int((self.world.now + self.wall_error_s) * 1000)


class Network(Protocol):
    """The network interface that a loop uses."""

    def listen(
        self, process: Process, host: str, port: int, on_connection: Callable[[Any], None]
    ) -> asyncio.AbstractServer:
        """Start accepting connections. Raises OSError if the address is in use."""

    def dial(self, process: Process, host: str, port: int) -> asyncio.Future[Any]:
        """Connect, resulting in a transport or an OSError."""


class _DeferredCall(NamedTuple):
    is_io: bool
    """Whether it comes from a socket."""
    call: Callable[..., None]
    args: tuple[Any, ...]


class Process:
    """One run of a program, from start to exit."""

    def __init__(self, machine: Machine, name: str, network: Network) -> None:
        self.machine = machine
        self.world = machine.world
        self.name = name
        self.network = network
        self.is_alive = True
        self.is_paused = False
        self.after_iteration: Callable[[], None] = lambda: None
        """Observer hook, called after each loop iteration."""
        self.on_power_cut: Callable[[], None] = self.kill
        """Called when the simulated disk raises `PowerCut`."""
        self.on_error: Callable[[str], None] = lambda _what: None
        """Called when a callback raises, which production callbacks must never do."""
        self.on_exit: list[Callable[[], None]] = []
        """Called once when the process ends."""
        self._waiting: list[_DeferredCall] = []
        """The events that arrived during a pause."""
        self._asleep_since_s: float | None = None
        self.loop = VirtualLoop(self)

    def start_task(self, work: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
        """Start a task in this process."""
        return self.loop.create_task(work, name=name)

    def receive(self, call: Callable[..., None], *args: Any, is_io: bool = False) -> None:
        """Deliver an event. It is deferred if the process is paused, and dropped if it is dead."""
        if not self.is_alive:
            return
        if self.is_paused:
            self._waiting.append(_DeferredCall(is_io, call, args))
        elif self.machine.busy_until_s > self.world.now:
            again = partial(self.receive, call, *args, is_io=is_io)
            self.world.call_at(self.machine.busy_until_s, again)
        else:
            self.loop.run(call, *args)

    def spend(self, seconds: float) -> None:
        """Make the running callback take time. Events wait until its loop iteration has ended."""
        self.machine.busy_until_s = max(self.machine.busy_until_s, self.world.now) + seconds

    def pause(self) -> None:
        """Pause the process once the current callback returns."""
        self.is_paused = True

    def suspend(self) -> None:
        """Simulate machine sleep: like `pause`, but the timer clock stops too."""
        if not self.is_paused:
            self.is_paused = True
            self._asleep_since_s = self.world.now

    def resume(self) -> None:
        """Resume, handling pending events either in arrival order or sockets before timers."""
        if not self.is_paused or not self.is_alive:
            return
        self.is_paused = False
        if self._asleep_since_s is not None:
            self.loop.delay_timers(self.world.now - self._asleep_since_s)
            self._asleep_since_s = None
        waiting, self._waiting = self._waiting, []
        if self.world.rng.random() < 0.5:
            waiting.sort(key=lambda deferred: not deferred.is_io)
        for is_io, call, args in waiting:
            self.receive(call, *args, is_io=is_io)
        self.loop.schedule_iteration()

    def kill(self) -> None:
        """Kill the process. None of its callbacks run afterwards."""
        if self.is_alive:
            self.is_alive = False
            for call in self.on_exit:
                call()


def _plain_task(loop: asyncio.AbstractEventLoop, coro: Any, **options: Any) -> asyncio.Task[Any]:
    return asyncio.Task(coro, loop=loop, **options)


class VirtualLoop(asyncio.AbstractEventLoop):
    """The event loop subset that asyncio, aiohttp and this project use, on a machine's clock."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._world = process.world
        self._machine = process.machine
        self._ready: deque[asyncio.Handle] = deque()
        self._is_scheduled = False
        self._last_iteration_s = -1.0
        self._iterations = 0
        self._task_factory: Any = None
        self._slept_s = 0.0
        """Time spent suspended, by the machine's clock. Timers do not count it."""
        self._dialled: dict[int, Any] = {}
        """Transports of sockets that a library connected itself, by file descriptor."""
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The unfinished tasks. A dictionary serves as a set whose order is deterministic."""

    # Simulation control.

    def run(self, call: Callable[..., None], *args: Any) -> None:
        """Call a function in the context of this process."""
        asyncio._set_running_loop(self)
        try:
            call(*args)
        except PowerCut:
            self._process.on_power_cut()
        except Exception as error:  # noqa: BLE001 - reported as a product error
            self._process.on_error(f"{error!r}")
        finally:
            asyncio._set_running_loop(None)
        if self._process.is_alive:
            self._process.after_iteration()

    def schedule_iteration(self) -> None:
        """Schedule a loop iteration if there is work."""
        if self._ready and not self._is_scheduled:
            self._is_scheduled = True
            # As in a real loop, the events that arrived during slow work come first.
            due_s = max(self._world.now, self._machine.busy_until_s + TIMER_LATE_S)
            self._world.call_at(due_s, self._process.receive, self._run_iteration)

    def _run_iteration(self) -> None:
        self._is_scheduled = False
        self._detect_busy_loop()
        for _ in range(len(self._ready)):
            handle = self._ready.popleft()
            if not handle.cancelled():
                handle._run()  # type: ignore[attr-defined]
            if self._process.is_paused or not self._process.is_alive:
                return
        self.schedule_iteration()

    def _detect_busy_loop(self) -> None:
        self._iterations = self._iterations + 1 if self._last_iteration_s == self._world.now else 0
        self._last_iteration_s = self._world.now
        if self._iterations > ITERATIONS_PER_INSTANT_MAX:
            self._process.on_error("its event loop is busy without time passing")
            self._process.kill()

    def delay_timers(self, seconds: float) -> None:
        """Delay every timer by the time that the machine was suspended."""
        self._slept_s += seconds * self._machine.rate

    def _run_timer(self, handle: asyncio.TimerHandle) -> None:
        if handle.cancelled():
            return
        if handle.when() > self.time():
            self._schedule(handle)  # the machine was suspended after the timer was set
            return
        self._ready.append(handle)
        if not (self._is_scheduled and self._machine.busy_until_s):  # slow iterations share timers
            self._run_iteration()

    # The event loop interface.

    def time(self) -> float:
        return self._machine.monotonic() - self._slept_s

    def call_soon(
        self, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        self.schedule_iteration()
        return handle

    call_soon_threadsafe = call_soon

    def call_later(
        self,
        delay: float,
        callback: Callable[..., Any],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[..., Any],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self._schedule(handle)
        return handle

    def _schedule(self, handle: asyncio.TimerHandle) -> None:
        due_s = self._machine.to_simulation_s(handle.when() + self._slept_s)
        self._world.call_at(max(due_s, self._world.now) + TIMER_LATE_S, self._fire, handle)

    def _fire(self, handle: asyncio.TimerHandle) -> None:
        if not handle.cancelled():
            self._process.receive(self._run_timer, handle)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        pass  # a cancelled timer is skipped when it is due

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task[T](  # type: ignore[override]
        self,
        coro: Coroutine[Any, Any, T] | Generator[Any, None, T],
        *,
        name: str | None = None,
        context: Context | None = None,
    ) -> asyncio.Task[T]:
        task = (self._task_factory or _plain_task)(self, coro, context=context)
        if name is not None:
            task.set_name(name)
        self.tasks[task] = None
        task.add_done_callback(self._forget)
        return task

    def get_task_factory(self) -> Any:
        return self._task_factory

    def set_task_factory(self, factory: Any) -> None:
        self._task_factory = factory

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self.tasks.pop(task, None)

    def run_in_executor[T](  # type: ignore[override]
        self, executor: Any, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Run the function inline, because a thread would not follow virtual time."""
        del executor
        future = self.create_future()
        future.set_result(func(*args))
        return future

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return not self._process.is_alive

    def get_debug(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if isinstance(error, PowerCut):
            self._process.on_power_cut()
        elif self._process.is_alive:
            self._process.on_error(f"{context.get('message')}: {error!r}")

    # Sockets.

    async def create_server(  # type: ignore[override]
        self, protocol_factory: Callable[[], asyncio.Protocol], host: str, port: int, **_: Any
    ) -> asyncio.AbstractServer:
        return self.listen(host, port, lambda end: end.attach(protocol_factory()))

    def listen(
        self, host: str, port: int, on_connection: Callable[[Any], None]
    ) -> asyncio.AbstractServer:
        """Listen for a server that accepts sockets itself. It gets `network.ConnectionEnd`s."""
        return self._process.network.listen(self._process, host, port, on_connection)

    async def connect_accepted_socket(  # type: ignore[override]
        self, protocol_factory: Callable[[], asyncio.Protocol], sock: Any, **_: Any
    ) -> tuple[Any, asyncio.Protocol]:
        protocol = protocol_factory()
        sock.attach(protocol)
        return sock, protocol

    async def sock_connect(self, sock: Any, address: Any) -> None:
        """Connect and store the transport, for libraries that connect a socket first."""
        self._dialled[sock.fileno()] = await self._process.network.dial(self._process, *address)

    async def create_connection(  # type: ignore[override]
        self,
        protocol_factory: Callable[[], asyncio.BaseProtocol],
        host: str | None = None,
        port: int | None = None,
        *,
        sock: Any = None,
        **_: Any,
    ) -> tuple[Any, asyncio.BaseProtocol]:
        if sock is not None:
            transport = self._dialled.pop(sock.fileno())
            sock.close()
        else:
            transport = await self._process.network.dial(self._process, host or "", port or 0)
        protocol = protocol_factory()
        transport.attach(protocol)
        return transport, protocol

    def close_all(self, cleanups: Sequence[Coroutine[Any, Any, Any]] = ()) -> None:
        """Run `cleanups` and end all tasks after a run, to avoid warnings about pending tasks."""
        self._process.is_alive = False
        self._process.after_iteration = lambda: None
        asyncio._set_running_loop(self)
        try:
            for cleanup in cleanups:
                self.create_task(cleanup)
            self._drain()
            for _ in range(CANCEL_ROUNDS_MAX):
                if not self.tasks:
                    break
                for task in list(self.tasks):
                    task.cancel()
                self._drain()
        finally:
            asyncio._set_running_loop(None)

    def _drain(self) -> None:
        while self._ready:
            handle = self._ready.popleft()
            if not handle.cancelled():
                handle._run()  # type: ignore[attr-defined]
