"""Runs an executor's join and its exit: what starts and ends, and in which order."""

import asyncio
import contextlib
import logging
import platform
from collections.abc import Callable, Coroutine
from typing import Any, Final, NamedTuple

from shard_coordinator import errors
from shard_coordinator._support import signals as exit_signals
from shard_coordinator._support.frameworks.calls import keep_repairing
from shard_coordinator._support.green_threads import record_loop_thread
from shard_coordinator._support.thread_gate import thread_gate
from shard_coordinator._support.user_code.exits import exit_postponed, note_exit_handlers
from shard_coordinator._support.user_code.run_context import release_hooks, retain_hooks
from shard_coordinator.executor.background import BackgroundTasks
from shard_coordinator.executor.calls.service import CallService
from shard_coordinator.executor.components import Components
from shard_coordinator.executor.crashes.name_lock import MachineLock
from shard_coordinator.executor.crashes.siblings import SiblingWatcher
from shard_coordinator.executor.crashes.task_lock import TaskLock, take_task_lock
from shard_coordinator.executor.forks import ForkGuard
from shard_coordinator.executor.generator_file import GeneratorFile
from shard_coordinator.executor.health.monitor import HealthMonitor
from shard_coordinator.executor.health.report import Health
from shard_coordinator.executor.health.server import HealthServer
from shard_coordinator.executor.jobs.scheduler import Scheduler
from shard_coordinator.executor.joining import wait_for_join
from shard_coordinator.executor.key_lists.complete import CompleteList
from shard_coordinator.executor.key_lists.idle_hint import explain_idleness
from shard_coordinator.executor.lifecycle import Lifecycle, Phase
from shard_coordinator.executor.loads.container_memory import own_container
from shard_coordinator.executor.options import ExecutorSettings
from shard_coordinator.executor.runs.code import ShardCode
from shard_coordinator.executor.session.health_check import HealthCheck
from shard_coordinator.executor.session.loop_watchdog import LoopWatchdog
from shard_coordinator.executor.session.memory_monitor import MemoryMonitor, create_monitor
from shard_coordinator.executor.shutdown import GracefulShutdown
from shard_coordinator.executor.state_file import StateFile
from shard_coordinator.executor.states import ShardStates
from shard_coordinator.network.transport import is_in_process
from shard_coordinator.routing.router import Router

_log: Final = logging.getLogger("shard_coordinator.executor")


class Listing(NamedTuple):
    """The executor's `keys`, and the router through which they get their shards."""

    keys: CompleteList
    router: Router

    async def follow(self) -> None:
        """Keep the shards in line with the keys, until cancelled."""
        async with self.router:
            await self.keys.run()


class Membership:
    """One executor's time in its namespace. `Executor` creates the parts, and this runs them."""

    def __init__(
        self,
        settings: ExecutorSettings,
        components: Components,
        lifecycle: Lifecycle,
        *,
        code: ShardCode,
        states: ShardStates[Any] | None,
        scheduler: Scheduler,
        calls: CallService,
        listing: Listing | None,
        health: HealthMonitor,
        report_health: Callable[[], Health],
        health_check: HealthCheck | None,
        forks: ForkGuard,
        shutdown: GracefulShutdown,
        clock: Callable[[], float],
        is_simulated: bool,
        may_lock_by_default: bool,
    ) -> None:
        self._settings: Final = settings
        self._components: Final = components
        self._lifecycle: Final = lifecycle
        self._code: Final = code
        self._states: Final = states
        self._scheduler: Final = scheduler
        self.calls: Final = calls
        self._listing: Final = listing
        self._health: Final = health
        self._report_health: Final = report_health
        self._health_check: Final = health_check
        self._forks: Final = forks
        self._shutdown: Final = shutdown
        self._clock: Final = clock
        self._is_simulated: Final = is_simulated
        self._may_lock_by_default: Final = may_lock_by_default
        self._profile: Final = components.profile
        self._tasks: Final = BackgroundTasks(components.runner.pacer, self.fail)
        self._undo: Final = contextlib.ExitStack()

    async def join(self) -> None:
        """Start the parts, and wait for the first acknowledged heartbeat. An error ends them."""
        if self._scheduler.jobs:
            self._scheduler.attach()
        self._forks.separate_from_parent()  # a server in C may fork without Python's hooks
        memory = self._watch_memory()
        self._take_port_and_lock()
        self._health.attach()
        self._undo.callback(self._health.detach)
        record_loop_thread()
        note_exit_handlers()
        self._lifecycle.begin_join()
        self._forks.bind_to_process()
        retain_hooks()
        self._undo.callback(release_hooks, asyncio.get_running_loop())
        if not self._is_simulated:
            self._protect_lease()
            self._tasks.spawn(keep_repairing())
        try:
            timeout_s, began_at = self._settings.join_timeout_s, asyncio.get_running_loop().time()
            await self.calls.open(timeout_s, self._tasks, is_simulated=self._is_simulated)
            self._spawn_session(memory)
            await wait_for_join(self._components, self._lifecycle, timeout_s, began_at)
        except BaseException:
            await self._shut_down(self._shutdown.stop_all())  # shards may have started already
            raise
        if self._listing is not None:
            self._tasks.spawn(self._listing.follow())
        elif not (self._profile.address or self.calls.has_methods or self._is_simulated):
            # With any of these, lookups create the shards.
            self._tasks.spawn(explain_idleness(self._profile.namespace, self._components))
        if self._scheduler.jobs:
            self._tasks.spawn(self._scheduler.run())
        self._lifecycle.phase = Phase.RUNNING

    def call_at_close(self, callback: Callable[[], object]) -> None:
        """Have `close` call the function."""
        self._undo.callback(callback)

    def _spawn_session(self, memory: MemoryMonitor | None) -> None:
        for work in (
            self._check_file_and_send_heartbeats(),
            self._components.poller.run(),
            self._components.starts.run(),
            self._components.acks.run(),
            self._components.retirements.run(),
            self._components.offers.run(),
            self._components.runner.watch_lease(),
            self._components.loads.run(
                lambda: self._components.heartbeats.interval_s,
                self._components.runner.observe_lease,
            ),
        ):
            self._tasks.spawn(work)
        if self.calls.port is not None:
            self._tasks.spawn(self.calls.port.watch_links())
        if self._health_check is not None:
            self._tasks.spawn(self._health_check.run())
        if memory is not None:
            self._tasks.spawn(memory.run(self._components.heartbeats, self._components.retirements))
        if isinstance(lock := self._components.lock, MachineLock):
            siblings = SiblingWatcher(
                self._profile.namespace,
                lock,
                self._components.connection,
                clock=self._clock,
                interval_s=lambda: self._components.heartbeats.interval_s,
            )
            self._tasks.spawn(siblings.run())
        if isinstance(lock, TaskLock):
            self._tasks.spawn(lock.keep_restoring())

    async def _check_file_and_send_heartbeats(self) -> None:
        late = GeneratorFile(self._profile, self._components, self._clock, self._tasks.spawn)
        self._components.runner.participants.check_stores = late.admit
        if self._states is not None:
            check = StateFile(self._states.file_marks, self._components, self._clock)
            if await check.begin(self._profile):
                self._tasks.spawn(check.run())
        await self._components.heartbeats.run()

    def _watch_memory(self) -> MemoryMonitor | None:
        if (limit := self._settings.memory_limit) is None:
            if self._profile.max_memory is None and not self._is_simulated:
                self._components.heartbeats.body.container = own_container()
            return None
        namespace, runner = self._profile.namespace, self._components.runner
        monitor = create_monitor(
            limit, namespace, runner, self._clock, is_simulated=self._is_simulated
        )
        if monitor is not None:
            self._profile.max_memory, runner.memory = monitor.ceiling, monitor
        return monitor

    def _protect_lease(self) -> None:
        runner, clock = self._components.runner, self._clock
        watchdog = LoopWatchdog(self._profile.namespace, runner, clock)
        runner.loop_notice = watchdog.notice
        self._undo.callback(watchdog.close)
        self._undo.enter_context(
            thread_gate.protecting(lambda by_s: runner.lease.is_renewal_due(clock() - by_s))
        )

    def _take_port_and_lock(self) -> None:
        with contextlib.ExitStack() as undo:
            if self._settings.health_address is not None:
                undo.callback(
                    HealthServer(self._settings.health_address, self._report_health).close
                )
            self._take_lock()
            self._undo.push(undo.pop_all())

    def _take_lock(self) -> None:
        heartbeats, endpoints = self._components.heartbeats, self._components.connection.endpoints
        is_supported = platform.system() == "Linux" and not any(map(is_in_process, endpoints))
        if heartbeats.lock is not None:
            heartbeats.lock.take()
        elif self._components.runner.runs_tasks and self._may_lock_by_default and is_supported:
            heartbeats.lock = take_task_lock(endpoints, self._profile.namespace, self._profile.name)

    async def leave(self, back_within_s: float | None) -> None:
        """Hand off or stop the shards, and close. Later calls wait for the first one."""
        if self._lifecycle.phase in (Phase.LEAVING, Phase.LEFT):
            await self._lifecycle.wait_until_left()
            return
        self._lifecycle.phase = Phase.LEAVING
        self._code.is_leaving = True
        exit_signals.hold(self)
        try:
            with exit_postponed():
                async with self._lifecycle.until_aborted():
                    await self._shut_down(self._shutdown.run(back_within_s))
        finally:
            self._lifecycle.end_leave()
            exit_signals.release(self)

    async def _shut_down(self, stops: Coroutine[object, object, None]) -> None:
        """Await `stops`, deregister and cancel the background tasks."""
        if self._health_check is not None:
            self._health_check.stop()
        try:
            await stops
            await self._scheduler.write_last_records()
            # Deregister even when superseded or evicted: the next owner is waiting for it.
            failure = self._lifecycle.failure
            should_deregister = failure is None or isinstance(failure, errors.IncarnationClosed)
            if should_deregister and self._components.heartbeats.joined.is_set():
                await self._tasks.cancel()
                await self._shutdown.deregister()
        finally:
            if not self._lifecycle.is_aborted:
                await self.close()

    def fail(self, error: Exception) -> None:
        """End the executor: revoke all shards and cancel the `with` block."""
        if self._lifecycle.failure is not None:
            return
        self._lifecycle.failure = error
        _log.error("executor_ended executor=%s error=%s", self._profile.name, error)
        self._components.runner.close_incarnation(keeps_expiry=True)
        self._lifecycle.announce_failure()

    async def close(self) -> None:
        """Revoke the shards that are left, and release everything that `join` has taken."""
        runner = self._components.runner
        with self._undo:
            for participant in runner.participants:
                participant.close()
            runner.revoke_all()  # first, because the awaits below can be cancelled
            await self._tasks.cancel()
            all_stopped = not runner.reconciler.live_count or self._lifecycle.is_aborted
            await runner.close()
            await self.calls.close(is_killed=self._lifecycle.is_aborted)
            await self._scheduler.close()
            await self._components.connection.close()
            if all_stopped and self._components.lock is not None:
                self._components.lock.close()  # otherwise the lock is held until the process exits
