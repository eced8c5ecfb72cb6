"""Runs a real controller and state machine against simulated executors, in virtual time.

The controller's tests and the scenario scripts use a `World` to inject faults and watch the
leader's decisions, without nodes or a network.

Time advances in ticks of 0.1 s. In each tick the executors send the heartbeats that are due and
follow their assignments, the leader steps its controller, and the world asserts that no two
executors may run the same shard.
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Self

from msgspec import UNSET

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.model.policy import BalancerMode, Policy
from coordinator.core.model.reports import RunningWork
from coordinator.core.model.types import (
    CloseCause,
    HandoffStart,
    NamespaceKind,
)
from coordinator.core.ownership.decisions.membership import close_command, join_command
from coordinator.core.ownership.trackers.claims import chunk_claims, rejected_claims
from coordinator.core.placement.fleet_summary import Fleet, build_fleet
from coordinator.core.planner import run_to_completion
from coordinator.core.queries.status import gather_balance_status
from coordinator.core.state.assignments import Assignment
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.heartbeat import Heartbeat, RequiredAction
from coordinator.core.tracking.intake import record_heartbeat, validate_heartbeat
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import EPOCH_BASE, close_claim_window, state_without_namespaces
from tests.core.command_builders import NS
from tests.core.heartbeat_fields import new_heartbeat
from tests.core.invariants import invariant_violations
from tests.core.simulated_executor import CLOCK_ERROR, UNDECLARED_CAPACITY, SimExecutor

_StateVersion = tuple[ClusterState, int]

TICK_S = 0.1
LEASE_S = Policy().lease_ttl_s
LEASE_EXPIRY_S = LEASE_S * (1 + CLOCK_ERROR)
"""How long after an executor's last heartbeat the leader treats its lease as expired."""
EPOCHS_PER_CLUSTER = 1_000_000
"""More epochs than any test uses, so that a new cluster starts above the previous one."""
WALL_MS = 1_700_000_000_000
"""The wall-clock time at which `World.now` was zero."""


@dataclass(frozen=True)
class ReportedShard:
    """One shard in a heartbeat."""

    epoch: int
    load: float | None


class OwnerChange(NamedTuple):
    """A shard got a new owner, or lost its owner if `owner` is None."""

    at: float
    key: str
    owner: str | None


class LoggedCommand(NamedTuple):
    """A command of the controller that the state machine has applied or refused."""

    at: float
    command: commands.Command
    outcome: commands.Outcome


class World:
    """One leader, the executors e1, e2 and so on, and the shards "0", "1" and so on.

    `load_of` gives a shard's reported load by key; None reports no load. With `is_recovering`,
    the namespace starts with an open claim window. `controller` is None while there is no leader.
    """

    steps_per_tick_max = 50
    """More controller steps in one tick count as a busy loop."""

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
        """The monotonic time in seconds, from an arbitrary start."""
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
        """The most controller steps that one tick has needed."""
        self.command_log: list[LoggedCommand] = []
        self.owner_changes: list[OwnerChange] = []
        self.state_losses = 0
        """How often the cluster has lost its state."""
        self._logged_owners: dict[str, str | None] = {}
        self._logged_version: _StateVersion | None = None
        self._assignments: dict[str, tuple[_StateVersion, list[Assignment]]] = {}
        """The assignments of each incarnation, and the version of the state that they are from."""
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
    def wall_ms(self) -> int:
        return WALL_MS + round(self.now * 1000)

    @property
    def epochs(self) -> dict[str, int]:
        return {key: shard.epoch for key, shard in self.namespace.shards.items()}

    @property
    def owners(self) -> dict[str, str | None]:
        return {key: shard.executor for key, shard in sorted(self.namespace.shards.items())}

    @property
    def shard_counts(self) -> dict[str, int]:
        """The number of shards that each executor owns."""
        return {name: len(self.namespace.owned(name)) for name in sorted(self.namespace.executors)}

    @property
    def shard_count_gap(self) -> int:
        """How many more shards the fullest executor owns than the emptiest."""
        return max(self.shard_counts.values()) - min(self.shard_counts.values())

    def keys_owned_by(self, name: str) -> list[str]:
        return sorted(self.namespace.owned(name))

    def executor_status(self, name: str) -> str:
        """The status that operators see, such as "draining"."""
        return self.namespace.status_of(self.namespace.executors[name])

    def fleet_totals(self) -> Fleet:
        """The controller's current view of each executor's load and shard count."""
        return build_fleet(self.namespace, self.soft_state, self.now)

    def executors_running(self, key: str) -> list[str]:
        """The executors that have started the shard, and whose lease on it is still valid."""
        return [
            executor.name
            for executor in self.executors.values()
            if key in executor.running and key in executor.active_keys(self.now)
        ]

    def shards_moved_since(self, since: float) -> list[str]:
        """The shard's key for each change of owner after the given time."""
        return [change.key for change in self.owner_changes if change.at > since]

    def new_owners_since(self, since: float) -> set[str | None]:
        """The executors that got shards after the given time, and None if one lost its owner."""
        return {change.owner for change in self.owner_changes if change.at > since}

    def leader_commands[Command](self, kind: type[Command], since: float = 0.0) -> list[Command]:
        """The controller's commands of one type."""
        return [
            command
            for at, command, _ in self.command_log
            if isinstance(command, kind) and at >= since
        ]

    def started_handoffs(self, since: float = 0.0) -> list[HandoffStart]:
        """The handoffs that the controller started. An operator's moves are not among them."""
        starts = self.leader_commands(commands.StartHandoffs, since)
        return [move for command in starts for move in command.moves]

    def is_settled(self) -> bool:
        """Whether no handoff is open and every shard runs, except parked and retiring ones."""
        return not self.namespace.in_flight and all(
            shard.executor is not None and self.executors_running(key)
            for key, shard in self.namespace.shards.items()
            if shard.fate is None  # neither parked nor retiring
        )

    # Actions.

    def add_executor(self, name: str, host: str = "") -> SimExecutor:
        """Start an executor. It joins with its first heartbeat, in the next tick."""
        # Clocks as far apart as the bound allows: the first is slow, the second fast, and so on.
        rates = (1 - CLOCK_ERROR, 1 + CLOCK_ERROR, 1.0)
        rate = rates[len(self.executors) % len(rates)]
        executor = SimExecutor(name, host=host, clock_rate=rate)
        executor.next_heartbeat_at = self.now
        self.executors[name] = executor
        return executor

    def crash(self, *names: str) -> None:
        for name in names:
            self.executors[name].crash(self.now)

    def partition(self, *names: str) -> None:
        """Make the coordinator unreachable for these executors, which keep running."""
        for name in names:
            self.executors[name].is_partitioned = True

    def heal_partition(self, *names: str) -> None:
        for name in names:
            self.executors[name].is_partitioned = False

    def apply_command(self, command: commands.Command) -> commands.Outcome:
        """Apply a command at once and check the invariants."""
        outcome = self.state.apply(command)
        assert invariant_violations(self.state) == []
        return outcome

    def stop_and_leave(self, name: str) -> None:
        """Stop the executor and close its incarnation, as `Departures.leave` does."""
        executor, controller = self.executors[name], self.controller
        assert controller is not None
        executor.running.clear()
        executor.is_alive = False
        soft = controller.soft_state(self.namespace, self.now)
        command = close_command(
            self.namespace,
            soft,
            self.fleet_totals(),
            self.namespace.executors[name],
            cause=CloseCause.LEFT,
            now=self.now,
            at_ms=self.wall_ms,
        )
        soft.leases.close(name, executor.incarnation)
        self._commit(controller, command)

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
        self._logged_owners = {}
        self.elect_leader()

    def lose_leader(self) -> None:
        self.controller = None

    def elect_leader(self) -> None:
        """Start a new leader with an empty soft state.

        Unlike a real node, it has measured no timers as a follower, so its timers start afresh.
        """
        self.controller = Controller(self.state, self.now)
        self.wake_at = self.now

    def run_for(self, seconds: float) -> Self:
        for _ in range(round(seconds / TICK_S)):
            self.tick()
        return self

    def run_until(self, condition: Callable[[World], bool], within_s: float) -> float:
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
                    self._send_heartbeat(self.controller, executor)
                self._follow_assignments(executor)
            if not executor.has_lease(self.now):
                executor.stop_on_lease_loss()
            executor.restart_if_due(self.now)
        if self.controller is not None and (
            self.now >= self.wake_at or self.state.next_revision != self._revision_at_last_step
        ):
            self._run_leader(self.controller)
        self._log_owner_changes()
        self._assert_no_shard_runs_twice()

    def wake(self) -> None:
        """Give the namespace a turn in the next tick."""
        self.controller.wake(self.namespace.info.name, self.now)
        self.wake_at = self.now

    # What happens within a tick.

    def _run_leader(self, controller: Controller) -> None:
        """Step until nothing is left to do, as the leader's loop does."""
        steps = 0
        while True:
            steps += 1
            step = controller.step(self.state, self.now, self.wall_ms)
            for command in step.commands:
                self._propose(controller, command)
            # An immediate wake-up without commands is the next slice of a pass.
            if not step.commands and step.wake_at > self.now:
                break
            assert steps < self.steps_per_tick_max, f"a busy loop: {step.commands}"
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
        is_applied, is_outcome_known = roll > 0.1, roll > 0.2
        outcome = None
        if is_applied:
            outcome = self.state.apply(command)
            self.command_log.append(LoggedCommand(self.now, command, outcome))
        controller.record_outcome(
            command, outcome if is_outcome_known else None, self.state, self.now
        )

    def _send_heartbeat(self, controller: Controller, executor: SimExecutor) -> None:
        """Handle the executor's next heartbeat as the leader does.

        The leader may first have to commit a join, claims, a change of the executor's description
        of itself (its *profile*), or the transfer of a previous incarnation's shards (INHERIT).
        After each of these, it validates the heartbeat again.
        """
        heartbeat = self._next_heartbeat(executor)
        soft = controller.soft_state(self.namespace, self.now)
        for _ in range(len(RequiredAction)):  # enough rounds for each action to be required once
            match validate_heartbeat(self.namespace, soft, heartbeat):
                case None:
                    if record_heartbeat(self.namespace, soft, heartbeat):
                        self._extend_lease(executor, rejected_claims(self.namespace, heartbeat))
                    return
                case commands.Refused(cause=cause):
                    executor.handle_refusal(cause)
                    return
                case RequiredAction.WAIT:
                    return
                case RequiredAction.CLAIM:
                    self._commit_claims(controller, soft, heartbeat)
                case RequiredAction.INHERIT:
                    predecessor = self.namespace.executors[executor.name].predecessor or ""
                    self._commit(
                        controller, cmd.inherit_shards(executor.name, predecessor=predecessor)
                    )
                case RequiredAction.UPDATE:
                    update = cmd.update_profile(executor.name, incarnation=executor.incarnation)
                    self.apply_command(replace(update, profile=executor.profile))
                case RequiredAction.JOIN:
                    outcome = self._commit_join(soft, heartbeat)
                    if isinstance(outcome, commands.Refused):
                        executor.handle_refusal(outcome.cause)
                        return

    def _next_heartbeat(self, executor: SimExecutor) -> Heartbeat:
        """Build the heartbeat that is due, and schedule the one after it."""
        interval_s = self.namespace.info.policy.heartbeat_interval_s
        executor.next_heartbeat_at = self.now + interval_s / executor.clock_rate
        executor.sequence += 1
        running = executor.running
        return new_heartbeat(
            executor=executor.name,
            incarnation=executor.incarnation,
            sequence=executor.sequence,
            joining=executor.joining,
            profile=executor.profile,
            shards={key: ReportedShard(epoch, self.load_of(key)) for key, epoch in running.items()},
            starting=executor.starts_slowly & running.keys(),
            stopping=executor.stopping,
            failing=executor.task_failures,
            # The shards that have open client connections.
            runs_tasks=executor.runs_tasks,
            connected=executor.connected & running.keys(),
            busy=executor.working & running.keys() if executor.reports_busy else (),
            waiting=dict.fromkeys(
                executor.waiting, RunningWork(1, 5.0, "job", executor.work_left_s)
            ),
            other_work=None if executor.other_work is None else RunningWork(executor.other_work),
            traffic=executor.traffic(self.now),
            health=None if executor.joining else executor.report_health(self.now),
            memory=self.shard_memory,
            process=executor.report_process(),
            capacity=UNSET if executor.capacity == UNDECLARED_CAPACITY else executor.capacity,
            predecessor_dead=executor.predecessor_dead,
            # The shards that it stopped after a lost lease, which it may still claim.
            last_held={
                key: epoch for key, epoch in executor.last_held.items() if key not in running
            },
            received_at=self.now,
            at_ms=self.wall_ms,
        )

    def _commit(self, controller: Controller, command: commands.Command) -> None:
        """Apply a command that a request caused, and report its outcome to the controller."""
        controller.record_outcome(command, self.apply_command(command), self.state, self.now)

    def _commit_claims(self, controller: Controller, soft: SoftState, heartbeat: Heartbeat) -> None:
        """Commit the claims that a heartbeat makes during a claim window."""
        for chunk in chunk_claims(soft.claims.uncommitted(self.namespace, heartbeat)):
            command = commands.AdoptClaims(
                namespace=NS,
                executor=heartbeat.executor,
                incarnation=heartbeat.body.incarnation,
                claims=chunk,
                is_held=True,  # the executor still runs these shards
                at_ms=heartbeat.at_ms,
            )
            self._commit(controller, command)

    def _commit_join(self, soft: SoftState, heartbeat: Heartbeat) -> commands.Outcome:
        """Commit a join. Meanwhile, the lease of a previous incarnation may not be renewed."""
        previous = self.namespace.executors.get(heartbeat.executor)
        if previous is not None:
            soft.leases.close(previous.id, previous.incarnation)
        outcome = self.apply_command(join_command(self.namespace, soft, heartbeat, self.wall_ms))
        if not isinstance(outcome, commands.Refused):
            soft.forget_reports(heartbeat.executor)
        elif previous is not None:
            soft.leases.reopen(previous.id, previous.incarnation)
        return outcome

    def _extend_lease(self, executor: SimExecutor, rejected: Iterable[str]) -> None:
        """Extend the lease, except on rejected claims and on shards whose stop is overdue."""
        # Once a shard is left out, later renewals omit it too, until it starts under a new epoch.
        for key in (*self.namespace.overdue_of(executor.name), *rejected):
            if key in executor.running:
                executor.unrenewed_until.setdefault(key, executor.lease_end)
        executor.joining = False
        executor.lease_renewed_at = self.now
        executor.lease_length_s = self.namespace.info.policy.lease_ttl_s

    def _follow_assignments(self, executor: SimExecutor) -> None:
        """Start and stop shards to match the assignments, and acknowledge the results."""
        # Acknowledgements need a leader, and are retried until there is one.
        if not executor.has_lease(self.now) or self.controller is None:
            return
        # No assignments are served during a claim window.
        if self.namespace.info.window is not None:
            return
        ack = executor.follow_assignments(self._assignments_of(executor), self.now)
        if ack is not None:
            self.acks.append(ack)
            self.apply_command(ack)

    def _state_version(self) -> _StateVersion:
        """A value that changes whenever the state changes or is replaced."""
        return self.state, self.state.next_revision

    def _assignments_of(self, executor: SimExecutor) -> list[Assignment]:
        """The executor's assignments, which are read again only after the state has changed."""
        version, assignments = self._assignments.get(executor.incarnation, (None, []))
        if version != self._state_version():
            assignments = self.namespace.assignments(executor.name, executor.incarnation)
            self._assignments[executor.incarnation] = self._state_version(), assignments
        return assignments

    def _log_owner_changes(self) -> None:
        if self._logged_version == self._state_version():
            return
        owners = self.owners
        for key, owner in owners.items():
            if owner != self._logged_owners.get(key):
                self.owner_changes.append(OwnerChange(self.now, key, owner))
        self._logged_owners, self._logged_version = owners, self._state_version()

    def _assert_no_shard_runs_twice(self) -> None:
        seen: set[str] = set()
        for executor in self.executors.values():
            keys = executor.active_keys(self.now)
            assert seen.isdisjoint(keys), f"at {self.now:.1f} s, {seen & keys} run twice"
            seen |= keys


def fast_balancing_policy(policy: Policy | None = None, **balancer_fields: Any) -> Policy:
    """The policy with a balancer that reacts within seconds, and with the given fields."""
    policy = policy or Policy()
    fast = replace(
        policy.balancer,
        smoothing_horizon_s=20.0,
        interval_s=1.0,
        budget_window_s=5.0,
        move_budget_ratio=0.2,
        cooldown_s=5.0,
    )
    return replace(policy, balancer=replace(fast, **balancer_fields))


NO_BALANCING = fast_balancing_policy(mode=BalancerMode.OFF)


def world_with_overloaded_e1(mode: BalancerMode = BalancerMode.ON) -> World:
    """Four executors with ten shards each. The load of each shard on e1 has just tripled."""
    world = World(executors=4, shards=40, policy=fast_balancing_policy(mode=mode))
    world.run_until_settled()
    heavy = set(world.namespace.owned("e1"))
    world.load_of = lambda key: 3.0 if key in heavy else 1.0
    return world


def balance_status(namespace, soft, now, at_ms):
    """Return the figures that `shardctl balance status` shows, running all slices of the query."""
    return run_to_completion(gather_balance_status(namespace, soft, now, at_ms))
