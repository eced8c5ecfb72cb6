"""`LocalCluster`: an in-process coordinator for tests, with virtual time and fault injection."""

import asyncio
import contextlib
import importlib.util
import itertools
import math
import random
from collections.abc import Callable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, cast

from shard_coordinator._support import clock
from shard_coordinator._support.contexts import shared_context
from shard_coordinator._support.database_time import override_database_time
from shard_coordinator._support.extras import install_advice
from shard_coordinator._support.parsing.keys import Key, key_text
from shard_coordinator._support.tasks import shielded
from shard_coordinator.admin.operator import Operator
from shard_coordinator.executor.executor import Executor, simulated_executors
from shard_coordinator.executor.jobs.scheduler import schedulers_of
from shard_coordinator.executor.runs.callbacks import ShardCallback
from shard_coordinator.network import transport
from shard_coordinator.routing.router import Router
from shard_coordinator.testing import kills, timers
from shard_coordinator.testing.virtual_time import VirtualTime
from shard_coordinator.testing.wakes import idle_timeout_s, is_about_to_sleep, wake_in_ms
from shard_coordinator.testing.wire import Wire, WireTransport

if TYPE_CHECKING:
    from shard_coordinator.testing.node import InProcessNode

# Default limit on virtual time, which ends a stuck test. A virtual hour takes about ten seconds of
# CPU.
TIME_LIMIT_S: Final = 3600.0
# Default timeout of `until`: enough for several leases and elections.
UNTIL_S: Final = 60.0
# How far `settle` advances time. This lets pending work finish, and is shorter than any periodic
# interval.
SETTLE_S: Final = 0.001
# The default policy: assign shards immediately, and do not rebalance them.
QUIET: Final[Mapping[str, object]] = {"initial_hold_s": 0, "balancer": {"mode": "off"}}
_NOT_STARTED: Final = "the cluster has not started yet: `await cluster.begin()` first"
_REASON: Final = "requested by the test"
_numbers: Final = itertools.count(1)


class LocalCluster:
    """An in-process coordinator with one namespace, running on virtual time.

        async with LocalCluster(namespace="jobs") as cluster:
            async with MyService(endpoints=cluster.endpoints):
                await cluster.move("orders", to="jobs-2")
                await cluster.advance(30)

    It uses the real state machine, leader and API, without Raft or sockets. Any kit client in this
    process can connect to `endpoints`. The cluster starts when entered or on its first request.

    Whenever the event loop is idle, time jumps to the next timer: `asyncio.sleep(60)` returns
    immediately, after a minute's worth of heartbeats. Time waits for callbacks that run in threads.
    After `time_limit_s` virtual seconds, the test fails with `TimeLimitReached`.

    By default, shards are assigned immediately and the balancer is off. `policy` overrides that.
    """

    def __init__(
        self,
        *,
        namespace: str = "test",
        shard_count: int | None = None,
        policy: Mapping[str, object] | None = None,
        seed: int = 0,
        time_limit_s: float = TIME_LIMIT_S,
    ) -> None:
        self.namespace: Final = namespace
        self.url: Final = f"http://local-{next(_numbers)}.test"
        self.wire: Final = Wire()
        self._shard_count: Final = shard_count
        self._policy: Final = {**QUIET, **(policy or {})}
        self._seed: Final = seed
        self._time_limit_s: Final = time_limit_s
        self._ids: Final = itertools.count(1)
        self._time: VirtualTime | None = None
        self._startup: asyncio.Task[None] | None = None
        self._node: InProcessNode | None = None
        self._clock: Any = None
        self._skipped_ms = 0
        transport.serve_in_process(self.url, self.transport)
        clock.wall_clocks[self.url] = self._time_of_executors

    # Lifecycle and time

    async def __aenter__(self) -> Self:
        try:
            await self.begin()
        except BaseException:
            self.abandon()
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            if self._node is not None:
                await self._node.stop()
        finally:
            self.abandon()

    async def begin(self) -> None:
        """Start the cluster if necessary, and switch the event loop to virtual time."""
        if self._startup is None:
            self._time = VirtualTime.shared(asyncio.get_running_loop(), self._time_limit_s)
            clock.override_clock(self._time.now)
            self._startup = asyncio.create_task(self._start(self._time), context=shared_context())
        if asyncio.current_task() is not self._startup:
            await shielded(self._startup)

    def abandon(self) -> None:
        """Restore real time and disconnect all clients. Works after the event loop has closed."""
        transport.serve_in_process(self.url, None)
        clock.wall_clocks.pop(self.url, None)
        self.wire.down()
        if self._time is not None:
            if self._time.give_back():
                clock.override_clock(None)
                override_database_time(None)
            self._time = None

    async def _start(self, time: VirtualTime) -> None:
        try:
            # Without the extra, aiohttp may be too old for the server and fail with another error.
            importlib.import_module("pysyncobj")
            from shard_coordinator.testing.node import LoopClock  # noqa: PLC0415
        except ImportError as error:
            raise ImportError(f"{error}. LocalCluster {_import_advice(error)}") from error
        self._clock = LoopClock(time.now)  # a database's thread may read it after the exit
        override_database_time(self._clock.wall_ms)
        await self._boot()
        await self.create_namespace(
            self.namespace, shard_count=self._shard_count, policy=self._policy
        )

    async def _boot(self) -> None:
        from shard_coordinator.testing.node import InProcessNode  # noqa: PLC0415

        self._node = InProcessNode(
            self.url, self._clock, self._rng("node"), self._id_generator("cluster")
        )
        await self._node.start()
        self.wire.connect = self._node.connect

    def now(self) -> float:
        """Return the event loop's time in seconds."""
        return asyncio.get_running_loop().time() if self._time is None else self._time.now()

    def time(self) -> float:
        """Return the coordinator's Unix time, which jobs, wakes and messages follow.

        Give it to the code under test in place of `time.time`. It includes skipped time.
        """
        if self._clock is None:
            raise RuntimeError(_NOT_STARTED)
        return float(self._clock.wall_ms() / 1000)

    def _time_of_executors(self) -> float:
        """It differs from `time` only if the node's clock was set."""
        return self.time() + float(self._skipped_ms - self._clock.skipped_ms) / 1000

    async def advance(self, seconds: float) -> None:
        """Advance virtual time, running everything that becomes due."""
        await self.begin()
        await asyncio.sleep(seconds)

    async def run_jobs(self, seconds: float) -> None:
        """Advance the clock that scheduled jobs follow, and run them as they become due.

        Unlike `advance`, it skips the time between runs, so that a week passes quickly. Leases and
        the event loop's timers do not see the skipped time. In a program with wakes, it first waits
        for the idle shards to end, and wakes each key at its time. Messages run at their times too.
        """
        await self.begin()
        ends_ms, step_s = self._clock.wall_ms() + round(seconds * 1000), SETTLE_S
        virtual_time = VirtualTime.shared(asyncio.get_running_loop(), seconds + self._time_limit_s)
        try:
            await asyncio.sleep(min(seconds, 1.0))  # new executors create their shards
            while (left_ms := ends_ms - self._clock.wall_ms()) > 0:
                quiet_ms = await timers.quiet_until_ms(timers.couriers_of(self._executors()))
                limit_ms = int(min(ends_ms, quiet_ms)) - self._clock.wall_ms()
                has_skipped = limit_ms > 0 and self._skip_idle_time(limit_ms)
                step_s = SETTLE_S if has_skipped else min(2 * step_s, 1.0, left_ms / 1000)
                await asyncio.sleep(step_s)
        finally:
            virtual_time.give_back()

    async def advance_to_wake(self, *, namespace: str | None = None) -> None:
        """Wait until a key is asleep, skip to the earliest wake as `run_jobs` does, and start it.

        Raises AssertionError if no key falls asleep within the idle timeout and a minute.
        """
        await self.begin()
        name, node = self._name(namespace), cast("InProcessNode", self._node)
        wakes, idle_s = node.state.namespaces[name].wakes, idle_timeout_s(self._executors())
        within_s = idle_s + UNTIL_S
        try:
            await self.until(lambda: wakes.asleep, within_s=within_s)
        except AssertionError:
            raise AssertionError(
                f"no key of {name!r} fell asleep within {within_s:g} s: a shard must end as idle,"
                " and have a time from `wake_in` or owe a run of a job with `wakes=True`"
            ) from None
        at_ms = wakes.next_ms or 0
        first = wakes.due(at_ms, 1)
        await self.run_jobs(max(0, at_ms - self._clock.wall_ms()) / 1000)
        await self.until(lambda: wakes.due(at_ms, 1) != first)
        with contextlib.suppress(AssertionError):  # the others may have to wait for places
            await self.until(lambda: not wakes.due(at_ms, 1))
        await self.settle()

    async def advance_to_timer(self) -> None:
        """Skip to the next message of `StoredValue.send` as `run_jobs` does, and let it run.

        The messages that are already due run first, as they may set or cancel a timer. Those that
        it sends without a delay run too. Raises AssertionError if no later one waits for an
        executor of this cluster.
        """
        await self.settle()
        couriers = timers.couriers_of(self._executors())
        at_ms = await timers.next_timer_ms(couriers)
        await timers.deliver_due(couriers, min(UNTIL_S, (at_ms - self._clock.wall_ms()) / 1000))
        if at_ms > self._clock.wall_ms():
            at_ms = await timers.next_timer_ms(couriers)
        if at_ms == math.inf:
            raise AssertionError("no message waits for a running executor with `once`")
        await self.run_jobs(max(0, at_ms - self._clock.wall_ms()) / 1000)
        await timers.deliver_due(couriers, UNTIL_S)

    def _executors(self) -> list[Executor]:
        return [one for one, endpoints in simulated_executors.items() if self.url in endpoints]

    def _skip_idle_time(self, limit_ms: int) -> bool:
        schedulers = schedulers_of(self.url)
        node = cast("InProcessNode", self._node)
        namespaces = node.state.namespaces
        for name in {scheduler.namespace for scheduler in schedulers} & namespaces.keys():
            state = namespaces[name]
            owned = sum(len(state.owned(executor)) for executor in state.executors)
            started = sum(one.shard_count for one in schedulers if one.namespace == name)
            if state.in_flight or started != owned + state.unassigned_count:
                return False
        wake_ms = wake_in_ms(node, self._clock.wall_ms())
        idle_ms = int(min(limit_ms, wake_ms, *(scheduler.idle_ms() for scheduler in schedulers)))
        if any(is_about_to_sleep(one, node, idle_ms / 1000) for one in self._executors()):
            return False
        self._clock.skipped_ms += idle_ms
        self._skipped_ms += idle_ms
        if idle_ms:
            node.follow_clock()
        for scheduler in schedulers:
            scheduler.skip(idle_ms)
        return idle_ms > 0

    def block(self, seconds: float) -> None:
        """Advance time without running anything, as if the process were paused or blocked."""
        if self._time is None:
            raise RuntimeError(_NOT_STARTED)
        self._time.skip(seconds)

    async def settle(self) -> None:
        """Run all work that does not have to wait for a timer."""
        await self.advance(SETTLE_S)

    async def until(self, holds: Callable[[], object], *, within_s: float = UNTIL_S) -> None:
        """Advance time until `holds()` is true. Raises AssertionError after `within_s`."""
        await self.settle()
        deadline, delay_s = self.now() + within_s, SETTLE_S
        while not holds():
            if self.now() >= deadline:
                raise AssertionError(f"condition not met within {within_s:g} s: {holds}")
            await asyncio.sleep(delay_s)
            delay_s = min(delay_s * 1.5, max(SETTLE_S, within_s / 1000))

    # Clients

    @property
    def endpoints(self) -> list[str]:
        """The endpoints to pass to the code under test."""
        return [self.url]

    def transport(self) -> WireTransport:
        """Return a transport to this cluster, for clients that do not use `endpoints`."""
        return WireTransport(self.wire, self.begin)

    def executor(
        self,
        name: str,
        *,
        on_start: ShardCallback | None = None,
        on_stop: ShardCallback | None = None,
        **options: Any,
    ) -> Executor:
        """Create an executor for this cluster, with `Executor`'s options. The test enters it."""
        options.setdefault("host", f"host-{name}")
        return Executor(
            self.endpoints,
            namespace=options.pop("namespace", self.namespace),
            name=name,
            on_start=on_start,
            on_stop=on_stop,
            rng=self._rng(name),
            mint=self._id_generator(name),
            **options,
        )

    def router(self, **options: Any) -> Router:
        """Create a router for this cluster. The test must enter it."""
        namespace = options.pop("namespace", self.namespace)
        rng = self._rng(f"router {next(self._ids)}")  # different jitter for each router
        return Router(self.endpoints, namespace=namespace, rng=rng, **options)

    def operator(self, **options: Any) -> Operator:
        """Create an operator for this cluster."""
        return Operator(self.endpoints, rng=self._rng("operator"), **options)

    async def create_namespace(
        self,
        namespace: str,
        *,
        shard_count: int | None = None,
        policy: Mapping[str, object] | None = None,
    ) -> None:
        """Create another namespace: fixed if `shard_count` is given, otherwise open."""
        kind: Any = "open" if shard_count is None else "fixed"
        await self.operator().create_namespace(
            namespace, kind=kind, shard_count=shard_count, policy=policy or QUIET
        )
        if self._node is not None:
            await self._node.close_window(namespace)

    # Placement

    def owners(self, namespace: str | None = None) -> dict[str, str]:
        """Return the coordinator's current mapping of shard keys to executor names."""
        state = None if self._node is None else self._node.state
        namespace_state = None if state is None else state.namespaces.get(self._name(namespace))
        shards = {} if namespace_state is None else namespace_state.shards
        return {key: shard.executor for key, shard in shards.items() if shard.executor is not None}

    async def declare(self, *keys: Key, namespace: str | None = None) -> None:
        """Create shards in an open namespace. They are assigned if an executor has joined."""
        await self.operator().declare_shards(self._name(namespace), keys)
        await self.settle()

    async def place(
        self,
        placement: Mapping[str, str],
        *,
        is_pinned: bool = False,
        namespace: str | None = None,
    ) -> None:
        """Move shards to executors that have joined, and wait until they arrive.

        With `is_pinned`, also pin them there.
        """
        name = self._name(namespace)
        placement = {key_text(key): executor for key, executor in placement.items()}
        if self._shard_count is None:
            await self.declare(*placement, namespace=name)
        operator = self.operator()
        for key, executor in placement.items():
            if is_pinned:
                await operator.pin_shard(name, key, executor, reason=_REASON)
            elif self.owners(name).get(key) != executor:
                await operator.move_shard(name, key, executor, reason=_REASON)
        await self.until(lambda: placement.items() <= self.owners(name).items())
        await self.settle()

    async def move(self, key: Key, to: str, *, namespace: str | None = None) -> None:
        """Hand a shard off to another executor, and wait until it arrives."""
        key = key_text(key)
        name = self._name(namespace)
        await self.operator().move_shard(name, key, to, reason=_REASON)
        await self.until(lambda: self.owners(name).get(key) == to)
        await self.settle()

    # Fault injection

    def drop_heartbeats(self, executor: str) -> None:
        """Drop the executor's heartbeats until `heal`."""
        self.wire.mute(executor)

    def cut(self, executor: str) -> None:
        """Drop all of the executor's requests until `heal`."""
        self.wire.cut(executor)

    def heal(self, executor: str) -> None:
        """Undo `cut` and `drop_heartbeats`."""
        self.wire.heal(executor)

    async def expire(self, executor: str, *, namespace: str | None = None) -> None:
        """Drop the executor's heartbeats until the coordinator expires it, then let it rejoin."""
        name, node = self._name(namespace), self._node
        record = None if node is None else node.state.namespaces[name].executors.get(executor)
        if node is None or record is None:
            raise LookupError(f"there is no executor {executor!r} in {name!r}")
        incarnation = record.incarnation
        self.drop_heartbeats(executor)
        try:
            await self.until(
                lambda: (executor, incarnation) in node.state.namespaces[name].closed,
                within_s=self._time_limit_s,
            )
        finally:
            self.heal(executor)
        await self.settle()

    async def kill(self, executor: str, *, namespace: str | None = None) -> None:
        """End the executor as a crash would: no stop code, `finally` block or save runs.

        Returns at once. Its shards fail over when its lease has expired. The `async with` block
        that has entered the executor goes on, and its end does nothing.

        Tasks that the executor's code has started end with it, so give each executor its own pools
        and locks. A thread cannot be killed, and blocks for ever at its next `wait_for_stop`,
        `in_use` or `may_act`. Sockets stay open, and a write that a database has received may still
        succeed. A new executor may take the same name.
        """
        name = self._name(namespace)
        running = self._executors()
        named = [one for one in running if (one._profile.namespace, one.name) == (name, executor)]  # noqa: SLF001 - part of the kit
        if not named:
            raise LookupError(f"no executor {executor!r} of {name!r} runs with these `endpoints`")
        await kills.kill(named[0], [one for one in running if one is not named[0]])
        await self.settle()

    def down(self) -> None:
        """Take the coordinator down until `up`. Executors' leases keep running out."""
        if self._node is None:
            raise RuntimeError(_NOT_STARTED)
        if self.wire.is_up:
            self._node.consensus.resign()
        self.wire.down()

    def up(self) -> None:
        """Bring the coordinator back with its state. The new leader grants a full lease."""
        if self._node is not None and not self.wire.is_up:
            self._node.consensus.lead()
        self.wire.is_up = True

    async def elect(self, seconds: float = 1.0) -> None:
        """Simulate a leader election that takes `seconds`."""
        await self.begin()
        if self._node is not None:
            self._node.consensus.resign()
            await asyncio.sleep(seconds)
            self._node.consensus.lead()
            await self.settle()

    async def forget(self) -> None:
        """Simulate the loss of all nodes and their data, followed by a new cluster.

        The namespace is recreated with its policy. For one lease it accepts only claims, so
        executors keep the shards that they hold.
        """
        await self.begin()
        if self._node is not None:
            await self._node.stop()
        await self._boot()
        kind: Any = "open" if self._shard_count is None else "fixed"
        await self.operator().create_namespace(
            self.namespace, kind=kind, shard_count=self._shard_count, policy=self._policy
        )

    def _name(self, namespace: str | None) -> str:
        return self.namespace if namespace is None else namespace

    def _rng(self, name: str) -> random.Random:
        return random.Random(f"{self._seed} {name}")

    def _id_generator(self, name: str) -> Callable[[], str]:
        return lambda: f"{name}-{next(self._ids)}"


def _import_advice(error: ImportError) -> str:
    """The wheel always has the package `coordinator`, so only a module of that name can hide it."""
    if (error.name or "").partition(".")[0] != "coordinator":
        return install_advice("server")
    found = importlib.util.find_spec("coordinator")
    path = found and (found.origin or found.submodule_search_locations)
    return f"needs the server's package `coordinator`, which {path} hides. Rename that module."
