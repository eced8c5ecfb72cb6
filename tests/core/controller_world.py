"""Runs a real controller and state machine against simulated executors, in virtual time.

Each executor's clock runs at its own rate, within the error that leases allow for. Every tick
checks that no two executors may run the same shard.

The controller is the leader's decision code: each `step` returns commands for the state machine.
Its soft state is what the leader keeps only in memory, such as leases and loads. A claim window is
the time after a loss of state in which executors report what they run. A release is overdue if the
owner did not stop the shard in time; the leader then no longer renews that shard's lease.
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Self, TypeVar

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.controller.fleet import build_fleet
from coordinator.core.controller.membership import close_command, join_command
from coordinator.core.model.policy import BalancerMode, Policy
from coordinator.core.model.types import (
    Claim,
    CloseCause,
    ExecutorProfile,
    ExecutorStatus,
    NamespaceKind,
)
from coordinator.core.planner import run_to_completion
from coordinator.core.queries.status import gather_balance_status
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.claims import chunk_claims, rejected_claims
from coordinator.core.tracking.heartbeat import Heartbeat, RequiredAction
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import EPOCH_BASE, close_claim_window, state_without_namespaces
from tests.core.command_builders import NS
from tests.core.invariants import invariant_violations

_Sent = TypeVar("_Sent")

TICK_S = 0.1
CLOCK_ERROR = 0.01
EPOCHS_PER_CLUSTER = 1_000_000
"""More epochs than any test uses, so that a new cluster starts above the previous one."""
WALL_MS = 1_700_000_000_000


@dataclass(frozen=True)
class ReportedShard:
    """One shard in a heartbeat."""

    epoch: int
    load: float | None


@dataclass
class SimExecutor:
    """A simulated executor process. It follows the protocol unless a test injects a fault."""

    name: str
    host: str = ""
    rate: float = 1.0
    """The speed of its clock."""
    incarnation_number: int = 1
    is_alive: bool = True
    is_partitioned: bool = False
    """Running, but partitioned from the coordinator."""
    hangs_stopping: set[str] = field(default_factory=set)
    """Shards whose stop (or warm-up) never ends."""
    fails_to_start: set[str] = field(default_factory=set)
    """Shards that it cannot start."""
    starts_slowly: set[str] = field(default_factory=set)
    """Shards that it reports as still starting."""
    connected: set[str] = field(default_factory=set)
    """Shards that have open connections while it runs them."""
    crashes_on_start: set[str] = field(default_factory=set)
    """Shards whose start kills the process."""
    keeps_running: set[str] = field(default_factory=set)
    """Shards that it keeps running after acknowledging their stop."""
    restarts_after_s: float | None = None
    """The supervisor's restart delay; None disables restarts."""
    proves_predecessor_dead: bool = False
    """After a restart, it proves with a lock file that its predecessor is dead."""
    died_at: float = 0.0
    deaths: int = 0
    status: ExecutorStatus = ExecutorStatus.ACTIVE
    back_within_s: float = 0.0
    version: str = ""
    capacity: float = 1.0
    """The default of 1.0 is sent as an undeclared capacity."""
    zone: str = ""
    max_shards: int | None = None
    predecessor_dead: str = ""
    """The incarnation that its heartbeats report as certainly dead, or ""."""
    joining: bool = True
    """True until the first heartbeat of this incarnation is acknowledged."""
    sequence: int = 0
    running: dict[str, int] = field(default_factory=dict)
    """The epoch of each shard that it runs, by key."""
    last_held: dict[str, int] = field(default_factory=dict)
    """Shards stopped after a lost lease, kept until the next assignments arrive."""
    stopped: set[tuple[str, int]] = field(default_factory=set)
    """The keys and epochs that it released or failed to start. It never starts these again."""
    sent_at: float = float("-inf")
    """When its last acknowledged heartbeat was sent."""
    lease_length_s: float = 0.0
    """The length of the lease that the leader granted for that heartbeat."""
    ends_at: dict[str, float] = field(default_factory=dict)
    """The end of the last lease of each shard that is no longer renewed."""
    next_heartbeat_at: float = 0.0
    close_cause: str = ""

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
            status=self.status,
            back_within_s=self.back_within_s,
            version=self.version,
        )

    @property
    def lease_end(self) -> float:
        """The world's time at which its own clock, less a safety margin, ends the lease."""
        return self.sent_at + self.lease_length_s * (1 - CLOCK_ERROR) / self.rate

    def may_act(self, key: str, now: float) -> bool:
        """Whether the process is alive, and neither its lease nor that of the shard has ended."""
        return self.is_alive and now < min(self.lease_end, self.ends_at.get(key, self.lease_end))

    def has_lease(self, now: float) -> bool:
        """Whether its lease is valid. No shard has the key "", so no shard's deadline applies."""
        return self.may_act("", now)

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
        """The process ends and a new one begins under the same name."""
        self.predecessor_dead = self.incarnation if is_proven_dead else ""
        self._begin_incarnation()

    def _begin_incarnation(self) -> None:
        """Begin the next incarnation, without shards or a lease."""
        self.incarnation_number += 1
        self.joining, self.is_alive = True, True
        self.running, self.ends_at, self.stopped = {}, {}, set()
        self.sent_at, self.sequence, self.next_heartbeat_at = float("-inf"), 0, 0.0
        self.hangs_stopping = set()

    def crash(self, now: float) -> None:
        """Crash the process."""
        self.is_alive, self.died_at = False, now
        self.deaths += 1
        self.running.clear()

    def stop_on_lease_loss(self) -> None:
        """Stop every shard, including hung ones, because the lease expired."""
        self.last_held |= self.running
        self.running.clear()

    def handle_closed(self, cause: str) -> None:
        """React to a refused heartbeat: join again if the lease expired, or else exit."""
        self.close_cause = cause
        self.stop_on_lease_loss()
        if cause == CloseCause.EXPIRED:
            self.predecessor_dead = ""
            self._begin_incarnation()
        else:
            self.is_alive = False


class World:
    """One leader and its executors, named e1, e2 and so on.

    `load_of` gives a shard's reported load by key; None reports no load. With `is_recovering`,
    the namespace starts with an open claim window. `controller` is None while there is no leader.
    """

    def __init__(
        self,
        *,
        executors: int = 3,
        shards: int = 12,
        policy: Policy | None = None,
        kind: NamespaceKind = NamespaceKind.FIXED,
        load_of: Callable[[str], float | None] = lambda _key: 1.0,
        is_recovering: bool = False,
    ) -> None:
        self.state: ClusterState = state_without_namespaces()
        count = shards if kind is NamespaceKind.FIXED else 0
        self.state.apply(cmd.create_namespace(kind, shard_count=count, policy=policy or Policy()))
        if not is_recovering:
            close_claim_window(self.state)
        if kind is NamespaceKind.OPEN:
            self.state.apply(cmd.declare_shards(*map(str, range(shards))))
        self.now = 100.0
        self.load_of = load_of
        self.shard_memory: dict[str, int] = {}
        """The memory that shards report, by key."""
        self.executors: dict[str, SimExecutor] = {}
        self.controller: Controller | None = Controller(self.state, self.now)
        self.wake_at = self.now
        """When the controller asked to be stepped next."""
        self.loss_rng: random.Random | None = None
        """If set, randomly loses commands and their outcomes."""
        self.acks: list[commands.Acknowledge] = []
        """Every acknowledgement sent, for replaying later."""
        self.steps = 0
        """How often the controller has been stepped."""
        self.max_steps_per_tick = 0
        """Most steps within one tick."""
        self.command_log: list[tuple[float, commands.Command, commands.Outcome]] = []
        """Each applied command of the controller, with its time and outcome."""
        self.owner_changes: list[tuple[float, str, str | None]] = []
        """Each change of an owner: when, which shard, to whom."""
        self.state_losses = 0
        """How often the cluster has lost its state."""
        self._owners: dict[str, str | None] = {}
        self._revision_at_last_step = -1
        """The state's next revision after the last step. A change wakes the controller."""
        for number in range(1, executors + 1):
            self.add_executor(f"e{number}")

    # Queries.

    @property
    def namespace(self) -> NamespaceState:
        return self.state.namespaces[NS]

    @property
    def soft_state(self) -> SoftState:
        assert self.controller is not None
        return self.controller.soft_state(self.namespace, self.now)

    @property
    def owners(self) -> dict[str, str | None]:
        return {key: shard.executor for key, shard in sorted(self.namespace.shards.items())}

    @property
    def shard_counts(self) -> dict[str, int]:
        """The number of shards that each executor owns."""
        return {name: len(self.namespace.owned(name)) for name in sorted(self.namespace.executors)}

    def executor_status(self, name: str) -> str:
        return self.namespace.status_of(self.namespace.executors[name])

    def new_owners_since(self, since: float) -> set[str | None]:
        """The new owners since the given time; None stands for an unassignment."""
        return {owner for at, _, owner in self.owner_changes if at > since}

    def executors_running(self, key: str) -> list[str]:
        """The executors that may run the shard now."""
        return [
            executor.name
            for executor in self.executors.values()
            if key in executor.running
            and key not in executor.keeps_running
            and executor.may_act(key, self.now)
        ]

    def leader_commands(self, kind: type[_Sent], since: float = 0.0) -> list[_Sent]:
        """The leader's commands of one kind."""
        return [
            command
            for at, command, _ in self.command_log
            if isinstance(command, kind) and at >= since
        ]

    def shards_moved_since(self, since: float) -> list[str]:
        """The shard's key for each change of owner since the given time."""
        return [key for at, key, _ in self.owner_changes if at > since]

    def is_settled(self) -> bool:
        """Whether no handoff is open and every shard runs, except parked and retiring ones."""
        return not self.namespace.in_flight and all(
            shard.fate is not None or (shard.executor is not None and self.executors_running(key))
            for key, shard in self.namespace.shards.items()
        )

    # Actions.

    def add_executor(self, name: str, host: str = "") -> SimExecutor:
        """Start an executor. It joins with its first heartbeat, in the next tick."""
        # Clocks as far apart as the bound allows: the first is slow, the second fast, and so on.
        rate = (0.99, 1.01, 1.0)[len(self.executors) % 3]
        executor = SimExecutor(name, host=host, rate=rate)
        executor.next_heartbeat_at = self.now
        self.executors[name] = executor
        return executor

    def apply_command(self, command: commands.Command) -> commands.Outcome:
        """Apply a command at once and check the invariants."""
        outcome = self.state.apply(command)
        assert invariant_violations(self.state) == []
        return outcome

    def stop_and_leave(self, name: str) -> None:
        """Stop the executor and close its incarnation, as `LeaderService.leave` does."""
        executor, controller = self.executors[name], self.controller
        assert controller is not None
        executor.running.clear()
        executor.is_alive = False
        soft = controller.soft_state(self.namespace, self.now)
        command = close_command(
            self.namespace,
            soft,
            build_fleet(self.namespace, soft, self.now),
            self.namespace.executors[name],
            cause=CloseCause.LEFT,
            now=self.now,
            at_ms=WALL_MS + round(self.now * 1000),
        )
        soft.leases.close(name, executor.incarnation)
        controller.record_outcome(command, self.apply_command(command), self.state, self.now)

    def lose_cluster_state(self, *, back_after_s: float = 0.0) -> None:
        """Lose the state of all nodes, and start an empty cluster after a delay."""
        info = self.namespace.info
        self.controller = None
        self.run_for(back_after_s)
        self.state_losses += 1
        self.state = state_without_namespaces(EPOCH_BASE + self.state_losses * EPOCHS_PER_CLUSTER)
        self.state.apply(
            cmd.create_namespace(info.kind, shard_count=info.shard_count, policy=info.policy)
        )
        self._owners = {}
        self.elect_leader()

    def lose_leader(self) -> None:
        self.controller = None

    def elect_leader(self) -> None:
        """Start a new leader with an empty soft state."""
        self.controller = Controller(self.state, self.now)
        self.wake_at = self.now

    def run_for(self, seconds: float) -> Self:
        """Let time pass."""
        for _ in range(round(seconds / TICK_S)):
            self.tick()
        return self

    def run_until(self, condition: Callable[["World"], bool], within_s: float) -> float:
        """Advance until the condition holds, and return the elapsed seconds.

        Fails the test if that takes longer than `within_s`.
        """
        started_at = self.now
        while not condition(self):
            assert self.now - started_at < within_s, f"not within {within_s} s: {self.owners}"
            self.tick()
        return self.now - started_at

    def run_until_settled(self, *, within_s: float = 60.0) -> Self:
        """Advance until every shard runs and no handoff is open. Fails after `within_s`."""
        self.run_until(World.is_settled, within_s)
        return self

    def tick(self) -> None:
        """Advance by `TICK_S`: run the executors, then the leader, then the ownership check."""
        self.now += TICK_S
        for executor in list(self.executors.values()):
            if executor.is_alive and not executor.is_partitioned:
                if self.controller is not None and self.now >= executor.next_heartbeat_at:
                    self._heartbeat(self.controller, executor)
                self._follow_assignments(executor)
            if not executor.has_lease(self.now):
                executor.stop_on_lease_loss()
            delay_s = executor.restarts_after_s
            if (
                delay_s is not None
                and not executor.is_alive
                and self.now - executor.died_at >= delay_s
            ):
                executor.restart(is_proven_dead=executor.proves_predecessor_dead)
        if self.controller is not None and (
            self.now >= self.wake_at or self.state.next_revision != self._revision_at_last_step
        ):
            self._run_leader(self.controller)
        self._log_and_check_owners()

    # What happens within a tick.

    def _run_leader(self, controller: Controller) -> None:
        """Step until nothing is left to do, as the leader's loop does."""
        steps = 0
        while True:
            steps += 1
            at_ms = WALL_MS + round(self.now * 1000)
            step = controller.step(self.state, self.now, at_ms)
            for command in step.commands:
                self._propose(controller, command)
            # An immediate wake-up without commands is the next slice of a pass.
            if not step.commands and step.wake_at > self.now:
                break
            assert steps < 50, f"a hot loop: {step.commands}"
        self.steps += steps
        self.max_steps_per_tick = max(self.max_steps_per_tick, steps)
        self.wake_at = step.wake_at
        self._revision_at_last_step = self.state.next_revision

    def _propose(self, controller: Controller, command: commands.Command) -> None:
        """Apply a command and report its outcome to the controller.

        With `loss_rng`, 10 % of the commands are lost. Another 10 % are applied, but the controller
        does not learn the outcome.
        """
        roll = 1.0 if self.loss_rng is None else self.loss_rng.random()
        outcome = None
        if roll > 0.1:
            outcome = self.state.apply(command)
            self.command_log.append((self.now, command, outcome))
        controller.record_outcome(command, outcome if roll > 0.2 else None, self.state, self.now)

    def _heartbeat(self, controller: Controller, executor: SimExecutor) -> None:
        """Handle one heartbeat as the leader does."""
        policy = self.namespace.info.policy
        executor.next_heartbeat_at = self.now + policy.heartbeat_interval_s / executor.rate
        executor.sequence += 1
        soft = controller.soft_state(self.namespace, self.now)
        heartbeat = Heartbeat(
            executor=executor.name,
            incarnation=executor.incarnation,
            sequence=executor.sequence,
            joining=executor.joining,
            profile=executor.profile,
            shards={
                key: ReportedShard(epoch, self.load_of(key))
                for key, epoch in executor.running.items()
            },
            starting=executor.starts_slowly & executor.running.keys(),
            connected=executor.connected & executor.running.keys(),
            memory=self.shard_memory,
            declares_capacity=executor.capacity != 1.0,
            predecessor_dead=executor.predecessor_dead,
            last_held={k: e for k, e in executor.last_held.items() if k not in executor.running},
            received_at=self.now,
            at_ms=WALL_MS + round(self.now * 1000),
        )
        # The leader may have to commit a join, claims or an inheritance first, and then validates
        # the heartbeat again.
        for _ in range(5):
            verdict = soft.validate_heartbeat(self.namespace, heartbeat)
            if isinstance(verdict, commands.Refused):
                executor.handle_closed(verdict.cause)
                return
            if verdict is None:
                if soft.record_heartbeat(self.namespace, heartbeat):
                    self._extend_lease(executor, rejected_claims(self.namespace, heartbeat))
                return
            if verdict is RequiredAction.WAIT:
                return
            if verdict is RequiredAction.CLAIM:
                self._adopt(controller, soft, heartbeat)
                continue
            if verdict is RequiredAction.INHERIT:
                command = cmd.inherit_shards(
                    executor.name,
                    predecessor=self.namespace.executors[executor.name].predecessor or "",
                )
                controller.record_outcome(
                    command, self.apply_command(command), self.state, self.now
                )
                continue
            outcome = self._admit(controller, executor, heartbeat, verdict)
            if outcome is not None:
                executor.handle_closed(outcome.cause)
                return

    def _adopt(self, controller: Controller, soft: SoftState, heartbeat: Heartbeat) -> None:
        """Commit the claims that a heartbeat makes during a claim window."""
        for chunk in chunk_claims(soft.claims.uncommitted(self.namespace, heartbeat)):
            command = commands.AdoptClaims(
                namespace=NS,
                executor=heartbeat.executor,
                incarnation=heartbeat.incarnation,
                claims=chunk,
                is_held=True,
                at_ms=heartbeat.at_ms,
            )
            controller.record_outcome(command, self.apply_command(command), self.state, self.now)

    def _admit(
        self,
        controller: Controller,
        executor: SimExecutor,
        heartbeat: Heartbeat,
        need: RequiredAction,
    ) -> commands.Refused | None:
        """Commit the executor's join or changed profile. Return the refusal, if there is one."""
        soft = controller.soft_state(self.namespace, self.now)
        if need is RequiredAction.UPDATE:
            self.apply_command(
                commands.UpdateExecutor(
                    namespace=NS,
                    executor=executor.name,
                    incarnation=executor.incarnation,
                    profile=executor.profile,
                )
            )
            return None
        record = self.namespace.executors.get(executor.name)
        if record is not None:
            soft.leases.close(record.id, record.incarnation)
        at_ms = WALL_MS + round(self.now * 1000)
        outcome = self.apply_command(join_command(self.namespace, soft, heartbeat, at_ms))
        if isinstance(outcome, commands.Refused):
            if record is not None:
                soft.leases.reopen(record.id, record.incarnation)
            return outcome
        soft.reports.reset(executor.name)
        return None

    def _extend_lease(self, executor: SimExecutor, rejected: Iterable[str]) -> None:
        """Extend the executor's lease, except on its overdue shards and rejected claims."""
        # A shard that was not renewed stays unrenewed for its epoch, despite later responses.
        for key in (*self.namespace.overdue_of(executor.name), *rejected):
            if key in executor.running:
                executor.ends_at.setdefault(key, executor.lease_end)
        executor.joining = False
        executor.sent_at = self.now
        executor.lease_length_s = self.namespace.info.policy.lease_ttl_s

    def _follow_assignments(self, executor: SimExecutor) -> None:
        """Start and stop shards to match the assignments, and acknowledge the results."""
        # Acknowledgements need a leader, and are retried until there is one.
        if not executor.has_lease(self.now) or self.controller is None:
            return
        # No assignments are served during a claim window.
        if self.namespace.info.window is not None:
            return
        executor.last_held.clear()
        rows = self.namespace.assignments(executor.name, executor.incarnation)
        duties = {key: (epoch, duty) for key, epoch, duty in rows}
        released: list[Claim] = []
        prepared: list[Claim] = []
        failed: list[Claim] = []
        # Stop the shards that are no longer assigned.
        for key in [key for key in executor.running if key not in duties]:
            if key not in executor.hangs_stopping | executor.keeps_running:
                del executor.running[key]
        for key, (epoch, duty) in duties.items():
            claim = Claim(key, epoch)
            if duty == "prepare":
                if key not in executor.hangs_stopping:
                    prepared.append(claim)
            elif duty == "release":
                if key not in executor.running or key not in executor.hangs_stopping:
                    if key not in executor.keeps_running:
                        executor.running.pop(key, None)
                    executor.stopped.add((key, epoch))
                    released.append(claim)
            elif (
                (key, epoch) in executor.stopped
                or executor.running.get(key) == epoch
                or (key in executor.running and key in executor.hangs_stopping)
            ):
                # Do not start a shard that has ended, already runs, or is still stopping.
                continue
            elif key in executor.crashes_on_start:
                executor.crash(self.now)
                return
            elif key in executor.fails_to_start:
                executor.running.pop(key, None)
                executor.stopped.add((key, epoch))
                failed.append(claim)
            else:
                executor.running[key] = epoch
                executor.ends_at.pop(key, None)
        if released or prepared or failed:
            self._acknowledge(executor, released, prepared, failed)

    def _acknowledge(
        self,
        executor: SimExecutor,
        released: Iterable[Claim],
        prepared: Iterable[Claim],
        failed: Iterable[Claim],
    ) -> None:
        ack = commands.Acknowledge(
            namespace=NS,
            executor=executor.name,
            incarnation=executor.incarnation,
            released=tuple(released),
            prepared=tuple(prepared),
            failed=tuple(failed),
            at_ms=0,
        )
        self.acks.append(ack)
        self.apply_command(ack)

    # The check at the end of each tick.

    def _log_and_check_owners(self) -> None:
        """Log the changes of owner, and assert that at most one executor may run each shard."""
        owners = self.owners
        for key, owner in owners.items():
            if owner != self._owners.get(key):
                self.owner_changes.append((self.now, key, owner))
            acting = self.executors_running(key)
            assert len(acting) <= 1, f"at {self.now:.1f} s {key!r} is run by {acting}"
        self._owners = owners


def fast_balancing_policy(policy: Policy | None = None, **balancer: Any) -> Policy:
    """A policy whose loads and passes are quick enough for short tests."""
    base = policy or Policy()
    fields: dict[str, Any] = {
        "smoothing_horizon_s": 20.0,
        "interval_s": 1.0,
        "budget_window_s": 5.0,
    }
    fields |= {"move_budget_ratio": 0.2, "cooldown_s": 5.0}
    return replace(base, balancer=replace(base.balancer, **{**fields, **balancer}))


def world_with_overloaded_e1(mode: BalancerMode = BalancerMode.ON) -> World:
    """Four executors with ten shards each. The load of each shard on e1 has just tripled."""
    world = World(executors=4, shards=40, policy=fast_balancing_policy(mode=mode))
    world.run_until_settled()
    heavy = set(world.namespace.owned("e1"))
    world.load_of = lambda key: 3.0 if key in heavy else 1.0
    return world


def balance_status(namespace, soft, now, at_ms):
    """Run the incremental status query to completion."""
    return run_to_completion(gather_balance_status(namespace, soft, now, at_ms))
