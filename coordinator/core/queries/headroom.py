"""Checks whether the remaining executors can take the load of those being drained.

This uses executor totals rather than a placement, so it is cheap enough for every operator
action. It ignores lists of keys, which can differ for a moment, and so must not refuse a drain.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from math import fsum
from typing import Final

from coordinator.core.model.eligibility import Eligible
from coordinator.core.placement.fleet_summary import Fleet, build_fleet
from coordinator.core.planner import by_pool
from coordinator.core.queries.plurals import counted
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import room_among
from coordinator.core.tracking.capacity import has_default_slots, has_known_capacities
from coordinator.core.tracking.soft_state import SoftState

FULL: Final = 1.0
"""The utilisation limit when the policy has no `high_mark`."""


@dataclass(frozen=True, slots=True)
class Headroom:
    """The state of the fleet if some executors were drained."""

    shards: int
    """The number of shards that would have to move."""
    load: float
    """Their smoothed load."""
    pinned: int
    """How many of them are pinned to their executor, and would stay until unpinned."""
    executors: int
    """The number of remaining executors that can receive shards."""
    capacity: float
    """Their total capacity."""
    mean_before: float
    """The current mean utilisation of the remaining and the drained executors."""
    mean_after: float
    """The remaining executors' mean utilisation after this and earlier drains; 0 if none remain."""
    recent_after: float
    """Likewise, with the loads of the last few heartbeats instead of the smoothed ones."""
    mark: float | None
    """The highest acceptable mean; None if capacities are not declared in the unit of loads."""
    has_capacities: bool
    """Whether capacities are known. A load above one may mean that they are only weights."""
    lacks_room: bool = False
    """Whether the shards exceed what the remaining executors' ceilings allow in total."""
    pool: str = ""
    """The pool that these figures describe; empty if they describe the whole fleet."""

    @property
    def overload(self) -> str:
        """Why the drain would overload the fleet; empty if it would not."""
        reason = self._reason()
        return f"in pool {self.pool!r}, {reason}" if reason and self.pool else reason

    @property
    def recent_overload(self) -> str:
        """A warning if the recent loads would not fit. They may be a burst, so it is no refusal."""
        mark = FULL if self.mark is None and self.has_capacities else self.mark
        if not self.shards or mark is None or self.recent_after <= mark:
            return ""
        doubt = " and capacities are in its unit" if self.mark is None else ""
        pool = f" of pool {self.pool!r}" if self.pool else ""
        return (
            f"at the recent loads, the drain brings the"
            f" {counted(self.executors, 'remaining executor')}{pool} to {self.recent_after:.0%} of"
            f" their capacity, above {mark:.0%}; if that load lasts{doubt}, add executors or"
            " undrain"
        )

    def _reason(self) -> str:
        if not self.shards:
            return ""
        shards = counted(self.shards, "shard")
        if not self.executors:
            return f"no other executor can take its {shards}"
        if self.lacks_room:
            return f"its {shards} would not fit under the remaining executors' ceilings"
        if self.mark is None or self.mean_after <= self.mark:
            return ""
        return (
            f"its {shards} would bring the {counted(self.executors, 'remaining executor')}"
            f" from {self.mean_before:.0%} to {self.mean_after:.0%} of their capacity, above"
            f" {self.mark:.0%}"
        )


def headroom_without(
    namespace: NamespaceState, soft: SoftState, gone: Collection[str], now: float
) -> Headroom:
    """Compute the headroom after draining the executors in `gone`.

    With pools, the remaining executors are those of the drained pool that fares worst.
    """
    fleet = build_fleet(namespace, soft, now)
    whole = _headroom(namespace, soft, fleet, gone, now)
    remaining = fleet.open_executors.keys() - gone
    eligible, parts = Eligible(room_among(namespace, remaining), remaining, unlisted={}), []
    for name, pool in by_pool(fleet.executors).items() if namespace.info.policy.pools else ():
        part = _headroom(namespace, soft, replace(fleet, executors=tuple(pool)), gone, now)
        if part.shards:
            leaves_pool = not part.executors and any(eligible.for_pool(name))
            parts.append(whole if leaves_pool else replace(part, pool=name))
    worst = max(
        parts,
        key=lambda part: (bool(part.overload), bool(part.recent_overload), part.mean_after),
        default=whole,
    )
    if worst.overload:
        return worst
    return replace(worst, shards=whole.shards, load=whole.load, pinned=whole.pinned)


def _lacks_room(
    soft: SoftState, fleet: Fleet, sources: list[str], targets: list[str], now: float
) -> bool:
    if fleet.room is None:
        return False
    shards = sum(fleet.counts[name] for name in sources)
    memory = sum(fleet.room.usage(name).memory for name in sources)
    idle = soft.limits.idle_shards([*sources, *targets], now)
    return not fleet.room.holds_in_total(targets, shards, memory, idle=idle)


def _headroom(
    namespace: NamespaceState, soft: SoftState, fleet: Fleet, gone: Collection[str], now: float
) -> Headroom:
    left = [executor for name, executor in fleet.open_executors.items() if name not in gone]
    draining = [executor for executor in fleet.executors if executor.name in gone]
    load = fsum(fleet.loads[executor.name] for executor in draining)
    carried = fsum(fleet.loads[executor.name] for executor in left)
    # Count unfinished drains, or consecutive drains would use the same spare capacity.
    earlier = [
        e.name
        for e in fleet.executors
        if e.name not in gone and namespace.is_draining(namespace.executors[e.name])
    ]
    pending = fsum(fleet.loads[name] for name in earlier)
    # Recent totals would count a shard twice, or not at all, for some seconds after it has moved.
    sharing = filter(namespace.owned, (*earlier, *(e.name for e in (*left, *draining))))
    excess = fsum(soft.loads.shift(name).excess for name in sharing)
    capacity = fsum(executor.capacity for executor in left)
    before = capacity + fsum(executor.capacity for executor in draining)
    hottest = max(
        (fleet.loads[member.name] / member.capacity for member in fleet.executors), default=0.0
    )
    has_capacities = has_known_capacities(namespace, soft) and not any(
        has_default_slots(soft, member.name) for member in fleet.executors
    )
    is_absolute = has_capacities and hottest <= FULL
    high_mark = namespace.info.policy.balancer.high_mark
    pins = namespace.pinned
    return Headroom(
        shards=sum(fleet.counts[executor.name] for executor in draining),
        load=load,
        pinned=sum(
            namespace.shards[key].pin == executor.name
            for executor in draining
            for key in namespace.owned(executor.name).keys() & pins.keys()
        ),
        executors=len(left),
        capacity=capacity,
        mean_before=(carried + load) / before if before else 0.0,
        mean_after=(carried + pending + load) / capacity if capacity else 0.0,
        recent_after=(carried + pending + load + excess) / capacity if capacity else 0.0,
        mark=high_mark if high_mark is not None else FULL if is_absolute else None,
        has_capacities=has_capacities,
        lacks_room=_lacks_room(
            soft, fleet, earlier + [e.name for e in draining], [e.name for e in left], now
        ),
    )
