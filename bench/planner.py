"""Measures how long a balancing pass takes and how long it blocks the leader's event loop.

`python -m bench.planner [--json] [--largest N] [--rounds N]`. Uses 10,000 shards on 100 executors,
100,000 on 1,000 and 1,000,000 on 1,000, with heavy-tailed loads and random placement. `pass` is a
full controller pass with a budget of 1 % of the shards, ignoring in-flight limits. `plan` is its
search for moves. `turn` is the longest event loop step while the real leader driver runs a pass
under the default policy, without heartbeats or other work. All times are CPU times, because wall
time includes other load on the machine. Exits with 0 only if the targets are met.
"""

import argparse
import asyncio
import gc
import random
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple, cast

from bench.snapshots.meter import Meter
from coordinator.core.commands import AbortHandoffs, Command, Outcome, StartHandoffs
from coordinator.core.controller.balancing.planner_input import build_planner_input
from coordinator.core.controller.controller import Controller
from coordinator.core.model.policy import BalancerPolicy, Policy
from coordinator.core.model.shard import Shard, ShardState
from coordinator.core.model.types import Claim, Executor, ExecutorProfile, Namespace, NamespaceKind
from coordinator.core.planner import PlanOptions, plan_pass, run_to_completion
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.balancer import BalancePass
from coordinator.core.tracking.heartbeat import Heartbeat
from coordinator.leader.loop import LeaderLoop
from coordinator.store.stats import NodeStats
from coordinator.store.store import ReplicatedStore
from tests.rig.results import Bar, Row, lower_is_better, machine, missed, progress, publish

PROMISES_S: Final = {
    (10_000, 100): 0.020,
    (100_000, 1_000): 0.150,
    (1_000_000, 1_000): 3.0,
}
TURN_S: Final = 0.010
"""A longer step noticeably delays heartbeat responses."""
NAME: Final = "load"
BEGAN_S: Final = 0.0
HEARD_S: Final = 2_000.0
"""By this time a new leader has collected enough load data to move shards."""


@dataclass(slots=True)
class ManualClock:
    """A clock that the caller sets."""

    now: float = BEGAN_S

    def monotonic(self) -> float:
        return self.now

    def wall_ms(self) -> int:
        return round(self.now * 1000)


@dataclass(slots=True)
class Alone:
    """A fake replica for the leader driver that applies entries as they are proposed."""

    state: ClusterState
    on_leadership: Callable[[bool, int], None] = lambda _is_leader, _term: None
    waiting: list[Callable[[], None]] = field(default_factory=list)
    stats: NodeStats = field(default_factory=NodeStats)
    moves: int = 0

    @property
    def consensus(self) -> "Alone":
        return self

    def on_change(self, callback: Callable[[], None]) -> None:
        self.waiting.append(callback)

    def changed(self) -> None:
        for callback in self.waiting:
            callback()

    async def execute(self, command: Command) -> Outcome:
        await asyncio.sleep(0)
        outcome = self.state.apply(command)
        self.moves += len(getattr(command, "moves", ()))
        self.changed()
        return outcome


class Report(NamedTuple):
    """A shard in a heartbeat."""

    epoch: int
    load: float


@dataclass(slots=True)
class Fleet:
    """A leader's state with fresh loads from every executor."""

    state: ClusterState
    space: NamespaceState
    loads: dict[str, float]

    def beat(self, executor: str, now: float) -> Heartbeat:
        """One executor's heartbeat."""
        return Heartbeat(
            executor=executor,
            incarnation="1",
            sequence=round(now * 1000),
            joining=False,
            profile=ExecutorProfile(),
            shards={key: Report(1, self.loads[key]) for key in self.space.owned(executor)},
            received_at=now,
            at_ms=0,
        )

    def hear(self, controller: Controller, now: float) -> None:
        """Every executor's heartbeat."""
        soft = controller.soft_state(self.space, now)
        for executor in self.space.executors:
            soft.record_heartbeat(self.space, self.beat(executor, now))

    def undo_moves(self) -> None:
        """Return every shard in handoff to its owner for the next round."""
        shards = self.space.shards
        claims = tuple(Claim(key, shards[key].epoch) for key in self.space.in_flight)
        self.state.apply(AbortHandoffs(namespace=NAME, claims=claims, at_ms=0))


def fleet_of(shards: int, executors: int, balancer: BalancerPolicy) -> Fleet:
    """Build a fleet with random placement and Pareto-distributed loads."""
    chance = random.Random(shards)
    policy = Policy(balancer=balancer)
    info = Namespace(
        name=NAME,
        kind=NamespaceKind.OPEN,
        shard_count=0,
        policy=policy,
        created_at_ms=0,
        created_revision=1,
        lease_bound_s=policy.lease_ttl_s,
    )
    space = NamespaceState(info, 1)
    names = [f"executor-{number:04}" for number in range(executors)]
    space.load_records(
        executors=[
            Executor(id=name, incarnation="1", profile=ExecutorProfile(), joined_at_ms=0)
            for name in names
        ]
    )
    space.load(
        Shard(
            key=f"shard-{number:07}",
            state=ShardState.OWNED,
            executor=chance.choice(names),
            epoch=number + 1,
        )
        for number in range(shards)
    )
    state = ClusterState()
    state.cluster_id = "bench"
    state.namespaces[NAME] = space
    loads = {key: chance.paretovariate(1.5) for key in space.shards}
    return Fleet(state, space, loads)


def pass_s(fleet: Fleet) -> tuple[float, float, int]:
    """Return the seconds for a full pass, the seconds for planning and the move count."""
    controller = Controller(fleet.state, BEGAN_S)
    fleet.hear(controller, HEARD_S - 4.0)
    fleet.hear(controller, HEARD_S - 2.0)
    soft = controller.soft_state(fleet.space, HEARD_S)
    picture = run_to_completion(build_planner_input(fleet.space, soft, HEARD_S))
    budget = max(2, len(fleet.loads) // 100)
    began = time.thread_time()
    plan_pass(
        picture.executors, picture.holdings, PlanOptions(start_gap=0.2, stop_gap=0.1, budget=budget)
    )
    plan_s = time.thread_time() - began
    total_s = 0.0
    while soft.balancer.last_pass is None:
        began = time.thread_time()
        step = controller.step(fleet.state, HEARD_S, round(HEARD_S * 1000))
        if all(isinstance(one, StartHandoffs) for one in step.commands):
            total_s += time.thread_time() - began
            continue
        for command in step.commands:  # work that takes priority over a pass
            controller.record_outcome(command, fleet.state.apply(command), fleet.state, HEARD_S)
    plan = soft.balancer.last_pass.plan
    return total_s, plan_s, 0 if plan is None else len(plan.moves)


def is_over(last: BalancePass | None, moves: int) -> bool:
    """Return whether a pass has run and its moves have been applied."""
    return last is not None and (last.plan is None or not last.plan.moves or moves > 0)


async def longest_turn_s(fleet: Fleet) -> tuple[float, int]:
    """Return the longest event loop step in a leader driver's pass, and the move count."""
    clock, replica = ManualClock(), Alone(fleet.state)
    loop = LeaderLoop(cast(ReplicatedStore, replica), clock, {})
    replica.on_leadership(True, 1)
    await asyncio.sleep(0.05)
    controller = loop.current()
    clock.now = HEARD_S - 2.0
    fleet.hear(controller, clock.now)
    soft = controller.soft_state(fleet.space, clock.now)
    soft.balancer.next_pass_at = soft.balancer.tuning_from = clock.now
    clock.now = HEARD_S - 1.9
    meter = Meter()
    looking = asyncio.create_task(meter.run())
    await asyncio.sleep(0.05)
    meter.take()
    replica.changed()
    async with asyncio.timeout(120):
        while not is_over(soft.balancer.last_pass, replica.moves):  # noqa: ASYNC110 - no event to wait on
            await asyncio.sleep(0.01)
    lag = meter.take()
    looking.cancel()
    await loop.stop()
    return lag.stall_max_ms / 1e3, replica.moves


def rows_of(shards: int, executors: int, promised_s: float, rounds: int) -> Iterator[Row]:
    """Return the best round of each metric for one size."""
    size = f"{shards}_on_{executors}"
    free = BalancerPolicy(max_in_flight=shards, max_in_flight_per_executor=shards)
    progress(f"{shards} shards on {executors} executors")
    fleet = fleet_of(shards, executors, free)
    gc.collect()
    gc.freeze()  # as a real node does
    tries = [pass_s(fleet) for _ in range(rounds)]
    best = min(tries)
    yield lower_is_better(f"pass_{size}", best[0], "s", "target", promised_s)
    yield Row(f"plan_{size}", min(one[1] for one in tries), "s")
    yield Row(f"moves_{size}", best[2], "moves")
    turns = []
    for _ in range(rounds):
        fleet.space.info = replace(fleet.space.info, policy=Policy())
        gc.collect()  # free the last round's soft state, as after a leader's term
        turn_s, moves = asyncio.run(longest_turn_s(fleet))
        progress(f"longest loop step {turn_s * 1e3:.1f} ms, {moves} moves")
        turns.append(turn_s)
        fleet.undo_moves()
    yield lower_is_better(f"turn_{size}", min(turns), "s", "target", TURN_S)
    gc.unfreeze()


def main() -> int:
    """Run the benchmark, print the results and check the targets."""
    parser = argparse.ArgumentParser(prog="bench.planner", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print JSON lines, summary last")
    parser.add_argument("--largest", type=int, default=1_000_000, help="maximum shard count")
    parser.add_argument("--rounds", type=int, default=3, help="rounds; the best is reported")
    options = parser.parse_args()
    rows: list[Row] = []
    for (shards, executors), promised_s in PROMISES_S.items():
        if shards <= options.largest:
            rows += rows_of(shards, executors, promised_s, options.rounds)
    bars = [Bar(row.name, 1.0) for row in rows if row.peer is not None]
    said = missed(rows, bars)
    summary: dict[str, Any] = {"ok": not said, **machine(), "missed": said}
    publish(rows, summary, as_json=options.json)
    return 1 if said else 0


if __name__ == "__main__":
    sys.exit(main())
