"""Initial states shared by all methods: hashed, drifted, one executor added, one removed."""

from collections.abc import Callable, Mapping
from math import exp
from random import Random
from typing import Final

from bench.balance.fleet import Fleet, executor_name, executor_number
from bench.balance.ours import LEVELS, Ours
from bench.balance.rules import run
from coordinator.core.planner import PlanExecutor, PlanShard, hash_place, place
from tests.rig.load_snapshots import Snapshot

DRIFT_SIGMA: Final = 0.5
"""Each load is multiplied by exp(N(0, this)): two thirds of all stay within a factor of 1.65."""


def hashed(snapshot: Snapshot, count: int) -> Fleet:
    """Place by blake2s(key) modulo the executor count, as without a coordinator."""
    names = [executor_name(at) for at in range(count)]
    placed = hash_place(snapshot.loads, names)
    where = {key: executor_number(name) for key, name in placed.items()}
    return Fleet(snapshot.loads, where, count)


def drifted(snapshot: Snapshot, count: int) -> Fleet:
    """Balance the fleet, then change every load randomly with a fixed seed."""
    settled = _settled(snapshot, count)
    rng = Random(f"{snapshot.name}/{count}")
    loads = {
        key: load * exp(rng.gauss(0.0, DRIFT_SIGMA)) for key, load in sorted(settled.loads.items())
    }
    return Fleet(loads, settled.where, count)


def joined(snapshot: Snapshot, count: int) -> Fleet:
    """Balance on one executor fewer, then add an empty one."""
    if count < 2:
        return hashed(snapshot, count)
    settled = _settled(snapshot, count - 1)
    return Fleet(settled.loads, settled.where, count)


def left(snapshot: Snapshot, count: int) -> Fleet:
    """Balance on one executor more, then remove the last and reassign its shards."""
    settled = _settled(snapshot, count + 1)
    executors = [PlanExecutor(executor_name(at)) for at in range(count)]
    orphans = [PlanShard(key, load) for load, key in settled.shard_loads[count]]
    result = place(
        orphans,
        executors,
        {executor.name: settled.totals[at] for at, executor in enumerate(executors)},
        {executor.name: len(settled.shard_loads[at]) for at, executor in enumerate(executors)},
    )
    where = dict(settled.where)
    where.update((one.key, executor_number(one.target)) for one in result.placed)
    return Fleet(settled.loads, where, count)


STARTS: Final[Mapping[str, Callable[[Snapshot, int], Fleet]]] = {
    "hash": hashed,
    "drift": drifted,
    "join": joined,
    "leave": left,
}


def _settled(snapshot: Snapshot, count: int) -> Fleet:
    fleet = hashed(snapshot, count)
    run(Ours(*LEVELS["tight"]), fleet)
    return fleet
