"""Balancing plans, simulations and capacity estimates."""

from msgspec import Struct


class PlannedMove(Struct, frozen=True):
    """A move chosen by the planner."""

    key: str  #: Shard key.
    source: str  #: The executor that releases the shard.
    target: str  #: The executor that receives it.
    load: float = 0.0  #: The shard's load.
    reason: str = ""  #: The planner's code for the kind of move.
    gain: float = 0.0  #: Reduction in imbalance. In a swap, the heavier shard has the gain of both.
    source_before: float = 0.0  #: Utilisation of the source before the move.
    source_after: float = 0.0  #: Utilisation of the source after the move.
    target_before: float = 0.0  #: Utilisation of the target before the move.
    target_after: float = 0.0  #: Utilisation of the target after the move.
    swap_with: str | None = None  #: In a swap, the shard that moves the other way.
    why: str = ""  #: Explanation of the move.


class RejectedMove(Struct, frozen=True):
    """A move that the planner considered and rejected."""

    key: str  #: Shard key.
    source: str  #: The shard's owner.
    target: str  #: The executor that would have received it.
    load: float = 0.0  #: The shard's load.
    rule: str = ""  #: The rule that prevents the move.
    why: str = ""  #: Explanation of `rule`.
    worth: float = 0.0  #: Gain per cost, as a multiple of the minimum that a move needs.


class FleetView(Struct, frozen=True):
    """A summary of executor utilisation."""

    executors: int = 0  #: Number of executors.
    hottest: float = 0.0  #: Highest executor utilisation.
    hottest_executor: str = ""  #: The executor with the highest utilisation.
    mean: float = 0.0  #: Mean utilisation.
    coldest: float = 0.0  #: Lowest executor utilisation.
    coldest_executor: str = ""  #: The executor with the lowest utilisation.
    spread: float = 0.0  #: Standard deviation of executor utilisation, divided by the mean.


class PlanView(Struct, frozen=True):
    """The moves of one balancing pass."""

    start_gap: float = 0.0  #: The utilisation gap that starts a pass, as a fraction of the mean.
    stop_gap: float = 0.0  #: The utilisation gap that ends a pass, as a fraction of the mean.
    budget: int = 0  #: Maximum number of moves.
    moves: int = 0  #: Number of planned moves.
    moved: list[PlannedMove] = []  #: The first 100 moves, in planning order.
    moved_load: float = 0.0  #: Total load of the moved shards.
    held_back: int = 0  #: Number of moves deferred by the limit on handoffs per executor.
    rejected: list[RejectedMove] = []  #: Up to 40 rejected moves.
    stopped: str = ""  #: Why planning ended.
    stopped_why: str = ""  #: Explanation of `stopped`.
    blocked: str | None = None  #: Why the busiest executor cannot shed load, if it needs to.
    blocked_why: str | None = None  #: Explanation of `blocked`.
    skipped: str | None = None  #: Why balancing is suspended, if it is.
    skipped_why: str | None = None  #: Explanation of `skipped`.
    before: FleetView = FleetView()  #: Utilisation before the moves.
    after: FleetView = FleetView()  #: Predicted utilisation after the moves.
    best_possible: float = 0.0  #: Lower bound on the spread of any placement of these shards.
    best_possible_hottest: float = 0.0  #: Lower bound on the highest utilisation.
    by: str | None = None  #: With `count`, every shard's load is 1 in these figures.
    urgent: bool = False  #: Whether this is an urgent rebalance rather than fine tuning.


class WhatIfView(Struct, frozen=True):
    """The placement that the planner would eventually reach on a hypothetical fleet."""

    executors: int = 0  #: Number of executors in the simulated fleet.
    owed: int = 0  #: Number of shards that must move because their executor was removed.
    unplaced: int = 0  #: Number of shards that no executor could take.
    passes: int = 0  #: Number of budget windows that the balancing moves need.
    static_hash: float = 0.0  #: Highest utilisation under `blake2s(key) % n`.
    plan: PlanView = PlanView()  #: The balancing moves that follow the required ones.


class CapacityRow(Struct, frozen=True):
    """The simulated result for one fleet size."""

    executors: int = 0  #: Number of executors.
    mean: float = 0.0  #: Mean utilisation.
    best_possible: float = 0.0  #: Lower bound on the highest utilisation.
    planned: float = 0.0  #: Highest utilisation after balancing.
    static_hash: float = 0.0  #: Highest utilisation under `blake2s(key) % n`.
    moves: int = 0  #: Number of moves, including those off removed executors.
    spread: float = 0.0  #: Standard deviation of executor utilisation, divided by the mean.
    is_enough: bool | None = None
    """False if shards would wait. Otherwise whether `planned` is at most `high_mark`, or null."""
    unplaced: int = 0  #: Number of shards that pools and ceilings would leave waiting.


class ZoneLossView(Struct, frozen=True):
    """The simulated loss of the zone with the most capacity."""

    zone: str = ""  #: The zone.
    executors: int = 0  #: Number of its executors.
    unplaced: int = 0  #: Number of shards that no remaining executor could take.
    hottest: float = 0.0  #: Highest utilisation after failover and balancing.
    mark: float | None = None  #: `high_mark`, or else 1 if capacity is declared.
    survives: bool = False
    """Whether every shard would run, and `hottest` is within `mark` if that is set."""


class CapacityView(Struct, frozen=True):
    """An estimate of how many executors the current load needs."""

    demand: float = 0.0  #: Total smoothed load of all shards.
    executors: int = 0  #: Number of executors that accept shards.
    capacity: float = 0.0  #: Their total capacity.
    fair_share: float = 0.0  #: `demand` divided by `executors`.
    floor: float = 0.0  #: Minimum load of the busiest executor: `fair_share` or `heaviest_shard`.
    heaviest_shard: float = 0.0  #: The highest load of a single shard.
    high_mark: float | None = None  #: The policy's `balancer.high_mark`.
    needed: int | None = None
    """The smallest fleet that the balancer keeps within `high_mark` and the ceilings; null if
    neither is set. Without pools and ceilings, also null if no fleet would do, as when most shards
    exceed the mark. Otherwise each such shard counts as one executor."""
    needed_planned: int | None = None
    """The smallest fleet in `table` that stays within `high_mark`."""
    lower_bound: bool = False  #: An executor is saturated, so real demand is higher than measured.
    saturated: list[str] = []  #: Names of the saturated executors.
    unmeasured_ratio: float = 0.0  #: Fraction of shards whose load is unknown or stale.
    table: list[CapacityRow] = []  #: One row per simulated fleet size.
    has_capacity: bool = True  #: False if capacity is undeclared. Utilisation then equals load.
    zone_loss: ZoneLossView | None = None  #: Null if no executor reports a zone.
