"""Schemas for plans, simulations, capacity estimates and past balancing decisions."""

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from coordinator.api.schemas.data_plane import ExecutorName
from coordinator.config.policy import BalancerFields
from shard_coordinator.views import DecisionView, FleetView, PlannedMove, RejectedMove, ZoneLossView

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
