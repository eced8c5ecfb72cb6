"""Plays a day on the real controller and state machine, with simulated executors."""

from itertools import count
from math import inf
from typing import Final

from bench.day.recording import Loads, Recording
from bench.day.score import Score, demand_by_owner, judge, served_loads
from coordinator.core.balancing.trackers.state import CapacityEstimate
from coordinator.core.commands import Command, Outcome
from coordinator.core.model.policy import BalancerPolicy, Policy
from coordinator.core.model.reports import ProcessSignals
from tests.core.controller_world import World

CAPACITY: Final = 1.000001
"""A simulated executor whose capacity is exactly 1 declares none."""
MOVE_PAUSE_S: Final = 0.1
"""How long executors say that a move takes. It sets how soon a full one sheds load."""
_HANDOFF_PHASES: Final = 3  # prepare, release and start


class DayFleet(World):
    """A `World` that advances by whole heartbeat intervals, and completes each move at once."""

    steps_per_tick_max = 100_000  # the capacity advice takes many slices

    def __init__(self, loads: Loads, policy: Policy, size: int, *, has_capacity: bool) -> None:
        super().__init__(executors=0, shards=len(loads), policy=policy, load_of=loads.get)
        self.demand: dict[str | None, float] = {}
        """The current demand on each executor that has shards."""
        self._has_capacity, self._loads = has_capacity, loads
        self._numbers = count(1)
        for _ in range(size):
            self.grow()
        self._placement = self.run_until_settled(within_s=200).owners
        self._measure()
        # The samples for the dashboard's charts decide nothing, and take a fifth of the time.
        samples = self.soft_state.samples
        samples.sampled_at = samples.counted_at = samples.baseline_at = inf

    def grow(self) -> None:
        """Start an executor that runs a task per shard."""
        executor = self.add_executor(f"e{next(self._numbers)}")
        executor.runs_tasks = True
        executor.report_process = lambda: self._signals(executor.name)
        if self._has_capacity:
            executor.capacity = CAPACITY

    def shrink(self) -> None:
        """Stop the newest executor."""
        name = next(reversed(self.executors))
        self.stop_and_leave(name)
        del self.executors[name]

    def stop_capacity_advice(self) -> None:
        """Stop estimating `executors_needed`, which moves no shard and takes most of the time."""
        self.soft_state.balancer.capacity = CapacityEstimate(0.0, {}, renew_at=inf)

    def set_loads(self, loads: Loads) -> None:
        if loads is not self._loads:
            self._loads = loads
            self._measure()

    def advance(self) -> list[float]:
        """Play one heartbeat interval, and return the load of each shard that has moved."""
        controller = self.controller
        moved: list[float] = []
        if controller is None:
            raise RuntimeError("the fleet has no leader")
        self.now += self.namespace.info.policy.heartbeat_interval_s
        revision = self._revision_at_last_step
        for executor in self.executors.values():
            self._send_heartbeat(controller, executor)
        self._run_leader(controller)
        while revision != self.state.next_revision:
            revision = self.state.next_revision
            for executor in [*self.executors.values()] * _HANDOFF_PHASES:
                self._follow_assignments(executor)
            self._run_leader(controller)
            before, self._placement = self._placement, self.owners
            owners = self._placement.items()
            moved += [self._loads[key] for key, owner in owners if owner not in (None, before[key])]
            self._measure()
        self.command_log.clear()
        return moved

    def apply_command(self, command: Command) -> Outcome:
        """Skip the check of all invariants, which would take most of the time."""
        return self.state.apply(command)

    def _measure(self) -> None:
        loads = self._loads
        self.demand = demand_by_owner(loads, self._placement)
        self.moment = judge(loads, self._placement)
        self.load_of = (served_loads(loads, self._placement) if self._has_capacity else loads).get

    def _signals(self, name: str) -> ProcessSignals:
        busy_ratio = min(1.0, self.demand.get(name, 0.0)) if self._has_capacity else None
        return ProcessSignals(move_pause_s=MOVE_PAUSE_S, busy_ratio=busy_ratio)


def make_policy(balancer: BalancerPolicy, heartbeat_s: int) -> Policy:
    """The default policy with this balancer, and a lease of five heartbeats as by default."""
    return Policy(heartbeat_interval_s=heartbeat_s, lease_ttl_s=5 * heartbeat_s, balancer=balancer)


def play_ours(day: Recording, policy: Policy, size: int, *, has_capacity: bool) -> Score:
    """Start from the leader's own first placement on `size` executors."""
    score = Score()
    fleet = DayFleet(day.steps[0], policy, size, has_capacity=has_capacity)
    fleet.stop_capacity_advice()
    for second in range(0, day.seconds, round(policy.heartbeat_interval_s)):
        fleet.set_loads(day.loads_at(second))
        score.record_demand(second, fleet.moment, size)
        score.record_moves(second, fleet.advance())
    return score
