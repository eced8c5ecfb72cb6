"""Fleet builders and Hypothesis strategies for the planner tests.

The planner is a pure function from executors and their shards to a `Plan` of moves. Fine tuning is
its routine mode, as opposed to urgent plans. `options` are fields of `PlanOptions`.

An open executor may receive shards, and a source may give them up. A shard's `hold` is a reason why
it may not move, and `banned` names the executors that it may not move to.
"""

import csv
import gzip
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import fsum
from pathlib import Path
from typing import Any

from hypothesis import strategies as st

from coordinator.core.planner import (
    Holdings,
    ImbalanceBound,
    Move,
    Plan,
    PlanExecutor,
    PlanOptions,
    PlanShard,
    ShardHold,
    best_possible,
    hash_place,
    run_to_completion,
)
from coordinator.core.planner.idle import plan_idle_moves
from coordinator.core.planner.rebalance import plan_tuning

SNAPSHOTS = Path(__file__).parents[3] / "bench" / "data"

Shards = dict[str, list[PlanShard]]


@dataclass(frozen=True)
class Fleet:
    """Executors and their shards."""

    executors: tuple[PlanExecutor, ...]
    shards: Shards

    @property
    def loads(self) -> dict[str, float]:
        return {spec.name: load_of(self.shards, spec.name) for spec in self.executors}


def plan_fine_tuning(
    executors: Sequence[PlanExecutor], shards: Mapping[str, Sequence[PlanShard]], **options: Any
) -> Plan:
    """Plan fine tuning."""
    return run_to_completion(plan_tuning(executors, Holdings.of(shards), PlanOptions(**options)))


def level_idle(
    executors: Sequence[PlanExecutor], shards: Mapping[str, Sequence[PlanShard]], **options: Any
) -> tuple[Move, ...]:
    """Plan moves of idle shards, which have almost no load, to even out shard counts."""
    return run_to_completion(
        plan_idle_moves(executors, Holdings.of(shards), PlanOptions(start_gap=0.0, **options))
    )


def waterfill(loads: Mapping[str, float], executors: int) -> ImbalanceBound:
    """The best possible balance of these shard loads on this many executors of capacity 1."""
    return best_possible(loads, [1.0] * executors)


def load_of(shards: Mapping[str, Sequence[PlanShard]], executor: str) -> float:
    return fsum(shard.load for shard in shards.get(executor, ()))


def fleet_with_loads(**loads: Sequence[float]) -> Fleet:
    """Build open executors of capacity 1 from the loads of their shards.

    `fleet_with_loads(a=[3, 2], b=[])` gives executor a the shards `a0` and `a1`, and b none.
    """
    return Fleet(
        tuple(PlanExecutor(executor) for executor in loads),
        {
            executor: [
                PlanShard(f"{executor}{at}", float(load)) for at, load in enumerate(shard_loads)
            ]
            for executor, shard_loads in loads.items()
        },
    )


def apply_moves(shards: Shards, moves: Sequence[Move], *, with_cooldown: bool = False) -> Shards:
    """Return the shards after the moves. With `with_cooldown`, moved ones may not move again."""
    after = {executor: list(listed) for executor, listed in shards.items()}
    for move in moves:
        shard = next(shard for shard in after[move.source] if shard.key == move.key)
        after[move.source].remove(shard)
        hold = ShardHold.COOLDOWN if with_cooldown else shard.hold
        after.setdefault(move.target, []).append(replace(shard, hold=hold))
    return after


def potential(shards: Shards, executors: Sequence[PlanExecutor]) -> float:
    """The measure of imbalance that fine tuning lowers.

    It is the sum over executors of (load - fair load)^2 / capacity.
    """
    level = fsum(load_of(shards, executor.name) for executor in executors) / fsum(
        s.capacity for s in executors
    )
    return fsum(
        (load_of(shards, executor.name) - level * executor.capacity) ** 2 / executor.capacity
        for executor in executors
    )


def utilisations(shards: Shards, executors: Sequence[PlanExecutor]) -> list[float]:
    return [load_of(shards, executor.name) / executor.capacity for executor in executors]


def steps_of(moves: Sequence[Move]) -> list[list[Move]]:
    """Group moves into steps: a single move, or the two moves of a swap."""
    steps: list[list[Move]] = []
    for move in moves:
        last = steps[-1] if steps else []
        if move.swap_with is not None and len(last) == 1 and last[0].key == move.swap_with:
            last.append(move)
        else:
            steps.append([move])
    return steps


def snapshot(name: str) -> dict[str, float]:
    """Read the shard loads, by key, from a file in bench/data."""
    path = SNAPSHOTS / name
    with gzip.open(path, "rt") if name.endswith(".gz") else path.open() as lines:
        return {row["key"]: float(row["load"]) for row in csv.DictReader(lines)}


def hashed(loads: Mapping[str, float], executors: int) -> Fleet:
    """A fleet in which each shard is placed by the hash of its key modulo the executor count."""
    names = [f"e{at:02d}" for at in range(executors)]
    shards: Shards = {name: [] for name in names}
    for key, executor in hash_place(loads, names).items():
        shards[executor].append(PlanShard(key, loads[key]))
    return Fleet(tuple(PlanExecutor(name) for name in names), shards)


_LOADS = st.one_of(
    st.just(0.0),
    st.integers(1, 9).map(float),  # many ties
    st.floats(1e-3, 1e3),
)


_NAMES = st.lists(st.sampled_from("abcdefg"), min_size=1, max_size=6, unique=True)
# The capacity, is_open, is_source and in_flight of a `PlanExecutor`. Repeats make a value likelier.
_EXECUTOR = st.tuples(
    st.sampled_from([1.0, 1.0, 1.0, 0.5, 2.0, 3.7]),
    st.sampled_from([True] * 5 + [False]),
    st.sampled_from([True] * 7 + [False]),
    st.sampled_from([0, 0, 0, 1, 3]),
)
# The load, hold and banned executors of a `PlanShard`.
_SHARD = st.tuples(
    _LOADS,
    st.sampled_from([None] * 6 + list(ShardHold)),
    st.sampled_from([frozenset(), frozenset(), frozenset("a"), frozenset("bc")]),
)
_EXECUTORS_AND_SHARDS = st.lists(
    st.tuples(_EXECUTOR, st.lists(_SHARD, max_size=9)), min_size=6, max_size=6
)


@st.composite
def fleets(draw: st.DrawFn) -> Fleet:
    """Arbitrary fleets: mixed capacities, closed executors, bans, holds, ties and idle shards."""
    names = draw(_NAMES)
    executors: list[PlanExecutor] = []
    shards: Shards = {}
    for name, (spec, drawn) in zip(names, draw(_EXECUTORS_AND_SHARDS), strict=False):
        executors.append(PlanExecutor(name, *spec))
        shards[name] = [PlanShard(f"{name}{at}", *shard) for at, shard in enumerate(drawn)]
    return Fleet(tuple(executors), shards)
