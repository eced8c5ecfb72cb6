"""The distribution of load, and what delays the balancer."""

from msgspec import Struct


class ExecutorShare(Struct, frozen=True):
    """One executor's share of the load."""

    executor: str  #: Executor name.
    load: float = 0.0  #: Total smoothed load of its shards.
    share: float = 0.0  #: Its fraction of the namespace's load, from 0 to 1.
    utilisation: float = 0.0
    """Load divided by capacity, as a mean over `balancer.smoothing_horizon_s`."""
    shards: int = 0  #: Number of shards it owns.
    has_capacity: bool = True  #: False if capacity is undeclared. Utilisation then equals load.
    next_shards: int | None = None
    """Number of shards in `load`, where a moving one counts at its next owner."""


class DominantShard(Struct, frozen=True):
    """A shard whose load alone exceeds an executor's fair share."""

    key: str  #: Shard key.
    load: float = 0.0  #: Smoothed load.


class PassView(Struct, frozen=True):
    """What the last balancing pass did, and why it stopped."""

    at: str = ""  #: When the pass ran.
    moves: int = 0  #: Number of planned moves.
    moved_load: float = 0.0  #: Total load of the moved shards.
    stopped: str = ""
    """Why the pass ended or was skipped. While an executor is saturated, the value `level` is
    reported as `saturated`."""
    spread_before: float | None = None  #: Spread before the moves; null if the pass was skipped.
    spread_after: float | None = None  #: Predicted spread after the moves.


class PauseView(Struct, frozen=True):
    """An active balancer pause."""

    reason: str = ""  #: The operator's reason.
    by: str = ""  #: Who paused the balancer.
    since: str = ""  #: When the pause began.
    until: str | None = None  #: When it expires; null if it does not.


class HoldView(Struct, frozen=True):
    """A fault, or a condition that delays failover, assignment or balancing."""

    namespace: str  #: Namespace name.
    kind: str = ""  #: The condition, such as `failing`. The operations reference lists them.
    reason: str = ""  #: Machine-readable cause.
    message: str = ""  #: Explanation of the hold.
    remedy: str = ""  #: The setting or command that ends it.
    needs_attention: bool = False  #: False if it is brief, harmless, or an operator's choice.
    retry_in_s: float | None = None
    """Seconds until the leader acts by itself, if that is scheduled."""
    severity: str = ""
    """`shardctl cluster check` omits `info`, prints a `notice`, and fails for a `warning`. With
    `--for-restart`, it fails only for `blocking`."""


class HoldsPage(Struct, frozen=True):
    """A list of holds."""

    holds: list[HoldView] = []  #: The holds of every namespace that the caller may see.


class BalanceView(Struct, frozen=True):
    """The current and the best possible load distribution, and the balancer's status."""

    mode: str = "on"  #: The policy's `balancer.mode`.
    paused: bool = False  #: Whether an operator has paused the balancer.
    paused_reason: str = ""  #: The operator's reason for the pause.
    pause: PauseView | None = None  #: The active pause.
    executors: list[ExecutorShare] = []  #: Load per executor, highest first.
    hottest: float = 0.0  #: Highest executor utilisation.
    hottest_executor: str = ""  #: The executor with the highest utilisation.
    mean: float = 0.0  #: Mean utilisation.
    coldest: float = 0.0  #: Lowest executor utilisation.
    coldest_executor: str = ""  #: The executor with the lowest utilisation.
    max_over_mean: float = 0.0  #: Highest utilisation divided by the mean.
    spread: float = 0.0  #: Standard deviation of executor utilisation, divided by the mean.
    best_possible: float = 0.0  #: Lower bound on the spread of any placement of these shards.
    gap: float = 0.0  #: `spread` minus `best_possible`.
    static_hash: float | None = None  #: The spread that `blake2s(key) % n` would give.
    static_ring: float | None = None  #: The spread of a hash ring with 100 points per executor.
    static_hash_hottest: float | None = None  #: Highest utilisation under `blake2s(key) % n`.
    dominant: list[DominantShard] = []  #: Up to 100 shards too heavy to balance, heaviest first.
    blocked: str | None = None  #: Why the busiest executor cannot shed load, if it needs to.
    blocked_why: str | None = None  #: Explanation of `blocked`.
    skipped: str | None = None
    """Why balancing is suspended, if it is: `recovering`, `off`, `paused`, `no_executors`,
    `mass_failure`, `suspect_executor` (no heartbeat for half a lease), `mixed_versions` (a deploy),
    `restarting`, `stale_data`, `listening`, `starts_failing`, `tasks_failing`, `stops_failing` or
    `store_failing`."""
    skipped_why: str | None = None  #: Explanation of `skipped`.
    saturated: list[str] = []
    """Executors at capacity, or with event loop lag or a lasting backlog."""
    last_pass: PassView | None = None  #: This leader's latest balancing pass.
    in_flight: int = 0  #: Number of handoffs in progress.
    unmeasured: int = 0  #: Number of shards with no reported load.
    moves: dict[str, int] = {}  #: Number of moves in this leader's term, by cause.
    # load or count
    by: str = "load"
    """What the balancer evens out, and the unit of `last_pass`. All other figures are loads."""
    urgent: str | None = None
    """Cause of an urgent rebalance: `fleet_change`, `overload` or `operator`."""
    term: int = 0  #: The leader's Raft term. A new term resets `urgent` and `moves`.
    holds: list[HoldView] = []  #: Conditions that delay failover, assignment or balancing.
    urgent_for: list[str] = []  #: The executors that an urgent rebalance has not finished with.
