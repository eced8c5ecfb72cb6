"""Fits the log-log slope of costs from 1,000 to a million shards.

A cost is the CPU time of a leader operation over all shards or executors, in one process without a
network. The state is loaded from a snapshot, as after a restart, so records are in table order in
memory. `snapshot_scattered` uses records in a different order, the worst case after many changes.
It does the same work, so the difference comes from cache misses.
"""

import gc
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from math import exp, log
from typing import Final

from bench.planner import BEGAN_S, HEARD_S, NAME, Fleet, fleet_of
from coordinator.core.commands import (
    Applied,
    AssignShards,
    CloseIncarnation,
    Command,
    ContinueRemoval,
)
from coordinator.core.controller.balancing.planner_input import build_planner_input
from coordinator.core.controller.controller import Controller
from coordinator.core.controller.fleet import build_fleet
from coordinator.core.model.policy import BalancerMode, BalancerPolicy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import CloseCause, Placement
from coordinator.core.planner import PlanOptions, plan_pass, run_to_completion
from coordinator.core.rules.removal import BATCH_SHARDS
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.soft_state import SoftState
from coordinator.store.codec import encode_snapshot, read_snapshot
from tests.rig.results import progress

SHARDS: Final = (1_000, 10_000, 100_000, 1_000_000)
ON_EXECUTORS: Final = 100
EXECUTORS: Final = (100, 1_000, 10_000)
WITH_SHARDS: Final = 100_000
ROUNDS: Final = 3
"""The best round counts, since noise only slows a round."""


@dataclass(frozen=True, slots=True)
class Line:
    """cost = factor * size ** exponent."""

    factor: float
    exponent: float


def fitted(sizes: Sequence[int], costs: Sequence[float]) -> Line:
    """Return the least-squares fit of the logarithms."""
    xs, ys = [log(size) for size in sizes], [log(cost) for cost in costs]
    x, y = sum(xs) / len(xs), sum(ys) / len(ys)
    slope = sum((a - x) * (b - y) for a, b in zip(xs, ys, strict=True))
    slope /= sum((a - x) ** 2 for a in xs)
    return Line(exp(y - slope * x), slope)


def by_shards(largest: int) -> dict[str, list[tuple[int, float]]]:
    """Measure the operations that visit every shard, by shard count."""
    found: dict[str, list[tuple[int, float]]] = {}
    for shards in (one for one in SHARDS if one <= largest):
        progress(f"{shards} shards on {ON_EXECUTORS} executors")
        fleet = fleet_of(shards, ON_EXECUTORS, BalancerPolicy(mode=BalancerMode.OFF))
        with _set_aside():
            costs = {"snapshot_scattered": _best(lambda of=fleet.state: _snapshot(of))}
        fleet = _read_back(fleet)
        with _set_aside():
            costs |= _costs(fleet)
        for name, cost in costs.items():
            found.setdefault(name, []).append((shards, cost))
    return found


@contextmanager
def _set_aside() -> Iterator[None]:
    """Exclude existing objects from garbage collection, as a node does."""
    gc.collect()
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


def _read_back(fleet: Fleet) -> Fleet:
    """Return the same state as a restarted node would load it."""
    state = run_to_completion(read_snapshot(encode_snapshot(fleet.state.image())))
    return Fleet(state, state.namespaces[NAME], fleet.loads)


def _snapshot(state: ClusterState) -> None:
    for _ in encode_snapshot(state.image()):
        pass


def by_executors() -> dict[str, list[tuple[int, float]]]:
    """Measure the leader's per-step work, by executor count."""
    found: dict[str, list[tuple[int, float]]] = {}
    for executors in EXECUTORS:
        progress(f"{WITH_SHARDS} shards on {executors} executors")
        fleet = _read_back(fleet_of(WITH_SHARDS, executors, BalancerPolicy()))
        controller = _heard(fleet)
        soft = controller.soft_state(fleet.space, HEARD_S)
        soft.balancer.next_pass_at = soft.checkpoint.next_at = HEARD_S + 1e6
        with _set_aside():
            for name, work in (
                ("step", lambda c=controller, f=fleet: c.step(f.state, HEARD_S, 0)),
                ("see", lambda m=soft, f=fleet: build_fleet(f.space, m, HEARD_S)),
                ("see_after_a_change", lambda m=soft, f=fleet: _see_after_a_change(f, m)),
            ):
                found.setdefault(name, []).append((executors, _best(work)))
    return found


def _see_after_a_change(fleet: Fleet, soft: SoftState) -> None:
    """Change one executor record, so the leader rebuilds its cached view of all executors."""
    record = next(iter(fleet.space.executors.values()))
    profile = replace(record.profile, capacity=record.profile.capacity + 1.0)
    fleet.space.executors[record.id] = replace(record, profile=profile)
    build_fleet(fleet.space, soft, HEARD_S)


def _heard(fleet: Fleet) -> Controller:
    controller = Controller(fleet.state, BEGAN_S)
    fleet.hear(controller, HEARD_S - 4.0)
    fleet.hear(controller, HEARD_S - 2.0)
    return controller


def _costs(fleet: Fleet) -> dict[str, float]:
    controller = _heard(fleet)
    soft = controller.soft_state(fleet.space, HEARD_S)
    aims = PlanOptions(start_gap=0.2, stop_gap=0.1, budget=100)

    def plan() -> object:
        picture = run_to_completion(build_planner_input(fleet.space, soft, HEARD_S))
        return plan_pass(picture.executors, picture.holdings, aims)

    return {
        "heartbeats": min(_heartbeats_s(fleet, soft, HEARD_S + n + 1) for n in range(ROUNDS)),
        "plan": _best(plan),
        "snapshot": _best(lambda: _snapshot(fleet.state)),
        "loss": _loss_s(fleet),
    }


def _heartbeats_s(fleet: Fleet, soft: SoftState, now: float) -> float:
    """Time one heartbeat per executor. Each is decoded just beforehand, untimed."""
    total_s = 0.0
    for executor in fleet.space.executors:
        beat = fleet.beat(executor, now)
        began = time.thread_time()
        soft.record_heartbeat(fleet.space, beat)
        total_s += time.thread_time() - began
    return total_s


def _loss_s(fleet: Fleet) -> float:
    """Time the loss of half the executors and the batched reassignment of their shards."""
    names = sorted(fleet.space.executors)
    others = names[len(names) // 2 :]
    began = time.thread_time()
    for name in names[: len(names) // 2]:
        _apply(
            fleet,
            CloseIncarnation(
                namespace=NAME,
                executor=name,
                incarnation="1",
                cause=CloseCause.EXPIRED,
                placements=(),
                at_ms=0,
            ),
        )
        while name in fleet.space.executors:
            _apply(
                fleet,
                ContinueRemoval(
                    namespace=NAME, executor=name, incarnation="1", placements=(), at_ms=0
                ),
            )
    keys = list(fleet.space.vacant)
    for first in range(0, len(keys), BATCH_SHARDS):
        some = enumerate(keys[first : first + BATCH_SHARDS])
        homes = tuple(Placement(key, others[at % len(others)]) for at, key in some)
        assign = AssignShards(namespace=NAME, placements=homes, cause=Cause.PLACED, at_ms=0)
        _apply(fleet, assign)
    return time.thread_time() - began


def _apply(fleet: Fleet, command: Command) -> None:
    """Apply a command that must succeed."""
    outcome = fleet.state.apply(command)
    if not isinstance(outcome, Applied):
        raise TypeError(outcome)


def _best(work: Callable[[], object]) -> float:
    taken = []
    for _ in range(ROUNDS):
        began = time.thread_time()
        work()
        taken.append(time.thread_time() - began)
    return min(taken)
