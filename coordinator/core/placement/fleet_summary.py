"""Summarizes a namespace's executors for placement and status queries.

A shard in a handoff counts toward its target, so that plans are made for the resulting state.
"""

from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property

from coordinator.core.model.eligibility import Eligible, Room
from coordinator.core.model.policy import BalanceBy, Policy
from coordinator.core.model.shard import Shard
from coordinator.core.placement.backoffs import backed_off
from coordinator.core.placement.ramp_up import FillLimit, fill_limits
from coordinator.core.planner import FleetStats, PlanExecutor, PlanShard, fleet_stats
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import current_room
from coordinator.core.tracking.capacity import has_known_capacities
from coordinator.core.tracking.loads.totals import moving_out
from coordinator.core.tracking.roster import to_plan_executor
from coordinator.core.tracking.soft_state import SoftState


@dataclass(frozen=True)
class Fleet:
    """The executors, with their loads and shard counts once the current handoffs complete."""

    executors: tuple[PlanExecutor, ...]
    loads: dict[str, float]
    counts: dict[str, int]
    mean: float
    unmeasured: dict[str, int] = field(default_factory=dict)
    """The number of unmeasured shards by executor. Each counts with the load `mean`."""
    newest: frozenset[str] = frozenset()
    """During a deploy, the executors that run the new version, and can start shards at once."""
    ramping: dict[str, FillLimit] = field(default_factory=dict)
    """The current ramp-up limit of each newly joined executor."""
    is_by_count: bool = False
    """Whether the policy balances by shard count instead of load."""
    caps_preferences: bool = False
    """Whether declared capacities limit the preferences that `newest` and `fill_limits` express."""
    room: Room | None = None
    """The pools and ceilings, if there are any. Valid until the next commit."""
    unlisted: Mapping[str, frozenset[str]] = field(default_factory=dict)
    """By key, the executors whose lists of keys lack it."""

    @cached_property
    def open_executors(self) -> dict[str, PlanExecutor]:
        """The executors that can receive shards, by ID."""
        return {executor.name: executor for executor in self.executors if executor.is_open}

    def weights(self, *, by_count: bool) -> dict[str, float]:
        """Each executor's total in the unit of a plan: shard count or load."""
        return {name: float(n) for name, n in self.counts.items()} if by_count else self.loads

    def allows(self, key: str, executor: str) -> bool:
        """Whether pools, ceilings and the executor's list of keys allow the shard on it."""
        if executor in self.unlisted.get(key, ()):
            return False
        return self.room is None or not self.room.obstacle(key, executor)

    def admit(self, key: str, executor: str) -> bool:
        """Like `allows`, and count an allowed shard toward the executor's ceilings."""
        if executor in self.unlisted.get(key, ()):
            return False
        return self.room is None or self.room.admit(key, executor)

    def groups(
        self, shards: list[Shard], placed: Container[str]
    ) -> Iterator[tuple[list[Shard], Fleet]]:
        """Yield the shards by pool, with the part of the fleet to try. See `Room.groups`.

        The parts share this fleet's loads, counts and room.
        """
        if self.room is None:
            yield shards, self
            return
        by_key = {shard.key: shard for shard in shards}
        executors = {executor.name: executor for executor in self.executors}
        for keys, names in self.room.groups(by_key, executors, placed):
            part = replace(self, executors=tuple(executors[name] for name in names))
            if part.open_executors:
                yield [by_key[key] for key in keys], part

    def place(self, shard: Shard, executor: str, load: float) -> None:
        """Count a shard toward its new executor, so that later placements see it."""
        before = shard.target or shard.executor
        if before is not None and before in self.loads:
            self.counts[before] -= 1
            self.loads[before] -= load
        self.counts[executor] += 1
        self.loads[executor] += load


def build_fleet(
    namespace: NamespaceState, soft: SoftState, now: float, *, is_placing: bool = False
) -> Fleet:
    """Summarize the fleet as it will be when the open handoffs complete.

    The mean load is computed only if a shard may need it. `is_placing` says that one will, although
    it is not in the namespace yet.
    """
    leaving = moving_out(namespace)
    executors = soft.roster.refreshed(namespace).executors
    loads, counts, unmeasured = soft.totals.of_all(namespace, executors, leaving)
    mean = 0.0
    if is_placing or namespace.placeable or namespace.imported or any(unmeasured.values()):
        mean = soft.loads.mean()
        loads = {name: load + unmeasured[name] * mean for name, load in loads.items()}
    newest: frozenset[str] = frozenset()
    if soft.rollout.is_mixed(namespace, now):
        newest = _newest(namespace) - soft.key_lists.unread
    ramps = fill_limits(namespace, soft, now)
    return Fleet(
        tuple((executors | _adjusted_executors(namespace, soft, leaving, now)).values()),
        loads=loads,
        counts=counts,
        mean=mean,
        unmeasured=unmeasured,
        newest=newest,
        ramping=ramps,
        is_by_count=namespace.info.policy.balancer.by is BalanceBy.COUNT,
        caps_preferences=bool(newest or ramps) and has_known_capacities(namespace, soft),
        room=current_room(namespace),
        unlisted=soft.key_lists.bans(),
    )


def _adjusted_executors(
    namespace: NamespaceState, soft: SoftState, leaving: Mapping[str, int], now: float
) -> dict[str, PlanExecutor]:
    """The executors that differ from the roster: silent, backed off, or in a handoff."""
    silent = soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    targets = (namespace.shards[key].target or "" for key in namespace.in_flight)
    excluded, starting = backed_off(namespace, soft, now), soft.starts.by_executor()
    waiting = soft.work.waiting_by_executor(namespace)
    return {
        name: to_plan_executor(
            namespace,
            record,
            leaving.get(name, 0) + starting[name] - waiting[name],
            is_silent=name in silent,
            is_backed_off=name in excluded,
        )
        for name in silent.union(leaving, targets, excluded, starting)
        if (record := namespace.executors.get(name)) is not None
    }


def _newest(namespace: NamespaceState) -> frozenset[str]:
    version, records = namespace.info.newest_version, namespace.executors.values()
    return frozenset(
        record.id for record in records if version and record.profile.version == version
    )


@dataclass(frozen=True, slots=True)
class LoadDistribution:
    """How load is spread over the executors that can receive shards or have load."""

    loads: dict[str, float]
    capacities: dict[str, float]
    open_capacities: dict[str, float]
    """The capacities of only the executors that can receive shards."""
    figures: FleetStats


def load_distribution(fleet: Fleet) -> LoadDistribution:
    """Compute the distribution. A drained, empty executor does not count as underloaded."""
    open_capacities = {name: executor.capacity for name, executor in fleet.open_executors.items()}
    loads = {e: load for e, load in fleet.loads.items() if e in open_capacities or load > 0}
    capacities = {
        executor.name: executor.capacity for executor in fleet.executors if executor.name in loads
    }
    return LoadDistribution(loads, capacities, open_capacities, fleet_stats(loads, capacities))


def to_plan_shards(fleet: Fleet, soft: SoftState, shards: Iterable[Shard]) -> list[PlanShard]:
    """Convert shards for placement, excluding executors that failed on them or lack them."""
    eligible = Eligible(fleet.room, fleet.open_executors, fleet.unlisted)
    return [
        PlanShard(
            shard.key,
            0.0 if fleet.is_by_count else soft.load_of(shard, fleet.mean),
            banned=_bans(fleet, soft, eligible, shard.key),
        )
        for shard in shards
        if shard.key not in fleet.unlisted or any(eligible.for_shard(shard.key))
    ]


def _bans(fleet: Fleet, soft: SoftState, eligible: Eligible, key: str) -> frozenset[str]:
    unlisted = fleet.unlisted.get(key, frozenset())
    if key not in soft.failures:
        return unlisted
    return unlisted | soft.failures.bans(key, eligible.for_shard(key))


def is_by_count(policy: Policy, *, has_load: bool) -> bool:
    """Whether every shard weighs 1. A plan's figures are then counts, not loads."""
    by, has_marks = policy.balancer.by, policy.balancer.low_mark is not None
    return by is BalanceBy.COUNT or (by is BalanceBy.AUTO and not (has_load or has_marks))


def counts_shards(policy: Policy, fleet: Fleet) -> bool:
    """Whether this fleet is balanced by shard count instead of load."""
    return is_by_count(policy, has_load=any(fleet.loads.values()))
