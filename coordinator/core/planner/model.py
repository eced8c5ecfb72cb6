"""Inputs and results of the planner. Utilisation is load divided by capacity."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import compress
from math import fsum, sqrt
from operator import attrgetter

from coordinator.core.model.eligibility import Limits
from coordinator.core.model.pools import DEFAULT_POOL


class ShardHold(StrEnum):
    """Why balancing may not move a shard now. The shard still counts as load."""

    PINNED = "pinned"
    COOLDOWN = "cooldown"
    IN_FLIGHT = "in_flight"  # until its start has completed
    UNMEASURED = "unmeasured"
    BUSY = "busy"
    FAILING = "failing"
    FAILED_STOP = "failed_stop"


class MoveReason(StrEnum):
    """The purpose of a move."""

    RELIEVE = "relieve"
    SWAP = "swap"
    LEVEL_IDLE = "level_idle"
    MAKE_ROOM = "make_room"


class StopReason(StrEnum):
    """Why a plan contains no further moves. Of several pools' reasons, the last listed counts."""

    NO_EXECUTORS = "no_executors"  # no executor can receive shards
    LEVEL = "level"  # hottest and coldest are closer than the gap
    QUIET = "quiet"  # every source is at or below the quiet mark
    BELOW_HIGH_MARK = "below_high_mark"  # with water marks, no executor has load left to shed
    BELOW_START_GAP = "below_start_gap"  # steps exist, but none passes the start threshold
    NOTHING_WORTH_IT = "nothing_worth_it"  # uneven, but no legal step is worth its cost
    BUDGET = "budget"  # limits prevented further moves


class BlockedReason(StrEnum):
    """Why the hottest executor stays overloaded."""

    FLOOR = "floor"  # its shards are so heavy that even another executor would not relieve it
    CAPACITY = "capacity"  # the other executors are too full, and another one would relieve it
    PINNED = "pinned"
    COOLDOWN = "cooldown"
    BUDGET = "budget"  # the move budget or a handoff limit is exhausted
    RAMP_UP = "ramp_up"  # the colder executors take shards only gradually
    IN_FLIGHT = "in_flight"  # its shards are still moving or starting
    FAILING = "failing_shards"  # its shards have failing tasks or jobs
    FAILED_STOP = "failed_stop"  # stops have failed, so its shards stay or move one at a time
    NO_TARGET = "no_target"  # every colder executor is closed or banned
    STALE_DATA = "stale_data"  # its shards are not measured yet
    BUSY = "busy"  # its shards have running work
    CEILING = "ceiling"  # the colder executors have no room for its shards
    MEMORY = "memory"  # the colder executors are near the memory limit of their containers


@dataclass(frozen=True, slots=True)
class PlanExecutor:
    """An executor as the planner sees it."""

    name: str
    capacity: float = 1.0
    is_open: bool = True  # may receive shards
    is_source: bool = True  # may give up shards; a cordoned executor is closed but a source
    in_flight: int = 0  # incoming and outgoing handoffs in progress
    zone: str = ""  # failure domain
    pool: str = DEFAULT_POOL
    awaits_health: bool = False  # closed only because its health check fails, or has failed lately
    lacks_memory: bool = False  # closed only because it is near the memory limit of its container
    awaits_memory: bool = False  # it takes more shards once its newest have been measured


def by_pool(executors: Iterable[PlanExecutor]) -> dict[str, list[PlanExecutor]]:
    """Group executors by pool, sorted by pool name. Load is balanced only within a pool."""
    pools: dict[str, list[PlanExecutor]] = {}
    for executor in executors:
        pools.setdefault(executor.pool, []).append(executor)
    return dict(sorted(pools.items()))


def interleave_zones(executors: Iterable[PlanExecutor]) -> list[PlanExecutor]:
    """Order executors round-robin by zone, and by name within a zone.

    Ties are broken in this order, which spreads the heaviest and the first shards over zones. Zones
    never override load.
    """
    by_name = sorted(executors, key=attrgetter("name"))
    if len({executor.zone for executor in by_name}) <= 1:
        return by_name
    zone_counts: dict[str, int] = {}
    ranked: list[tuple[int, str, str, PlanExecutor]] = []
    for executor in by_name:
        rank = zone_counts.get(executor.zone, 0)
        zone_counts[executor.zone] = rank + 1
        ranked.append((rank, executor.zone, executor.name, executor))
    return [executor for _, _, _, executor in sorted(ranked, key=lambda entry: entry[:3])]


@dataclass(frozen=True, slots=True)
class PlanShard:
    """A shard as the planner sees it."""

    key: str
    load: float
    hold: ShardHold | None = None
    banned: frozenset[str] = frozenset()  # executors it may not go to


@dataclass(frozen=True, slots=True)
class ShardLoads:
    """The shards of one executor, as parallel collections of keys and loads."""

    keys: Collection[str] = ()
    loads: Sequence[float] = ()
    total: float = 0.0
    top: float = 0.0
    """Load of the heaviest shard."""

    @classmethod
    def of(cls, keys: Collection[str], loads: Sequence[float]) -> ShardLoads:
        """Build the record, computing `total` and `top`."""
        return cls(keys, loads, fsum(loads), max(loads, default=0.0))


@dataclass(frozen=True, slots=True)
class UnusedShards:
    """The shards without load in an executor's last report. Stored as one byte per shard."""

    reported: Sequence[str] = ()
    is_unused: bytes = b""

    def as_set(self) -> set[str]:
        """Return their keys."""
        return set(compress(self.reported, self.is_unused))


@dataclass(frozen=True, slots=True)
class Holdings:
    """The shards of every executor. Restrictions on moves are rare, so they are stored apart."""

    by_executor: Mapping[str, ShardLoads]
    holds: Mapping[str, ShardHold] = field(default_factory=dict)
    """The shards that may not move now, by key."""
    bans: Mapping[str, frozenset[str]] = field(default_factory=dict)
    """The executors that a shard may not move to, by shard key."""
    limits: Limits | None = None
    """The pools and ceilings, if there are any."""
    connected: frozenset[str] = frozenset()
    """The shards with open connections, which a move would close."""
    unused: Mapping[str, UnusedShards] = field(default_factory=dict)
    """By executor."""
    unlisted: Mapping[str, frozenset[str]] = field(default_factory=dict)
    """Those of `bans` that are due to lists of keys. Only explanations tell them apart."""

    @classmethod
    def of(cls, shards_by_executor: Mapping[str, Sequence[PlanShard]]) -> Holdings:
        """Build holdings from individual shard records."""
        shards = [shard for owned in shards_by_executor.values() for shard in owned]
        return cls(
            by_executor={
                executor: ShardLoads.of(
                    [shard.key for shard in owned], [shard.load for shard in owned]
                )
                for executor, owned in shards_by_executor.items()
            },
            holds={shard.key: shard.hold for shard in shards if shard.hold is not None},
            bans={shard.key: shard.banned for shard in shards if shard.banned},
        )

    def shard(self, key: str, load: float) -> PlanShard:
        """Return a shard together with its hold and bans."""
        return PlanShard(key, load, self.holds.get(key), self.bans.get(key, frozenset()))


@dataclass(frozen=True, slots=True)
class Move:
    """A planned move, with the utilisations that justify it.

    A swap is two consecutive moves that name each other in `swap_with`. Both show the utilisations
    before and after the whole swap, and the heavier one carries the whole gain.
    """

    key: str
    source: str
    target: str
    load: float
    reason: MoveReason
    gain: float  # decrease of the potential (see steps.py), in `WorkingState.unit`
    source_before: float
    source_after: float
    target_before: float
    target_after: float
    swap_with: str | None = None
    is_source_full: bool = False


@dataclass(frozen=True, slots=True)
class BlockedExecutor:
    """The most utilised executor, and why the plan cannot reduce its load."""

    executor: str
    reason: BlockedReason


@dataclass(frozen=True, slots=True)
class Dominant:
    """A shard so heavy that the best placement gives it an executor of its own."""

    key: str
    load: float


@dataclass(frozen=True, slots=True)
class ImbalanceBound:
    """A lower bound on the imbalance of any placement, ignoring pins, bans and ceilings."""

    spread: float
    max: float  # utilisation of the hottest executor
    level: float  # ideal utilisation of the executors without a dominant shard
    dominant: tuple[Dominant, ...]  # heaviest first


@dataclass(frozen=True, slots=True)
class FleetStats:
    """How evenly load is distributed. An empty fleet has empty names and zeros."""

    hottest: str
    hottest_utilisation: float
    coldest: str
    coldest_utilisation: float
    mean: float  # total load / total capacity
    spread: float  # standard deviation / mean of utilisation, weighted by capacity
    total: float

    @property
    def max_over_mean(self) -> float:
        """Highest utilisation divided by the mean; 1 for a fleet without load."""
        return self.hottest_utilisation / self.mean if self.mean > 0.0 else 1.0


@dataclass(frozen=True, slots=True)
class Plan:
    """The result of one balancing pass. Moves are in the order in which they were planned."""

    moves: tuple[Move, ...]
    stop: StopReason
    blocked: BlockedExecutor | None
    before: FleetStats
    after: FleetStats
    bound: ImbalanceBound
    # Moves deferred by a handoff or ramp limit. The next pass plans them afresh.
    held_back: tuple[Move, ...] = ()
    # By pool, the score that a step had to exceed, in `WorkingState.unit`.
    thresholds: Mapping[str, float] = field(default_factory=dict)
    # Those of `PlanOptions.least_gaps` that raised a threshold.
    least_gaps: Mapping[str, float] = field(default_factory=dict)
    # A cordoned executor could take load. The pass sets this, since the planner knows no cordons.
    needs_uncordon: bool = False
    # The executors that an urgent plan found at the level with no move in flight, and left there.
    levelled: frozenset[str] = frozenset()

    @property
    def has_work(self) -> bool:
        """Whether there are moves to make, now or when the limits allow."""
        return bool(self.moves) or self.stop is StopReason.BUDGET

    @property
    def moved_load(self) -> float:
        """Total load of the moved shards."""
        return sum(move.load for move in self.moves)


@dataclass(frozen=True, slots=True)
class Placement:
    """The executor chosen for a shard."""

    key: str
    target: str
    load: float


@dataclass(frozen=True, slots=True)
class Placements:
    """The placed shards, and the keys of those that no executor can take now."""

    placed: tuple[Placement, ...]
    unplaced: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RampAllowance:
    """How much more a new or nearly full executor may receive for now. None means no limit."""

    load: float | None = None
    count: int | None = None
    at_least: int = 0  # shards allowed regardless of their load, since shards are indivisible


@dataclass(frozen=True, slots=True)
class WaterMarks:
    """An executor sheds load from when its utilisation passes `high` until it is down to `low`."""

    high: float
    low: float
    shedding: frozenset[str] = frozenset()
    """The executors that were shedding load in the last pass."""

    def keeps_load(self, executor: str, utilisation: float) -> bool:
        """Whether the executor keeps its load at this utilisation."""
        return utilisation <= (self.low if executor in self.shedding else self.high)


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanOptions:
    """Thresholds and limits of a plan. Gaps are fractions of the mean executor load."""

    start_gap: float
    stop_gap: float
    budget: int
    """Maximum number of moves. A swap counts as two."""
    budget_reason: BlockedReason = BlockedReason.BUDGET
    """What keeps `budget` from being larger."""
    per_executor: int | None = None
    """Maximum handoffs per executor, including those in progress."""
    ramps: Mapping[str, RampAllowance] = field(default_factory=dict)
    """Limits for new executors, by name."""
    least_gaps: Mapping[str, float] = field(default_factory=dict)
    """By pool: every step must gain as much as closing such a gap would."""
    load_cost: float = 1.0
    """Extra cost, in moves, of moving as much load as a mean executor has."""
    cold: int = 8
    """How many of the coldest executors are tried as targets for each source."""
    quiet_mark: float | None = None
    """Executors at or below this utilisation keep their shards."""
    nearly_full_mark: float = 0.0
    """Up to this utilisation, an executor is not blocked just because its shards fit nowhere."""
    not_quiet: frozenset[str] = frozenset()
    """Executors for which an urgent plan ignores the quiet mark."""
    marks: WaterMarks | None = None
    """If set, they replace the quiet mark, and idle shards stay too."""
    is_urgent: bool = False
    """Plan urgent moves instead of fine tuning."""
    focus: frozenset[str] | None = None
    """The executors that an urgent plan is for; None for all. Fine tuning is always for all."""
    relief: Mapping[str, float] | None = None
    """If set, plan only for these full executors to shed these loads."""
    last_resorts: frozenset[str] = frozenset()
    """These executors give up nothing. They take shards only from those of `relief` or
    `overloaded`, and only if the others cannot."""
    overloaded: frozenset[str] = frozenset()
    evens_counts: bool = False
    """An urgent plan also evens out shard counts, by moving idle shards."""
    count_gap: float = 0.0
    """It begins to do so if an executor lacks more than this fraction of its share of shards."""
    evening_pools: frozenset[str] = frozenset()
    """The pools in which it has begun, and so continues until the counts are even."""
    spreading: frozenset[str] = frozenset()
    """Executors that, while quiet, give up even their used shards to even out the counts."""

    def is_for(self, executor: str) -> bool:
        """Whether the plan moves shards for this executor's own sake."""
        return self.focus is None or not self.is_urgent or executor in self.focus

    def least_gap(self, pool: str) -> float:
        """The pool's least gap; 0 unless it is wider than `stop_gap`."""
        gap = self.least_gaps.get(pool, 0.0)
        return gap if gap > self.stop_gap else 0.0

    def is_quiet(self, executor: str, utilisation: float) -> bool:
        """Whether the executor keeps its load at this utilisation."""
        mark = self.quiet_mark
        return mark is not None and utilisation <= mark and executor not in self.not_quiet


def fleet_stats(loads: Mapping[str, float], capacities: Mapping[str, float]) -> FleetStats:
    """Summarise executor loads. Capacity defaults to 1.

    Sums are exact, so the result does not depend on input order.
    """
    if not loads:
        return FleetStats("", 0.0, "", 0.0, 0.0, 0.0, 0.0)
    capacity = {executor: capacities.get(executor, 1.0) for executor in loads}
    total = fsum(loads.values())
    total_capacity = fsum(capacity.values())
    mean = total / total_capacity
    ranked = sorted((load / capacity[executor], executor) for executor, load in loads.items())
    coldest, hottest = ranked[0], ranked[-1]
    squares = fsum(
        capacity[executor] * (utilisation - mean) ** 2 for utilisation, executor in ranked
    )
    return FleetStats(
        hottest=hottest[1],
        hottest_utilisation=hottest[0],
        coldest=coldest[1],
        coldest_utilisation=coldest[0],
        mean=mean,
        spread=sqrt(squares / total_capacity) / mean if mean > 0.0 else 0.0,
        total=total,
    )
