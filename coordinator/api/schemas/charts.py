"""Schemas for the dashboard's charts. Their size does not grow with the number of shards."""

from msgspec import UNSET, Struct, UnsetType

from coordinator.api.schemas.data_plane import SchedulingStatus
from coordinator.core.model.policy import BalancerMode
from coordinator.core.model.reports import MessagesReport
from shard_coordinator.views import (
    ExecutorRequestsView,
    HoldView,
    PauseView,
    PoolView,
    RequestsView,
    ShardRequestsView,
    TrafficView,
)

Cell = tuple[str, float, str]


class OwnedShards(Struct, frozen=True, kw_only=True):
    """The shards that an executor owns now. A shard in handoff counts towards its owner."""

    shards: int  #: Number of these shards.
    outgoing: int  #: How many of them are in a handoff.
    incoming: int  #: Number of other shards that are being handed to it.
    load: float  #: Their total smoothed load.
    utilisation: float  #: That load divided by the executor's capacity.
    cells: list[Cell]  #: The heaviest, as in the executor's `cells`.
    failing_cells: list[str]  #: The keys in `cells` whose shards are failing.
    rest: int  #: Number of them that are not in `cells`.
    rest_load: float  #: Total load of those that are not in `cells`.


class ExecutorColumn(Struct, frozen=True, kw_only=True):
    """An executor and its shards. A shard in handoff counts towards its next owner."""

    executor: str  #: Executor name.
    host: str  #: The machine it runs on.
    status: SchedulingStatus  #: Only `active` executors receive new shards.
    capacity: float  #: The load it can carry; 1 if undeclared.
    load: float  #: Total smoothed load of its shards.
    utilisation: float  #: Load divided by capacity, as a mean over `balancer.smoothing_horizon_s`.
    recent_utilisation: float | None  #: The same in its last few heartbeats; null if unknown.
    has_capacity: bool  #: False if capacity is undeclared. Utilisation then equals load.
    shards: int  #: Number of its shards.
    starting: int  #: How many of those that it owns have not started.
    failing: int  #: How many of those that it owns have a failing task.
    strays: int  #: Number of shards that it runs although it does not own them.
    restarts: int  #: How often, in the last 24 hours, a process of this name ended without leaving.
    pool: str  #: The pool that its zone and labels select.
    max_shards: int | None  #: Its shard ceiling.
    max_memory: int | None  #: Its memory ceiling.
    memory: int  #: Total memory of its shards. A shard in handoff counts at both ends.
    heartbeat_age_s: float | None  #: Seconds since its last heartbeat.
    silent: bool  #: No heartbeat for half a lease. No shards move to or from it.
    may_receive: bool  #: False if it is draining, cordoned, leaving or silent.
    saturated: bool  #: Whether it is at capacity, or has event loop lag or a lasting backlog.
    backed_off: str | None  #: Why it receives no shards for now: `failed_starts` or `crashes`.
    cut_off: bool
    """Whether it gets no shards because of its links to workers, its store or its health check."""
    health_error: str  #: The last error of its own health check; empty unless that fails now.
    traffic: TrafficView | None  #: Its requests, if it is a web worker.
    requests: ExecutorRequestsView | None  #: Its shards' recent requests, if it reports any.
    request_fault: str | None  #: `slow` or `with_errors`, if many of its shards are so.
    cells: list[Cell]
    """Its heaviest shards in descending order, as `[key, load, hold]`. The hold says why a shard
    cannot move: `pinned`, `in_flight`, `failing`, `failed_stop`, `busy`, `cooldown`, `unmeasured`,
    or empty if it can."""
    failing_cells: list[str]  #: The keys in `cells` whose shards are failing.
    rest: int  #: Number of its shards that are not in `cells`.
    rest_load: float  #: Total load of the shards that are not in `cells`.
    owned: OwnedShards | None  #: What it owns now; null if it takes part in no handoff.


class HeavyShard(Struct, frozen=True, kw_only=True):
    """One of a namespace's heaviest shards."""

    key: str  #: Shard key.
    executor: str  #: Its owner, or its next owner during a handoff.
    owner: str  #: Its owner, also during a handoff.
    load: float  #: Its smoothed load; an estimate if it is unmeasured.
    hold: str  #: Why it cannot move, as in `cells`.


class FailingShard(Struct, frozen=True, kw_only=True):
    """A shard whose task is failing, or that waits for another attempt."""

    key: str  #: Shard key.
    executor: str | None  #: Its owner; null between attempts.
    failures: int  #: Consecutive failures of its task on that owner.
    error: str  #: Its last error; empty if this leader has seen none.


class ErrorCount(Struct, frozen=True, kw_only=True):
    """The failing shards that have the same error, apart from identifiers."""

    error: str
    """Their error; empty if it is unknown. If over three differ, their common pattern."""
    shards: int  #: Number of shards.
    keys: list[str]  #: Up to three of them.


class RequestFinding(Struct, frozen=True, kw_only=True):
    """A host, an executor or a shard whose requests are slow or fail."""

    kind: str  #: `host`, `executor` or `shard`.
    name: str  #: Its name or key.
    executors: list[str]  #: The executors concerned.
    latency_s: float | None
    """If it is slow, the mean latency of the shard, or that which many of its shards reach."""
    usual_s: float  #: The latency with which that was compared.
    is_failing: bool  #: Whether at least 5 % of the requests of the shard, or of many, fail.
    requests: RequestsView  #: All of its requests.
    last_error: str  #: The last error of the shard, or of its most failing one.


class PlacementResponse(Struct, frozen=True, kw_only=True):
    """The current placement of shards on executors."""

    at: str  #: When the response was computed.
    hottest: float  #: Highest executor utilisation.
    hottest_executor: str  #: The executor with the highest utilisation.
    mean: float  #: Mean utilisation.
    coldest: float  #: Lowest executor utilisation.
    coldest_executor: str  #: The executor with the lowest utilisation.
    spread: float  #: Standard deviation of executor utilisation, divided by the mean.
    best_possible: float  #: Lower bound on the spread of any placement of these shards.
    best_possible_hottest: float
    """Lower bound on the highest utilisation. Both bounds count every executor that runs load."""
    static_hash_hottest: float | None  #: Highest utilisation under static hashing; hides bursts.
    start_gap: float  #: The utilisation gap that starts a pass, as a fraction of the mean.
    high_mark: float | None  #: The policy's `balancer.high_mark`.
    low_mark: float | None  #: The policy's `balancer.low_mark`.
    quiet_mark: float | None  #: The policy's `balancer.quiet_mark`.
    mode: BalancerMode  #: The policy's `balancer.mode`.
    pause: PauseView | None  #: The active balancer pause.
    holds: list[HoldView]  #: Conditions that delay failover, assignment or balancing.
    skipped: str | None  #: Why balancing is suspended, if it is.
    skipped_why: str | None  #: Explanation of `skipped`.
    blocked: str | None  #: Why the busiest executor cannot shed load, if it needs to.
    blocked_why: str | None  #: Explanation of `blocked`.
    shards: int  #: Number of shards.
    vacant: int  #: Number of unassigned shards, including reserved ones.
    reserved: int  #: Number of shards reserved for restarting executors.
    parked: int  #: Number of parked shards.
    asleep: int  #: Number of keys that have ended and will wake. They are not in `shards`.
    late_wakes_why: str  #: Why any of them that is due is still asleep.
    messages: MessagesReport  #: The overdue and the dead messages of `send`.
    starting: int  #: Number of assigned shards that have not started.
    failing: int  #: Number of failing shards.
    failing_shards: list[FailingShard]  #: Up to 100 of them, sorted by key.
    errors: list[ErrorCount]  #: The 100 commonest errors of up to 5,000 of them, commonest first.
    pinned: int  #: Number of pinned shards.
    in_flight: int  #: Number of handoffs in progress.
    cooling: int  #: Number of shards in cooldown after a move.
    unmeasured: int  #: Number of shards with no reported load.
    moves: dict[str, int]  #: Number of moves in this leader's term, by cause.
    pools: list[PoolView]  #: The pools; empty unless a pool or ceiling is configured.
    executors: list[ExecutorColumn]  #: The executors, sorted by name.
    heaviest: list[HeavyShard]  #: Up to 100 assigned shards, heaviest first.
    requests: list[ShardRequestsView]
    """The ten shards with the most errors, then the ten slowest. Those that only share the
    `request_fault` of their executor are left out."""
    requests_are_cut: bool  #: Whether `requests` may lack shards because of its limits.
    all_requests: RequestsView | None  #: The total of the executors, if any reports requests.
    request_findings: list[RequestFinding]  #: Up to four hosts or executors, then four shards.
    request_finding_count: int  #: Number of findings, with those that are not listed.


class OwnedFigures(Struct, frozen=True, kw_only=True):
    """Executor utilisation with each moving shard at its present owner."""

    hottest: float  #: Highest executor utilisation.
    mean: float  #: Mean utilisation.
    coldest: float  #: Lowest executor utilisation.
    spread: float  #: Standard deviation of executor utilisation, divided by the mean.


class SeriesPoint(Struct, frozen=True, kw_only=True):
    """Executor utilisation at one time, from the shards' mean loads, which hide bursts."""

    at: str  #: When the sample was taken.
    hottest: float  #: Highest executor utilisation.
    mean: float  #: Mean utilisation.
    coldest: float  #: Lowest executor utilisation.
    spread: float  #: Standard deviation of executor utilisation, divided by the mean.
    best_possible: float | None  #: Lower bound on the highest utilisation.
    static_hash: float | None  #: Highest utilisation under `blake2s(key) % n`.
    executors: int  #: Number of executors.
    owned: OwnedFigures | UnsetType = UNSET
    """Present while shards move, because the other loads count them at their next owners."""


class CrashPoint(Struct, frozen=True, kw_only=True):
    """An executor that ended without leaving."""

    at: str  #: When its lease expired, or a new process took its name.
    executor: str  #: Executor name.
    shards: int  #: Number of shards that it owned.


class SeriesResponse(Struct, frozen=True, kw_only=True):
    """Utilisation over time.

    Every node has one point per minute for 12 hours. The leader also has a point every few seconds
    for the last hour.
    """

    points: list[SeriesPoint]  #: Up to 1,440 points, oldest first.
    shard_counts: list[SeriesPoint]
    """While no load is reported, points of shards per executor. The leader keeps an hour's."""
    crashes: list[CrashPoint]  #: The last 100 in 12 hours, oldest first. `since` does not apply.
