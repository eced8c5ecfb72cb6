"""Spreads the shards that may crash executors, so that further crashes identify them.

A single executor gets half of the suspects at a time, and those that run there for 1.5 leases are
cleared.
"""

from collections import Counter
from collections.abc import Sequence
from heapq import heapify, heappop, heappush
from math import ceil

from coordinator.core.failures.decisions.poison import TRIAL_LEASES
from coordinator.core.model.shard import Shard
from coordinator.core.model.types import Placement
from coordinator.core.placement.backoffs import backed_off
from coordinator.core.placement.fleet_summary import Fleet
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.poison import (
    most_crashes,
)
from coordinator.core.state.strike_index import crashes_of
from coordinator.core.tracking.soft_state import SoftState


def suspects_among(vacant: Sequence[Shard]) -> list[Shard]:
    """The unpinned shards with the highest crash count, if it is above one."""
    crash_count = most_crashes(vacant)
    return [
        shard
        for shard in vacant
        if crash_count > 1 and crashes_of(shard) == crash_count and not shard.pin
    ]


def place_suspects(
    namespace: NamespaceState, soft: SoftState, fleet: Fleet, suspects: Sequence[Shard], now: float
) -> list[Placement]:
    """Spread suspects evenly by count, so that the next crash narrows them down.

    A lone executor gets half of them first. The other half stays unassigned during the trial.
    """
    executors = [*fleet.open_executors.values()]
    crash_count = most_crashes(suspects)
    peers = namespace.strikes.with_crashes(crash_count)
    owners = Counter(namespace.shards[key].executor for key in peers)
    counts = {member.name: owners[member.name] for member in executors}
    room = len(peers)
    if len(executors) == 1 and _needs_trial(namespace, soft, crash_count, now):
        trial_s = TRIAL_LEASES * namespace.info.lease_bound_s
        if now < soft.crashes.begin_trial(now, trial_s):
            room = ceil(len(peers) / 2)
    capacities = {member.name: member.capacity for member in executors}
    crashes = namespace.strikes.crashes_by_executor()

    def turn(name: str) -> tuple[int, int, float, str]:
        # Avoid executors that crash by themselves: they would add false evidence. This goes by
        # name, or a deploy that kills each worker in turn would keep the suspects just ahead of it.
        return counts[name], crashes[name], fleet.loads[name] / capacities[name], name

    turns = [turn(name) for name in capacities]
    heapify(turns)
    placements: list[Placement] = []
    for shard in suspects:
        if counts[turns[0][-1]] >= room:
            break  # every executor is full
        skipped = []
        while turns and not fleet.admit(shard.key, turns[0][-1]):
            skipped.append(heappop(turns))
        executor = heappop(turns)[-1] if turns else None
        for entry in skipped:
            heappush(turns, entry)
        if executor is None:
            continue
        counts[executor] += 1
        fleet.counts[executor] += 1
        fleet.loads[executor] += soft.load_of(shard, fleet.mean)
        placements.append(Placement(shard.key, executor))
        heappush(turns, turn(executor))
    return placements


def _needs_trial(namespace: NamespaceState, soft: SoftState, crash_count: int, now: float) -> bool:
    """Whether the only open executor must first survive half of the suspects.

    A trial also clears a shard that needs longer to kill its executor. So there is none beside a
    backed-off executor, which will return and can then share the suspects.
    """
    threshold = namespace.info.policy.poison_threshold
    if threshold is None or crash_count < threshold:
        return False
    return not backed_off(namespace, soft, now)
