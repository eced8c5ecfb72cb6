"""Creates an executor's components and connects them to each other.

The executor's parts call each other in both directions, and imports show only one of them. This
module passes the callbacks for the other direction to their constructors. Optional parts register
later as a `Participant`.
"""

import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from shard_coordinator._support.clock import wall_clock_for
from shard_coordinator.executor.crashes.name_lock import NameLock
from shard_coordinator.executor.loads.process_monitor import BacklogCallback, ProcessMonitor
from shard_coordinator.executor.loads.recorded_load import RecordedLoad
from shard_coordinator.executor.loads.sampling import LoadSampler, LoadsCallback
from shard_coordinator.executor.loads.shard_reports import ShardReports
from shard_coordinator.executor.runs.code import ShardCode
from shard_coordinator.executor.runs.tasks import FINISH_TIMEOUT_S
from shard_coordinator.executor.session.assignments import AckSender, AssignmentPoller
from shard_coordinator.executor.session.heartbeats import HeartbeatSender
from shard_coordinator.executor.session.idle_offers import IdleOffers
from shard_coordinator.executor.session.profile import ExecutorProfile
from shard_coordinator.executor.session.retirement import RetirementReporter
from shard_coordinator.executor.session.start_reports import StartReporter
from shard_coordinator.executor.shards.failures import FailureLog
from shard_coordinator.executor.shards.idle_ends import IdleEnds
from shard_coordinator.executor.shards.runner import ShardRunner
from shard_coordinator.executor.shards.wakes import Wakes
from shard_coordinator.network.connection import Connection
from shard_coordinator.ownership.activity import Activity
from shard_coordinator.ownership.lease import LeaseState
from shard_coordinator.ownership.load import LoadRecorder
from shard_coordinator.ownership.participants import Participants
from shard_coordinator.wire.traffic import Traffic

_MOVE_COST_MAX_S: Final = 86_400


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

    def timeouts_of_failing_key(key: str, epoch: int) -> tuple[float, float]:
        """Return the timeout of any shard, and that of one that has never started. 0 is none."""
        if runner.is_kept(key):
            return 0.0, 0.0
        # The leader would take a failed restart for a shard that has never started, and remember
        # that. It gets the timeout with the next failure, which is in another assignment.
        if runner.may_be_restart(epoch):
            return 0.0, 0.0
        idle_s = ttl_s if (ttl_s := runner.idle_ttl_s or 0.0) < math.inf else 0.0
        new_s = max((one.new_timeout_s for one in participants), default=0.0)
        if any(one.stores_all_state for one in participants) and not wakes.sources:
            return idle_s, new_s
        # A shard that has run code may have work left, which only its next start can find.
        return 0.0, min(filter(None, (idle_s, new_s)), default=0.0)

    def send_heartbeat() -> None:
        heartbeats.send_now()

    def allow_time_to_save() -> None:
        # A health check causes moves just when saves may fail, so those moves must be able to wait.
        if heartbeats.body.health_check is not None:
            runner.waits.extend(FINISH_TIMEOUT_S)

    participants = Participants(on_state_open=allow_time_to_save)
    recorded = None
    if sources.recorder is not None:
        recorded = RecordedLoad(
            sources.recorder, profile.namespace, profile.capacity, sources.cpu_limit, participants
        )

    def may_confirm_stops() -> bool:
        """After a lost lease, a confirmation could reach a cluster that has lost later runs."""
        return heartbeats.response.accepts_clean_stops and runner.state is not LeaseState.LOST

    loads = LoadSampler(sources.loads)
    wakes = Wakes(clock, lambda: heartbeats.response, wall_clock_for(connection.endpoints))
    acks = AckSender(
        profile,
        connection,
        incarnation=incarnation,
        timeouts_s=timeouts_of_failing_key,
        may_confirm=may_confirm_stops,
        wakes=wakes,
        clock=clock,
        rng=rng,
        on_closed=send_heartbeat,  # which confirms that the incarnation is closed, and rejoins
    )
    runner = ShardRunner(
        profile.namespace,
        code,
        FailureLog(clock, rng, report_now=send_heartbeat),
        participants,
        ends=IdleEnds(wakes, clock, acks.add),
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
            participants=participants,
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
    wakes.shards_can_end = lambda: retirements.ends_idle_shards
    wakes.awaits_code = lambda: code.has_task_or_generator and not runner.lookups.started()
    offers = IdleOffers(
        profile, connection, runner, heartbeats=heartbeats, retirements=retirements, clock=clock
    )
    return Components(
        profile, connection, runner, heartbeats, poller, starts, acks, retirements, offers, loads
    )
