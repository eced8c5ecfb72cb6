"""Schemas for plans, simulations, capacity estimates and past balancing decisions."""

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from coordinator.api.schemas.balance import PlannedMove
from coordinator.api.schemas.data_plane import ExecutorName
from coordinator.config.policy import BalancerFields

SIMULATED_EXECUTORS_MAX: Final = 10_000
Names = Annotated[list[ExecutorName], Meta(max_length=1_000)]


class BalancerChange(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A policy change to simulate."""

    balancer: BalancerFields = BalancerFields()  #: Omitted fields keep their current values.


class WhatIfRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A hypothetical fleet to simulate."""

    executors: Annotated[int, Meta(ge=1, le=SIMULATED_EXECUTORS_MAX)] | None = None
    """Resize the fleet to this many executors, after the removals."""
    without_hosts: Names = []  #: Remove every executor on these hosts.
    without_executors: Names = []  #: Remove these executors.
    policy: BalancerChange = BalancerChange()  #: Settings to try.


class FleetView(Struct, frozen=True, kw_only=True):
    """A summary of executor utilisation."""

    executors: int  #: Number of executors.
    hottest: float  #: Highest executor utilisation.
    hottest_executor: str  #: The executor with the highest utilisation.
    mean: float  #: Mean utilisation.
    coldest: float  #: Lowest executor utilisation.
    coldest_executor: str  #: The executor with the lowest utilisation.
    spread: float  #: Standard deviation of executor utilisation, divided by the mean.


class RejectedMove(Struct, frozen=True, kw_only=True):
    """A move that the planner considered and rejected."""

    key: str  #: Shard key.
    source: str  #: The shard's owner.
    target: str  #: The executor that would have received it.
    load: float  #: The shard's load.
    rule: str  #: The rule that prevents the move.
    why: str  #: Explanation of `rule`.
    worth: float  #: Gain per cost, as a multiple of the minimum that a move needs.


class PlanResponse(Struct, frozen=True, kw_only=True):
    """The moves of one balancing pass."""

    by: Literal["load", "count"]  #: With `count`, every shard's load is 1 in these figures.
    urgent: bool  #: Whether this is an urgent rebalance rather than fine tuning.
    start_gap: float  #: The utilisation gap that starts a pass, as a fraction of the mean.
    stop_gap: float  #: The utilisation gap that ends a pass, as a fraction of the mean.
    budget: int  #: Maximum number of moves.
    moves: int  #: Number of planned moves.
    moved: list[PlannedMove]  #: The first 100 moves, in planning order.
    moved_load: float  #: Total load of the moved shards.
    held_back: int  #: Number of moves deferred by the limit on handoffs per executor.
    rejected: list[RejectedMove]  #: Up to 40 rejected moves.
    stopped: str  #: Why planning ended.
    stopped_why: str  #: Explanation of `stopped`.
    blocked: str | None  #: Why the busiest executor cannot shed load, if it needs to.
    blocked_why: str | None  #: Explanation of `blocked`.
    skipped: str | None  #: Why balancing is suspended, if it is.
    skipped_why: str | None  #: Explanation of `skipped`.
    before: FleetView  #: Utilisation before the moves.
    after: FleetView  #: Predicted utilisation after the moves.
    best_possible: float  #: Lower bound on the spread of any placement of these shards.
    best_possible_hottest: float  #: Lower bound on the highest utilisation.


class WhatIfResponse(Struct, frozen=True, kw_only=True):
    """The placement that the planner would eventually reach on a hypothetical fleet."""

    executors: int  #: Number of executors in the simulated fleet.
    owed: int  #: Number of shards that must move because their executor was removed.
    unplaced: int  #: Number of shards that no executor could take.
    passes: int  #: Number of budget windows that the balancing moves need.
    static_hash: float  #: Highest utilisation under `blake2s(key) % n`.
    plan: PlanResponse  #: The balancing moves that follow the required ones.


class CapacityRow(Struct, frozen=True, kw_only=True):
    """The simulated result for one fleet size."""

    executors: int  #: Number of executors.
    mean: float  #: Mean utilisation.
    best_possible: float  #: Lower bound on the highest utilisation.
    planned: float  #: Highest utilisation after balancing.
    static_hash: float  #: Highest utilisation under `blake2s(key) % n`.
    moves: int  #: Number of moves, including those off removed executors.
    spread: float  #: Standard deviation of executor utilisation, divided by the mean.
    unplaced: int  #: Number of shards that pools and ceilings would leave waiting.
    is_enough: bool | None
    """False if shards would wait. Otherwise whether `planned` is at most `high_mark`, or null."""


class ZoneLossView(Struct, frozen=True, kw_only=True):
    """The simulated loss of the zone with the most capacity."""

    zone: str  #: The zone.
    executors: int  #: Number of its executors.
    unplaced: int  #: Number of shards that no remaining executor could take.
    hottest: float  #: Highest utilisation after failover and balancing.
    mark: float | None  #: `high_mark`, or else 1 if capacity is declared.
    survives: bool  #: Whether every shard would run, and `hottest` is within `mark` if that is set.


class CapacityResponse(Struct, frozen=True, kw_only=True):
    """An estimate of how many executors the current load needs."""

    demand: float  #: Total smoothed load of all shards.
    executors: int  #: Number of executors that accept shards.
    capacity: float  #: Their total capacity.
    has_capacity: bool  #: False if capacity is undeclared. Utilisation then equals load.
    fair_share: float  #: `demand` divided by `executors`.
    floor: float  #: Minimum load of the busiest executor: `fair_share` or `heaviest_shard`.
    heaviest_shard: float  #: The highest load of a single shard.
    high_mark: float | None  #: The policy's `balancer.high_mark`.
    needed: int | None
    """The smallest fleet that the balancer keeps within `high_mark` and the ceilings; null if
    neither is set. Without pools and ceilings, also null if no fleet would do, as when most shards
    exceed the mark. Otherwise each such shard counts as one executor."""
    needed_planned: int | None  #: The smallest fleet in `table` that stays within `high_mark`.
    lower_bound: bool  #: An executor is saturated, so real demand is higher than measured.
    saturated: list[str]  #: Names of the saturated executors.
    unmeasured_ratio: float  #: Fraction of shards whose load is unknown or stale.
    table: list[CapacityRow]  #: One row per simulated fleet size.
    zone_loss: ZoneLossView | None  #: Null if no executor reports a zone.


class RealisedView(Struct, frozen=True, kw_only=True):
    """The measured result of a decision. For a dry run, the result it would have had."""

    at: str  #: When the result was measured.
    spread: float  #: Standard deviation of executor utilisation, divided by the mean.
    hottest: float  #: Highest executor utilisation.
    hottest_executor: str  #: The executor with the highest utilisation.
    moved_load: float  #: Measured load of the moved shards.


class DecisionView(Struct, frozen=True, kw_only=True):
    """A balancing pass that planned moves."""

    id: str  #: Decision ID.
    at: str  #: When the pass ran.
    dry_run: bool  #: Whether the balancer was in dry-run mode and moved nothing.
    moves: int  #: Number of moves.
    moved_load: float  #: Total load of the planned moves.
    stopped: str  #: Why planning ended.
    spread_before: float  #: Spread before the moves.
    spread_predicted: float  #: Predicted spread after the moves.
    hottest_before: float  #: Highest utilisation before the moves.
    hottest_predicted: float  #: Predicted highest utilisation after the moves.
    effect: Literal["pending", "measured"]  #: Whether the result has been measured yet.
    realised: RealisedView | None  #: The measured result.
    repeats: int  #: Number of later dry-run passes that produced the same plan.


class PassRow(Struct, frozen=True, kw_only=True):
    """One or more consecutive balancing passes with the same outcome."""

    first_at: str  #: When the first pass ran.
    last_at: str  #: When the last pass ran.
    count: int  #: Number of passes.
    outcome: str  #: Why they ended or were skipped.
    why: str  #: Explanation of `outcome`.
    moves: int  #: Number of planned moves.
    decision: str | None  #: Decision ID, if moves were planned.
    blocked: str | None  #: Why the busiest executor could not shed load, if it needed to.


class HistoryResponse(Struct, frozen=True, kw_only=True):
    """Balancer activity in the current leader's term."""

    passes: list[PassRow]  #: Recent passes, newest first.
    decisions: list[DecisionView]  #: Recent decisions, newest first.


class PlanExecutorView(Struct, frozen=True, kw_only=True):
    """An executor's state when a plan was made."""

    executor: str  #: Executor name.
    capacity: float  #: The load it can carry.
    load: float  #: Total load of its shards.
    shards: int  #: Number of its shards.
    may_receive: bool  #: Whether the planner could move shards to it.
    may_be_relieved: bool  #: Whether the planner could move shards off it.
    in_flight: int  #: Number of its handoffs in progress.


class DecisionResponse(Struct, frozen=True, kw_only=True):
    """A decision with its inputs. Input fields are null once the leader has discarded them."""

    decision: DecisionView  #: Summary of the decision.
    plan: PlanResponse  #: The plan that was made.
    left_out: list[str]  #: Shards not moved because their owner changed during planning.
    executors: list[PlanExecutorView] | None  #: The executors given to the planner.
    held: dict[str, str] | None  #: Up to 1,000 shards that could not move, each with the reason.
    replayed: bool | None  #: Whether planning again from the same inputs gives the same plan.
