"""Placement and balancing algorithms.

They are deterministic functions of frozen records, independent of replication and leases.

An executor is *open* if it can receive shards now, and *closed* otherwise. The glossary in
docs/design/overview.md defines the other terms.
"""

from coordinator.core.planner.bounds import best_possible
from coordinator.core.planner.hash_baseline import (
    HashBaseline,
    compute_hash_baseline,
    hash_baseline_incrementally,
)
from coordinator.core.planner.idle import find_evening_pools
from coordinator.core.planner.incremental import Incremental, run_to_completion
from coordinator.core.planner.marks import find_shedding
from coordinator.core.planner.model import (
    BlockedExecutor,
    BlockedReason,
    Dominant,
    FleetStats,
    Holdings,
    ImbalanceBound,
    Move,
    MoveReason,
    Placement,
    Placements,
    Plan,
    PlanExecutor,
    PlanOptions,
    PlanShard,
    RampAllowance,
    ShardHold,
    ShardLoads,
    StopReason,
    WaterMarks,
    by_pool,
    fleet_stats,
)
from coordinator.core.planner.move_limits import MoveBudget
from coordinator.core.planner.placement import hash_place, place
from coordinator.core.planner.rebalance import plan_incrementally, plan_pass
from coordinator.core.planner.rejections import (
    MoveEvaluator,
    Rejection,
    RejectionRule,
    list_rejections,
)
from coordinator.core.planner.whatif import Scenario, ScenarioResult

__all__ = [
    "BlockedExecutor",
    "BlockedReason",
    "Dominant",
    "FleetStats",
    "HashBaseline",
    "Holdings",
    "ImbalanceBound",
    "Incremental",
    "Move",
    "MoveBudget",
    "MoveEvaluator",
    "MoveReason",
    "Placement",
    "Placements",
    "Plan",
    "PlanExecutor",
    "PlanOptions",
    "PlanShard",
    "RampAllowance",
    "Rejection",
    "RejectionRule",
    "Scenario",
    "ScenarioResult",
    "ShardHold",
    "ShardLoads",
    "StopReason",
    "WaterMarks",
    "best_possible",
    "by_pool",
    "compute_hash_baseline",
    "find_evening_pools",
    "find_shedding",
    "fleet_stats",
    "hash_baseline_incrementally",
    "hash_place",
    "list_rejections",
    "place",
    "plan_incrementally",
    "plan_pass",
    "run_to_completion",
]
