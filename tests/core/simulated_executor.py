"""A simulated executor process for `controller_world.World`, with the faults that tests inject.

`World` tests the real controller in virtual time. It sends the heartbeats of these executors from
their fields, and passes them their assignments. Times are in seconds on the world's clock.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from coordinator.core import commands
from coordinator.core.model.reports import HealthReport, ProcessSignals, TaskFailures, TrafficReport
from coordinator.core.model.types import CloseCause, ExecutorProfile, ExecutorStatus
from coordinator.core.state.assignments import Assignment
from tests.core import command_builders as cmd

CLOCK_ERROR = 0.01
"""The difference between clock rates that leases allow for."""
UNDECLARED_CAPACITY = 1.0
"""An executor with this capacity sends heartbeats that declare none."""
NO_TRAFFIC = TrafficReport(0, 0, {}, 0.0, 0, 0.0, {})


@dataclass
class SimExecutor:
    """A simulated executor process. It follows the protocol unless a test injects a fault."""

    name: str
    host: str = ""
    clock_rate: float = 1.0
    """The speed of its clock relative to the world's."""
    incarnation_number: int = 1
    is_alive: bool = True
    is_partitioned: bool = False
    """Running, but partitioned from the coordinator."""
    hangs_stopping: set[str] = field(default_factory=set)
    """Shards whose stop never ends."""
    stopping: tuple[str, ...] = ()
    """What its heartbeats list as stopping."""
    hangs_preparing: set[str] = field(default_factory=set)
    """Shards whose warm-up before a handoff never ends."""
    fails_to_start: set[str] = field(default_factory=set)
    """Shards that it cannot start."""
    starts_slowly: set[str] = field(default_factory=set)
    """Shards that it reports as still starting."""
    task_failures: dict[str, TaskFailures] | None = None
    """What it reports for those of these shards that it runs."""
    runs_tasks: bool = False
    connected: set[str] = field(default_factory=set)
    """Shards that have open connections while it runs them."""
    working: set[str] = field(default_factory=set)
    """Shards with running work. Their stop waits for it."""
    reports_busy: bool = True
    """If False, all work is too young to be reported as `busy`."""
    waiting: set[str] = field(default_factory=set)
    """Shards whose stop waits for running work."""
    work_left_s: float | None = 300.0
    """The time that it reports until it interrupts that work."""
    other_work: int | None = None
    """The number of requests that belong to no shard; None if it never has any."""
    unreachable_since: dict[str, float] | None = None
    """Since when each other executor has not responded; None if it reports no traffic."""
    report_store: Callable[[float], dict[str, Any]] = lambda _now: {}
    """Returns the fields of its traffic that concern its store."""
    report_health: Callable[[float], HealthReport | None] = lambda _now: None
    """Returns the results of its health check."""
    report_process: Callable[[], ProcessSignals | None] = lambda: None
    """Returns the signals of its next heartbeat."""
    crashes_on_start: set[str] = field(default_factory=set)
    """Shards whose start kills the process."""
    keeps_running: set[str] = field(default_factory=set)
    """Shards that it keeps running after acknowledging their stop."""
    restarts_after_s: float | None = None
    """The supervisor's restart delay; None disables restarts."""
    proves_predecessor_dead: bool = False
    """After a restart, it proves with a lock file that its predecessor is dead."""
    crashed_at: float = 0.0
    crash_count: int = 0
    """How often it has crashed, for tests to assert on."""
    # The next six fields are what it declares about itself in its `profile`.
    status: ExecutorStatus = ExecutorStatus.ACTIVE
    back_within_s: float = 0.0
    version: str = ""
    capacity: float = UNDECLARED_CAPACITY
    zone: str = ""
    max_shards: int | None = None
    max_memory: int | None = None
    predecessor_dead: str = ""
    """The incarnation that its heartbeats report as certainly dead, or ""."""
    joining: bool = True
    """True until the first heartbeat of this incarnation is acknowledged."""
    sequence: int = 0
    """Numbers the heartbeats of this incarnation."""
    running: dict[str, int] = field(default_factory=dict)
    """The epoch of each shard that it runs, by key."""
    last_held: dict[str, int] = field(default_factory=dict)
    """The epochs of shards stopped after a lost lease, reported until new assignments arrive."""
    stopped: set[tuple[str, int]] = field(default_factory=set)
    """The keys and epochs that it released or failed to start. It never starts these again."""
    lease_renewed_at: float = float("-inf")
    """When its last acknowledged heartbeat was sent."""
    lease_length_s: float = 0.0
    """The length of the lease that the leader granted for that heartbeat."""
    unrenewed_until: dict[str, float] = field(default_factory=dict)
    """The end of the last lease of each shard that is no longer renewed."""
    next_heartbeat_at: float = 0.0
    close_cause: str = ""
    """Why the leader last refused its heartbeat, or "" if it never did."""

    @property
    def incarnation(self) -> str:
        return f"{self.name}-{self.incarnation_number}"

    @property
    def profile(self) -> ExecutorProfile:
        return ExecutorProfile(
            host=self.host or f"h-{self.name}",
            capacity=self.capacity,
            zone=self.zone,
            max_shards=self.max_shards,
            max_memory=self.max_memory,
            status=self.status,
            back_within_s=self.back_within_s,
            version=self.version,
        )

    @property
    def lease_end(self) -> float:
        """When it considers its lease ended, in the world's time.

        It shortens the lease by a safety margin, and measures it on its own fast or slow clock.
        """
        return self.lease_renewed_at + self.lease_length_s * (1 - CLOCK_ERROR) / self.clock_rate

    def traffic(self, now: float) -> TrafficReport | None:
        """Like a web worker, it reports the executors that have not responded for 2.5 s."""
        if self.unreachable_since is None:
            return None
        ages = {name: now - at for name, at in self.unreachable_since.items() if now - at >= 2.5}
        return TrafficReport(unreachable=ages, **self.report_store(now))

    def has_lease(self, now: float) -> bool:
        return self.is_alive and now < self.lease_end

    def active_keys(self, now: float) -> set[str]:
        """The running shards on which it has a valid lease.

        Those in `keeps_running` are left out, because a test makes them run twice on purpose.
        """
        if not self.has_lease(now):
            return set()
        expired = [key for key, ends_at in self.unrenewed_until.items() if now >= ends_at]
        return set(self.running).difference(expired, self.keeps_running)

    def follow_assignments(
        self, assignments: list[Assignment], now: float
    ) -> commands.Acknowledge | None:
        """Start and stop shards to match the assignments. Return the acknowledgement, if any.

        An assignment's duty is to "run" a shard, to "prepare" (warm up) it, or to "release" it.
        """
        self.last_held.clear()
        releases = {key for key, _epoch, duty in assignments if duty == "release"}
        self.waiting = releases & self.working & self.running.keys()
        for key in self.running.keys() - {key for key, _epoch, _duty in assignments}:
            if key not in self.hangs_stopping | self.keeps_running:
                del self.running[key]
        released: list[tuple[str, int]] = []
        prepared: list[tuple[str, int]] = []
        failed: list[tuple[str, int]] = []
        for key, epoch, duty in assignments:
            if duty == "run" and self.running.get(key) == epoch:
                continue
            is_hung = key in self.running and key in self.hangs_stopping
            if duty == "prepare":
                if key not in self.hangs_preparing:
                    prepared.append((key, epoch))
            elif key in self.waiting:
                continue
            elif is_hung:
                continue  # it can neither release the shard nor start it under a new epoch
            elif duty == "release":
                if key not in self.keeps_running:
                    self.running.pop(key, None)
                self.stopped.add((key, epoch))
                released.append((key, epoch))
            # In the remaining cases, the duty is to run a shard that it has yet to start.
            elif (key, epoch) in self.stopped:
                continue
            elif key in self.crashes_on_start:
                self.crash(now)
                return None
            elif key in self.fails_to_start:
                self.running.pop(key, None)
                self.stopped.add((key, epoch))
                failed.append((key, epoch))
            else:
                self.running[key] = epoch
                self.unrenewed_until.pop(key, None)
        if not (released or prepared or failed):
            return None
        ack = cmd.acknowledge(
            self.name,
            incarnation=self.incarnation,
            released=released,
            prepared=prepared,
            failed=failed,
        )
        return replace(ack, at_ms=0)  # a simulated executor has no wall clock

    def announce_leaving(self, back_within_s: float = 0.0) -> None:
        """Announce a shutdown in an immediate heartbeat."""
        self.status, self.back_within_s = ExecutorStatus.LEAVING, back_within_s
        self.next_heartbeat_at = 0.0

    def start_again(self, version: str = "") -> None:
        """Start a new process under the same name after a clean shutdown."""
        self.status, self.back_within_s = ExecutorStatus.ACTIVE, 0.0
        self.version = version
        self.predecessor_dead = ""
        self._begin_incarnation()

    def restart(self, *, is_proven_dead: bool = False) -> None:
        """Replace the process with a new one of the same name.

        With `is_proven_dead`, the new one reports that the old one has exited, so that it need not
        wait for the old one's lease.
        """
        self.predecessor_dead = self.incarnation if is_proven_dead else ""
        self._begin_incarnation()

    def restart_if_due(self, now: float) -> None:
        """Act as the supervisor, which restarts a dead process after `restarts_after_s`."""
        if self.is_alive or self.restarts_after_s is None:
            return
        if now - self.crashed_at >= self.restarts_after_s:
            self.restart(is_proven_dead=self.proves_predecessor_dead)

    def _begin_incarnation(self) -> None:
        """Begin the next incarnation, without shards or a lease."""
        self.incarnation_number += 1
        self.joining, self.is_alive = True, True
        self.running, self.unrenewed_until, self.stopped = {}, {}, set()
        self.lease_renewed_at, self.sequence, self.next_heartbeat_at = float("-inf"), 0, 0.0
        self.hangs_stopping, self.hangs_preparing = set(), set()

    def crash(self, now: float) -> None:
        self.is_alive, self.crashed_at = False, now
        self.crash_count += 1
        self.running.clear()

    def stop_on_lease_loss(self) -> None:
        """Stop every shard, including hung ones, because the lease expired."""
        self.last_held |= self.running
        self.running.clear()

    def handle_refusal(self, cause: str) -> None:
        """React to a refused heartbeat: join again if the lease expired, or else exit."""
        self.close_cause = cause
        self.stop_on_lease_loss()
        if cause == CloseCause.EXPIRED:
            self.predecessor_dead = ""
            self._begin_incarnation()
        else:
            self.is_alive = False
