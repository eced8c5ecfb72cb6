"""Schemas for balancer status and control."""

from typing import Literal

from msgspec import Struct

from coordinator.api.schemas.actions import Lifetime, Reason
from coordinator.core.model.policy import BalancerMode
from shard_coordinator.views import DominantShard, ExecutorShare, HoldView, PauseView, PlannedMove


class PauseRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for pausing the balancer."""

    reason: Reason = ""
    expires_in_s: Lifetime | None = None  #: Resume after this many seconds.


class PassView(Struct, frozen=True, kw_only=True):
    """A balancing pass."""

    at: str  #: When the pass ran.
    moves: int  #: Number of planned moves.
    moved: list[PlannedMove]  #: The first 100 moves, in planning order.
    moved_load: float  #: Total load of the moved shards.
    stopped: str
    """Why the pass ended or was skipped. While an executor is saturated, the value `level` is
    reported as `saturated`."""
    spread_before: float | None  #: Spread before the moves; null if the pass was skipped.
    spread_after: float | None  #: Predicted spread after the moves.


class BalanceResponse(Struct, frozen=True, kw_only=True):
    """The load distribution of a namespace and the state of its balancer."""

    mode: BalancerMode  #: The policy's `balancer.mode`.
    by: Literal["load", "count"]
    """What the balancer evens out, and the unit of `last_pass`. All other figures are loads."""
    urgent: str | None  #: Cause of an urgent rebalance: `fleet_change`, `overload` or `operator`.
    urgent_for: list[str]  #: The executors that it is for, and has not finished with.
    term: int  #: The leader's Raft term. A new term resets `urgent` and `moves`.
    holds: list[HoldView]  #: Conditions that delay failover, assignment or balancing.
    paused: bool  #: Whether an operator has paused the balancer.
    paused_reason: str  #: The operator's reason for the pause.
    pause: PauseView | None  #: The active pause.
    executors: list[ExecutorShare]  #: Load per executor, highest first.
    hottest: float  #: Highest executor utilisation.
    hottest_executor: str  #: The executor with the highest utilisation.
    mean: float  #: Mean utilisation.
    coldest: float  #: Lowest executor utilisation.
    coldest_executor: str  #: The executor with the lowest utilisation.
    max_over_mean: float  #: Highest utilisation divided by the mean.
    spread: float  #: Standard deviation of executor utilisation, divided by the mean.
    best_possible: float  #: Lower bound on the spread of any placement of these shards.
    gap: float  #: `spread` minus `best_possible`.
    static_hash: float | None  #: The spread that `blake2s(key) % n` would give.
    static_ring: float | None  #: The spread of a hash ring with 100 points per executor.
    static_hash_hottest: float | None  #: Highest utilisation under `blake2s(key) % n`.
    dominant: list[DominantShard]  #: Up to 100 shards too heavy to balance, heaviest first.
    blocked: str | None  #: Why the busiest executor cannot shed load, if it needs to.
    blocked_why: str | None  #: Explanation of `blocked`.
    skipped: str | None
    """Why balancing is suspended, if it is: `recovering`, `off`, `paused`, `no_executors`,
    `mass_failure`, `suspect_executor` (no heartbeat for half a lease), `mixed_versions` (a deploy),
    `restarting`, `stale_data`, `listening`, `starts_failing`, `tasks_failing`, `stops_failing` or
    `store_failing`."""
    skipped_why: str | None  #: Explanation of `skipped`.
    saturated: list[str]  #: Executors at capacity, or with event loop lag or a lasting backlog.
    last_pass: PassView | None  #: This leader's latest balancing pass.
    in_flight: int  #: Number of handoffs in progress.
    unmeasured: int  #: Number of shards with no reported load.
    moves: dict[str, int]  #: Number of moves in this leader's term, by cause.
