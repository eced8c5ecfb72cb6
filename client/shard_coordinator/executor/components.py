"""Creates an executor's components and connects them to each other.

The executor's parts call each other in both directions, and imports show only one of them. This
module sets every callback in the other direction. `build_components` passes them to constructors.
Parts that are optional, or created later, are added by the `connect_*` methods.
"""

import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from shard_coordinator.executor.crashes.name_lock import NameLock
from shard_coordinator.executor.loads.container_memory import ContainerMemory
from shard_coordinator.executor.loads.job_slots import JobSlots
from shard_coordinator.executor.loads.process_monitor import BacklogCallback, ProcessMonitor
from shard_coordinator.executor.loads.recorded_load import RecordedLoad
from shard_coordinator.executor.loads.request_slots import RequestSlots
from shard_coordinator.executor.loads.sampling import LoadSampler, LoadsCallback
from shard_coordinator.executor.loads.shard_reports import ShardReports
from shard_coordinator.executor.runs.code import ShardCode
from shard_coordinator.executor.runs.tasks import FINISH_TIMEOUT_S
from shard_coordinator.executor.session.assignments import AckSender, AssignmentPoller
from shard_coordinator.executor.session.health_check import HealthCheck
from shard_coordinator.executor.session.heartbeats import HeartbeatSender
from shard_coordinator.executor.session.idle_offers import IdleOffers
from shard_coordinator.executor.session.loop_watchdog import LoopWatchdog
from shard_coordinator.executor.session.memory_monitor import MemoryMonitor
from shard_coordinator.executor.session.profile import ExecutorProfile
from shard_coordinator.executor.session.retirement import RetirementReporter
from shard_coordinator.executor.session.start_reports import StartReporter
from shard_coordinator.executor.shards.failures import FailureLog
from shard_coordinator.executor.shards.runner import ShardRunner
from shard_coordinator.executor.shards.shard_run import ScheduledJobs
from shard_coordinator.network.connection import Connection
from shard_coordinator.ownership.activity import Activity
from shard_coordinator.ownership.lease import LeaseState
from shard_coordinator.ownership.load import LoadRecorder
from shard_coordinator.wire.protocol import Failures, KeyListReport
from shard_coordinator.wire.traffic import Traffic

_MOVE_COST_MAX_S: Final = 86_400


class Refusal(Protocol):
    """A check whose failure makes the executor take no shards."""

    on_change: Callable[[], object]

    def refusal(self) -> str:
        """Return the reason, or ""."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WebWorker:
    """What a web worker gives to each of its executors. It outlasts one that is evicted."""

    is_kept: Callable[[str], bool]  # whether `always` lists a key
    warning: Callable[[], str]
    new_timeout_s: float  # after which a key that has never started ends; 0 for never
    health_check: HealthCheck | None
    unhealthy_requests_s: float  # what a move gives requests while that check fails
    file_check: Refusal | None
    slots: tuple[RequestSlots, Callable[[], float]] | None  # with the wait that a move needs
    stored_move_wait_s: Callable[[], float] | None  # None unless a `Stored` is all the state


@dataclass(frozen=True, slots=True)
class Components:
    """The internal components of one executor."""

    profile: ExecutorProfile
    connection: Connection
    runner: ShardRunner
    heartbeats: HeartbeatSender
    poller: AssignmentPoller
    starts: StartReporter
    acks: AckSender
    retirements: RetirementReporter
    offers: IdleOffers
    loads: LoadSampler

    @property
    def lock(self) -> NameLock | None:
        """The lock that proves this process's exit."""
        return self.heartbeats.lock

    def connect_task(self) -> None:
        """Declare that each shard runs a task, for whose work its stop waits."""
        self.runner.waits.extend(FINISH_TIMEOUT_S)
        self.heartbeats.body.runs_tasks = True

    def connect_lock(self, lock: NameLock | None) -> None:
        """Prove this process's exit with a lock that was taken on entry."""
        self.heartbeats.lock = lock

    def connect_container(self, container: ContainerMemory | None) -> None:
        """Report the container's memory, which is measured from the entry on."""
        self.heartbeats.body.container = container

    def connect_jobs(
        self,
        jobs: ScheduledJobs,
        failures: Callable[[], dict[str, Failures]],
        backlog: Callable[[], int],
        slots: JobSlots | None,
    ) -> None:
        """Add scheduled jobs, which are registered only after the components were created."""
        self.runner.jobs = jobs
        self.runner.failures.is_in_use = True
        self.runner.failures.of_jobs = failures
        self.heartbeats.body.runs_tasks = True
        self.heartbeats.monitor.job_backlog = backlog
        self.heartbeats.monitor.job_slots = slots

    def connect_key_list(
        self,
        *,
        may_start: Callable[[str], bool],
        warning: Callable[[], str],
        notice: Callable[[], str],
        report: Callable[[], KeyListReport | None],
        on_response: Callable[[KeyListReport, list[str]], None],
    ) -> None:
        """Let the list of `Executor(keys=...)` decide which shards run, and report it."""
        self.runner.reconciler.may_start = may_start
        self.runner.is_kept = lambda _key: True
        self.heartbeats.body.warning = warning
        self.heartbeats.body.list_notice = notice
        self.heartbeats.body.key_list = report
        self.heartbeats.body.on_key_list_response = on_response

    def connect_web_worker(self, worker: WebWorker) -> None:
        """Add what the middleware knows about its keys, its requests and its store."""
        body = self.heartbeats.body
        self.runner.is_kept = worker.is_kept
        body.warning = worker.warning
        self.acks.new_timeout_s = worker.new_timeout_s
        if worker.health_check is not None:
            self.connect_health_check(worker.health_check, requests_s=worker.unhealthy_requests_s)
        if (check := worker.file_check) is not None:
            body.refusal, check.on_change = check.refusal, self.heartbeats.send_now
        if worker.slots is not None:
            self.connect_request_slots(*worker.slots)
        if worker.stored_move_wait_s is not None:
            self.retirements.is_state_stored = True
            self.add_move_wait(worker.stored_move_wait_s)

    def connect_health_check(self, check: HealthCheck, *, requests_s: float = math.inf) -> None:
        """Report the check's results. While it fails, a move gives requests only `requests_s`."""

        def follow() -> None:
            self.runner.waits.set_unhealthy(check.failing_since, requests_s)
            self.heartbeats.send_now()

        # The check causes moves just when saves may fail, so those moves must be able to wait.
        self.runner.stores.on_open = lambda: self.runner.waits.extend(FINISH_TIMEOUT_S)
        self.heartbeats.body.health_check, check.on_change = check, follow
        follow()

    def connect_memory(self, monitor: MemoryMonitor) -> None:
        """Declare the ceiling of `memory_limit`, and let its monitor set the shards' sizes."""
        self.profile.max_memory = monitor.ceiling
        self.runner.memory = monitor

    def connect_request_slots(self, slots: RequestSlots, move_wait_s: Callable[[], float]) -> None:
        """Report the slots of a web worker, and let its moves wait longer while it has a queue."""
        monitor = self.heartbeats.monitor
        monitor.request_slots, slots.on_change = slots, self.heartbeats.send_now
        if monitor.recorded is not None:
            monitor.recorded.slots = slots
        self.add_move_wait(move_wait_s)

    def add_move_wait(self, move_wait_s: Callable[[], float]) -> None:
        """Let a move hold new requests for as long as this function says, or an earlier one."""
        waits, stops, earlier = self.runner.waits, self.runner.stops, self.runner.waits.move_wait_s
        # Heartbeats do not report that wait, so it counts toward the time for the release.
        waits.move_wait_s = lambda: max(earlier(), min(move_wait_s(), stops.release_timeout_s / 3))

    def end_messages_at(self, at: float, backlogs_at: float = math.inf) -> None:
        """Let no WebSocket's message delay a stop beyond `at`, nor a backlog beyond its time."""
        self.runner.waits.messages_end_at, self.runner.waits.backlogs_end_at = at, backlogs_at

    def connect_watchdog(self, watchdog: LoopWatchdog) -> None:
        """Report what the watchdog finds. It is created once the event loop runs."""
        self.runner.loop_notice = watchdog.notice


@dataclass(frozen=True, slots=True)
class LoadSources:
    """User-supplied sources of load data, in addition to the shard handles."""

    loads: LoadsCallback | None = None
    recorder: LoadRecorder | None = None
    backlog: BacklogCallback | None = None
    cpu_limit: Callable[[], float] | None = None  # None if the process is simulated
    move_cost_s: float = 0.0

    def __post_init__(self) -> None:
        if self.loads is not None and self.recorder is not None:
            raise ValueError("pass either `loads` or `recorder`, not both")
        cost_s = self.move_cost_s
        if not (isinstance(cost_s, int | float) and 0.0 <= cost_s <= _MOVE_COST_MAX_S):
            raise ValueError(
                f"move_cost_s must be a number of seconds from 0 to {_MOVE_COST_MAX_S},"
                f" got {cost_s!r}"
            )


def build_components(
    profile: ExecutorProfile,
    code: ShardCode,
    connection: Connection,
    sources: LoadSources,
    *,
    clock: Callable[[], float],
    rng: random.Random,
    mint: Callable[[], str],
    lock: NameLock | None,
    concurrency_max: int,
    finish_timeout_s: float | None,
    idle_timeout_s: float | None,
    min_idle_s: float | None,
    other_work: Activity | None,
    traffic: Callable[[], Traffic] | None,
    on_lease_state: Callable[[LeaseState], object],
    on_error: Callable[[Exception], object],
) -> Components:
    """Create the components without starting their tasks."""

    def incarnation() -> str:
        return heartbeats.incarnation

    def timeout_of_failing_key(key: str, epoch: int) -> float | None:
        if runner.is_kept(key):
            return None
        # The leader would take a failed restart for a shard that has never started, and remember
        # that. It gets the timeout with the next failure, which is in another assignment.
        if runner.may_be_restart(epoch):
            return None
        timeout_s = runner.idle_ttl_s or 0.0
        return timeout_s if timeout_s < math.inf else 0.0

    def send_heartbeat() -> None:
        heartbeats.send_now()

    recorded = None
    if sources.recorder is not None:
        recorded = RecordedLoad(
            sources.recorder, profile.namespace, profile.capacity, sources.cpu_limit
        )

    def may_confirm_stops() -> bool:
        """After a lost lease, a confirmation could reach a cluster that has lost later runs."""
        return heartbeats.response.accepts_clean_stops and runner.state is not LeaseState.LOST

    loads = LoadSampler(sources.loads)
    acks = AckSender(
        profile,
        connection,
        incarnation=incarnation,
        idle_timeout_s=timeout_of_failing_key,
        may_confirm=may_confirm_stops,
        rng=rng,
        on_closed=send_heartbeat,  # which confirms that the incarnation is closed, and rejoins
    )
    runner = ShardRunner(
        profile.namespace,
        code,
        FailureLog(clock, rng, report_now=send_heartbeat),
        clock=clock,
        concurrency_max=concurrency_max,
        finish_timeout_s=finish_timeout_s,
        idle_timeout_s=idle_timeout_s,
        on_waiting=send_heartbeat,
        acknowledge=acks.add,
        may_continue=lambda: heartbeats.may_continue(),  # noqa: PLW0108 - defined below
        on_lease_state=on_lease_state,
        on_error=on_error,
    )
    heartbeats = HeartbeatSender(
        profile,
        connection,
        runner,
        clock=clock,
        rng=rng,
        mint=mint,
        lock=lock,
        monitor=ProcessMonitor(
            clock,
            sources.backlog,
            recorded=recorded,
            paused_s=lambda: runner.pacer.paused_s,
            move_cost_s=sources.move_cost_s,
        ),
        reports=ShardReports(runner, loads, None if recorded is None else recorded.take),
        other_work=other_work,
        traffic=traffic,
        on_rejoin=acks.clear,
    )
    starts = StartReporter(runner, heartbeats, clock)
    poller = AssignmentPoller(
        profile,
        connection,
        runner,
        incarnation=incarnation,
        clock=clock,
        rng=rng,
        on_closed=send_heartbeat,
        on_assigned=starts.watch,
    )
    retirements = RetirementReporter(
        profile,
        connection,
        runner,
        incarnation=incarnation,
        min_idle_s=min_idle_s,
        clock=clock,
    )
    offers = IdleOffers(
        profile, connection, runner, heartbeats=heartbeats, retirements=retirements, clock=clock
    )
    return Components(
        profile, connection, runner, heartbeats, poller, starts, acks, retirements, offers, loads
    )
