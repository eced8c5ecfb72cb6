"""Response types of the administrative API, version 1.

Optional fields have defaults and unknown fields are ignored, so clients and nodes of different
versions work together. Utilisation is load divided by capacity.
"""

from typing import Any

from msgspec import Struct

from shard_coordinator.wire.protocol import ProcessSignals

# Policies


class BalancerPolicy(Struct, frozen=True):
    """Load balancing settings of a namespace."""

    mode: str = "on"
    interval_s: float = 5.0
    start_gap: float = 0.20
    stop_gap: float = 0.10
    quiet_mark: float | None = None
    high_mark: float | None = None
    smoothing_horizon_s: float = 3600.0
    cooldown_s: float | None = None
    move_budget_ratio: float = 0.01
    budget_window_s: float = 60.0
    max_in_flight: int = 32
    max_in_flight_per_executor: int = 4
    load_cost: float = 1.0
    by: str = "auto"
    budget_scope: str = "auto"
    low_mark: float | None = None
    fixed_limits: str = "auto"


class HandoffPolicy(Struct, frozen=True):
    """Settings for moving a shard between live executors."""

    warmup: bool = False
    release_timeout_s: float = 30.0


class Pool(Struct, frozen=True):
    """Shards, selected by key or prefix, that run on executors selected by zone and labels."""

    name: str
    keys: tuple[str, ...] = ()
    prefixes: tuple[str, ...] = ()
    zones: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    when_empty: str = "wait"  # or "anywhere"


class Policy(Struct, frozen=True):
    """The settings of a namespace. Defaults match the server's."""

    lease_ttl_s: float = 10.0
    heartbeat_interval_s: float = 2.0
    on_lease_loss: str = "stop"
    balancer: BalancerPolicy = BalancerPolicy()
    handoff: HandoffPolicy = HandoffPolicy()
    mass_failure_ratio: float = 0.5
    initial_placement: str = "load"
    initial_hold_s: float = 5.0
    return_window_s: float = 30.0
    join_ramp_ratio: float = 0.25
    mixed_version_hold_s: float = 600.0
    drain_in_flight: int = 64
    poison_threshold: int | None = 3
    max_shards: int = 1_000_000
    idle_shard_ttl_s: float | None = None
    mass_failure_hold_s: float | None = 60.0
    max_shards_per_executor: int | None = None
    max_memory_per_executor: int | None = None
    default_shard_memory: int = 0
    pools: tuple[Pool, ...] = ()


class AlarmView(Struct, frozen=True):
    """A condition in a namespace that needs an operator's attention."""

    namespace: str
    alarm: str = ""
    state: str = ""
    since: str = ""


class NamespaceView(Struct, frozen=True):
    """A namespace with its policy and size."""

    namespace: str
    kind: str = "open"
    shard_count: int | None = None
    policy: Policy = Policy()
    policy_version: int = 0  # pass as `if_match` for a conditional update
    executors: int = 0
    shards: int = 0
    recovering: bool = False  # assignment waits while executors report the shards they hold
    cursor: str = ""
    created_at: str = ""
    alarms: list[AlarmView] = []


class NamespacesPage(Struct, frozen=True):
    """The list of all namespaces."""

    namespaces: list[NamespaceView] = []


# Fleet


class CordonView(Struct, frozen=True):
    """A cordon, which prevents new assignments to an executor or host."""

    target: str = ""
    reason: str = ""
    by: str = ""
    since: str = ""
    until: str | None = None


class AwaitedWork(Struct, frozen=True):
    """Running work, such as requests or jobs, that a move or a drain waits for."""

    executor: str
    key: str | None = None  # None if it belongs to no shard, like requests of sticky sessions
    count: int = 0
    oldest_s: float = 0.0
    what: str = ""  # the executor's description of the oldest
    left_s: float | None = None  # until the executor interrupts it


class TrafficView(Struct, frozen=True):
    """A web worker's requests. Totals count from the start of its process."""

    local: int = 0
    forwarded: int = 0
    errors: dict[str, int] = {}  # by cause
    wait_s: float = 0.0  # spent waiting for a shard
    local_per_s: float | None = None
    forwarded_per_s: float | None = None
    errors_per_s: float | None = None
    keys: int = 0  # in memory
    unsaved_s: float = 0.0  # the age of the oldest unsaved change
    cannot_reach: list[str] = []  # hosts
    unreachable_from: list[str] = []  # hosts


class ExecutorView(Struct, frozen=True):
    """An executor's status. Fields that only the leader tracks may be None."""

    executor: str
    status: str = "active"
    host: str = ""
    address: str = ""
    zone: str = ""
    version: str = ""
    capacity: float = 1.0
    load: float | None = None  # sum of its shards' smoothed loads, in the unit of `capacity`
    utilisation: float | None = None  # a mean over time; None if no capacity is declared
    shards: int = 0
    releasing: int = 0  # shards that it has been asked to stop
    heartbeat_age_s: float | None = None
    incarnation: str = ""
    labels: dict[str, str] = {}
    process: ProcessSignals | None = None
    joined_at: str = ""
    drain: str | None = None  # ID of the drain that applies to it
    cordon: CordonView | None = None
    leaving: bool = False
    back_within_s: float | None = None  # how long its shards are reserved after it leaves
    evicted: bool = False
    warning: str = ""  # a risk of the requested action
    silent: bool | None = None  # no heartbeat for half a lease
    backed_off: str | None = None  # why it gets no shards: failed_starts or crashes
    pool: str = "default"
    max_shards: int | None = None
    max_memory: int | None = None
    memory: int = 0
    waiting: list[AwaitedWork] = []  # what its moves and its drain wait for: the 10 oldest
    cut_off: bool | None = None  # it gets no shards because of its links, store or health check
    traffic: TrafficView | None = None  # of a web worker
    starting: int | None = None  # shards that it has not started yet
    failing: int | None = None  # shards whose task is failing
    restarts: int = 0  # processes of this name that ended without leaving, in the last 24 hours
    restarted_at: str | None = None
    problem: str = ""  # a warning that the executor itself reports
    recent_load: float | None = None  # in its last few heartbeats
    recent_utilisation: float | None = None
    health_error: str = ""  # the last error of its own health check, while that fails
    owned_load: float | None = None  # unlike in `load`, a moving shard counts at its present owner


class ReturningExecutor(Struct, frozen=True):
    """A restarting executor whose shards are reserved for it."""

    executor: str
    host: str = ""
    version: str = ""
    shards: int = 0
    since: str = ""
    window_s: float = 0.0  # duration of the reservation


class ExecutorsPage(Struct, frozen=True):
    """Executors of a namespace."""

    executors: list[ExecutorView] = []
    returning: list[ReturningExecutor] = []


class BlockedShard(Struct, frozen=True):
    """A shard that blocks a drain."""

    key: str
    reason: str = ""


class DrainView(Struct, frozen=True):
    """The progress of a drain. `drained` means that no shard or awaited work is left."""

    id: str
    target: str = ""
    state: str = "draining"
    reason: str = ""
    by: str = ""
    since: str = ""
    until: str | None = None  # expiry time
    finished_at: str | None = None  # when the target first became empty
    shards_left: int = 0
    shards_moved: int = 0
    blocked: list[BlockedShard] = []
    shards_waiting: int = 0  # shards whose move waits for running work
    waiting: list[AwaitedWork] = []  # the 10 oldest
    warnings: list[str] = []  # such as a host without executors, or stops that failed
    result: str = "unknown"  # ok, restored, starting, failing, lost or pending
    shards_lost: int = 0  # shards whose state may be lost
    shards_starting: int = 0  # moved shards that are not yet confirmed to run
    shards_failing: int = 0  # moved shards that fail now, and did not before
    shards_failed_once: int = 0  # moved shards whose single failure does not count
    backed_off: list[str] | None = None  # up to 10 other executors
    starting: list[str] = []  # the keys of up to 10 of the shards in `shards_starting`


class DrainsPage(Struct, frozen=True):
    """Drains of a namespace."""

    drains: list[DrainView] = []


class HostView(Struct, frozen=True):
    """A host and the executors on it now."""

    host: str
    status: str = "active"
    drain: str | None = None
    cordon: CordonView | None = None
    executors: list[str] = []


class ZoneView(Struct, frozen=True):
    """A zone and the executors in it now."""

    zone: str
    status: str = "active"
    drain: str | None = None
    cordon: CordonView | None = None
    executors: list[str] = []


# Shards


class Strike(Struct, frozen=True):
    """A crash or failed start that counts towards parking a shard automatically."""

    kind: str
    executor: str
    at: str


class ShardErrorView(Struct, frozen=True):
    """The error of a failed start or task."""

    error: str = ""
    executor: str = ""
    at: str = ""
    pattern: str = ""  # the error without identifiers, to group errors by


class NotThere(Struct, frozen=True):
    """The reason why a shard is not moved to a given executor."""

    executor: str
    rule: str = ""
    why: str = ""


class ShardThen(Struct, frozen=True):
    """The owner of a shard at a past time."""

    at: str = ""
    known: bool = False  # if false, only `at`, `known_from` and `told` are meaningful
    executor: str | None = None  # also None if the shard was unassigned
    epoch: int | None = None
    since: str | None = None
    until: str | None = None  # time of the next ownership change
    known_from: str | None = None
    told: str = ""  # human-readable summary


class JobView(Struct, frozen=True):
    """A scheduled job of a shard."""

    name: str
    next_run: str  # in the past until that run has succeeded
    last_run: str | None = None  # when the last successful run began
    last_due: str | None = None
    duration_s: float | None = None
    last_error: str | None = None  # it stays after a successful run
    last_error_at: str | None = None
    state: str | None = None  # failing, late, running, idle, parked or off; None if unknown
    running_s: float | None = None  # the age of the run that is under way
    late_s: float | None = None


class JobShardView(JobView, frozen=True, kw_only=True):
    """A scheduled job of a shard, with that shard's key and owner."""

    key: str
    executor: str | None = None


class JobShards(Struct, frozen=True):
    """A job's shards, worst first."""

    shards: list[JobShardView]
    total: int  # including those beyond the limit


class JobSummary(Struct, frozen=True):
    """A scheduled job, with counts of its shards."""

    name: str
    schedule: str | None = None  # None if no executor reports it
    shards: int = 0  # except those that are parked, or for which it is off
    running: int = 0
    late: int = 0
    failing: int = 0
    longest_run: JobShardView | None = None  # among those under way
    last_failure: JobShardView | None = None  # among the failing shards
    longest_wait: JobShardView | None = None  # among the late shards


class JobList(Struct, frozen=True):
    """The scheduled jobs of a namespace."""

    jobs: list[JobSummary]


class JobRunView(Struct, frozen=True):
    """A requested run of a shard's job."""

    id: str
    job: str
    key: str
    state: str  # waiting, running, succeeded, failed, or lost: it may or may not have run
    requested_at: str
    executor: str | None = None
    due: str | None = None  # what the function received
    duration_s: float | None = None
    error: str | None = None  # why it failed or was lost


class ShardView(Struct, frozen=True):
    """A shard's owner, state and load."""

    key: str
    executor: str | None = None
    host: str | None = None
    epoch: int = 0
    state: str = "vacant"
    load: float | None = None
    pinned: str | None = None
    pinned_until: str | None = None  # expiry time of the pin
    pin_reason: str = ""
    parked: str | None = None  # why it is parked
    strikes: list[Strike] = []  # oldest first
    retiring: bool = False
    overdue: bool = False  # its owner did not stop it in time
    next: str | None = None
    next_why: str | None = None
    cooldown_left_s: float | None = None
    reserved: str | None = None  # the restarting executor that it is reserved for
    previous: str | None = None
    since: str | None = None
    why: str = ""
    # Only the leader sets the following fields, and only in single-shard responses.
    why_here: str = ""
    why_no_move: str = ""
    why_not_there: list[NotThere] = []
    decision: str | None = None  # ID of the balancing decision that placed it
    history: list[EventView] = []  # recent events, newest first
    then: ShardThen | None = None  # the owner at the requested time
    # Every node sets these.
    pool: str = "default"
    memory: int | None = None
    temporary: bool = False  # whether `idle_shard_ttl_s` applies
    # Only the leader sets these.
    waiting: AwaitedWork | None = None  # the running work that its move waits for
    health: str | None = None  # starting, running or failing; None if unknown or not meant to run
    failures: int = 0  # consecutive failures of its task on the current owner
    last_error: ShardErrorView | None = None  # it stays after the shard has recovered
    oldest_job_s: float | None = None  # the age of its oldest work, if its owner reports one
    child_error: str | None = None  # of a child of its task, while no code has retrieved it
    jobs: list[JobView] = []  # only in single-shard responses
    running_s: float | None = None  # how long its task has run since the last of `failures`
    parked_until: str | None = None  # expiry time of the park; every node sets it


class ShardsPage(Struct, frozen=True):
    """One page of shards. Pass `next_page` as `page` until it is None."""

    shards: list[ShardView] = []
    total: int = 0  # how many match, on all pages
    next_page: str | None = None


class DeclareAnswer(Struct, frozen=True):
    """How many of the declared shards are new."""

    created: int = 0
    existing: int = 0
    cursor: str = ""


# Events and mass failures


class EventView(Struct, frozen=True):
    """An event log entry. A bulk event covers `count` shards."""

    id: int
    at: str = ""
    kind: str = ""
    shard: str | None = None
    epoch: int | None = None
    executor: str | None = None  # the affected executor; for a move, the previous owner
    target: str | None = None  # the executor that gets the shard
    host: str | None = None
    cause: str = ""
    by: str = ""
    reason: str = ""
    detail: str = ""
    count: int = 1
    undoes: int | None = None  # ID of the event that this one undid
    can_undo: bool = False  # the data needed to undo this action is retained
    zone: str | None = None


class EventsPage(Struct, frozen=True):
    """Events, oldest first. Pass `cursor` as `after` to get the next page."""

    events: list[EventView] = []
    cursor: str = ""
    more: bool = False  # another page is available
    missed: bool = False  # some events after the cursor are no longer retained


class MassFailureView(Struct, frozen=True):
    """Whether failover is paused because too many executors are unresponsive."""

    namespace: str
    state: str = "none"  # none, holding or proceeded
    since: str | None = None
    silent: int = 0
    total: int = 0
    executors: list[str] = []  # a sample of the unresponsive executors
    proceeded_at: str | None = None
    by: str = ""
    reason: str = ""
    given_up: int = 0


# Cluster


class EpochFloor(Struct, frozen=True):
    """The result of raising the epoch floor."""

    next_epoch: int
    shards: int = 0  # how many received a new epoch
    clock_epoch: int = 0  # the first epoch of a cluster founded now


class NodeView(Struct, frozen=True):
    """A cluster member's status, as known to the responding node."""

    node: str
    role: str = ""
    address: str = ""
    api: str | None = None
    is_reachable: bool = True
    last_heard_age_s: float | None = None
    match_index: int | None = None
    formats: tuple[int, int] | None = None
    has_same_state: bool | None = None  # as the responding node; None if they were not compared


class ClusterView(Struct, frozen=True):
    """The cluster's status, as known to the responding node."""

    cluster_id: str | None = None
    node: str = ""
    leader: str | None = None
    leader_api: str | None = None
    term: int = 0
    has_quorum: bool = True
    leader_contact_age_s: float | None = None
    commit_index: int = 0
    applied_index: int = 0
    storage: str = ""
    log_entries: int = 0
    log_bytes: int = 0
    snapshot_index: int = 0
    snapshot_bytes: int = 0
    snapshot_age_s: float | None = None
    format: int = 0
    nodes: list[NodeView] = []
    alarms: list[AlarmView] = []  # the alarms of all namespaces
    storage_fault: str | None = None
    missing_namespaces: list[str] = []  # recently requested by executors or routers
    is_outvoted: bool = False  # a majority of the nodes has another state
    config_faults: list[str] = []  # refused reloads, and credentials in use that do not work
    tokens_id: str | None = None  # equal on nodes whose tokens have the same labels
    has_fast_path: bool = True  # false with an untested aiohttp release
    config_notes: list[str] = []  # differences between `node.peers` and the members
    warnings: list[str] = []  # lasting trouble, such as slow commits or failing requests
    notices: list[str] = []  # what will become a fault, such as a certificate that expires soon


# Balancing and previews


class ExecutorShare(Struct, frozen=True):
    """An executor's share of the total load."""

    executor: str
    load: float = 0.0
    share: float = 0.0
    utilisation: float = 0.0
    shards: int = 0
    has_capacity: bool = True  # if not, utilisation is plain load
    next_shards: int | None = None  # as in `load`, a moving shard counts at its next owner


class DominantShard(Struct, frozen=True):
    """A shard so heavy that no placement can balance the load."""

    key: str
    load: float = 0.0


class PassView(Struct, frozen=True):
    """What the last balancing pass did, and why it stopped."""

    at: str = ""
    moves: int = 0
    moved_load: float = 0.0
    stopped: str = ""
    spread_before: float | None = None
    spread_after: float | None = None


class PauseView(Struct, frozen=True):
    """Who paused the balancer, why and until when."""

    reason: str = ""
    by: str = ""
    since: str = ""
    until: str | None = None


class HoldView(Struct, frozen=True):
    """A fault, or a condition that delays placement, failover or balancing."""

    namespace: str
    kind: str = ""
    reason: str = ""
    message: str = ""
    remedy: str = ""  # the setting or command that ends it
    needs_attention: bool = False
    retry_in_s: float | None = None
    severity: str = ""  # info, notice, warning or blocking


class HoldsPage(Struct, frozen=True):
    """The holds of all namespaces."""

    holds: list[HoldView] = []


class BalanceView(Struct, frozen=True):
    """The current and the best possible load distribution, and the balancer's status."""

    mode: str = "on"
    paused: bool = False
    paused_reason: str = ""
    pause: PauseView | None = None
    executors: list[ExecutorShare] = []
    hottest: float = 0.0
    hottest_executor: str = ""
    mean: float = 0.0
    coldest: float = 0.0
    coldest_executor: str = ""
    max_over_mean: float = 0.0
    spread: float = 0.0
    best_possible: float = 0.0
    gap: float = 0.0
    static_hash: float | None = None
    static_ring: float | None = None
    static_hash_hottest: float | None = None
    dominant: list[DominantShard] = []
    blocked: str | None = None
    blocked_why: str | None = None
    skipped: str | None = None  # why balancing is currently skipped
    skipped_why: str | None = None
    saturated: list[str] = []  # executors with more work than their reported load shows
    last_pass: PassView | None = None
    in_flight: int = 0
    unmeasured: int = 0
    moves: dict[str, int] = {}  # since this leader's term began, by cause
    by: str = "load"  # or "count"
    urgent: str | None = None  # what started the urgent rebalance in progress
    term: int = 0
    holds: list[HoldView] = []
    urgent_for: list[str] = []  # the executors that the urgent rebalance has yet to level


class RoomView(Struct, frozen=True):
    """Predicted utilisation of the executors that remain after a drain or eviction."""

    executors: int = 0
    capacity: float = 0.0
    mean_before: float = 0.0
    mean_after: float = 0.0
    hottest_before: float = 0.0
    hottest_after: float = 0.0
    hottest_executor: str | None = None
    mark: float | None = None  # highest mean utilisation allowed without `force`
    pinned: int = 0  # shards that stay until they are unpinned
    unplaced: int = 0  # shards with no eligible executor
    has_capacity: bool = True  # if not, utilisation is plain load


class DryRunAnswer(Struct, frozen=True):
    """The predicted effect of a change that was validated but not applied."""

    would: str = ""
    resource: str = ""
    creates: bool = False
    shards: int | None = None
    moved_load: float | None = None  # total load of the shards that would move
    room: RoomView | None = None  # set for actions that empty executors
    target_before: float | None = None  # utilisation of the destination of a move or pin
    target_after: float | None = None


class PlannedMove(Struct, frozen=True):
    """A move, with the utilisations before and after it."""

    key: str
    source: str
    target: str
    load: float = 0.0
    reason: str = ""
    gain: float = 0.0
    source_before: float = 0.0
    source_after: float = 0.0
    target_before: float = 0.0
    target_after: float = 0.0
    swap_with: str | None = None
    why: str = ""  # human-readable explanation


class RejectedMove(Struct, frozen=True):
    """A candidate move and the rule that rejected it."""

    key: str
    source: str
    target: str
    load: float = 0.0
    rule: str = ""
    why: str = ""
    worth: float = 0.0  # gain divided by the required gain; worthwhile above 1


class FleetView(Struct, frozen=True):
    """Utilisation statistics across executors."""

    executors: int = 0
    hottest: float = 0.0
    hottest_executor: str = ""
    mean: float = 0.0
    coldest: float = 0.0
    coldest_executor: str = ""
    spread: float = 0.0


class PlanView(Struct, frozen=True):
    """The moves and predicted result of a balancing pass."""

    start_gap: float = 0.0
    stop_gap: float = 0.0
    budget: int = 0
    moves: int = 0
    moved: list[PlannedMove] = []  # may be truncated; `moves` is the total
    moved_load: float = 0.0
    held_back: int = 0
    rejected: list[RejectedMove] = []
    stopped: str = ""
    stopped_why: str = ""
    blocked: str | None = None
    blocked_why: str | None = None
    skipped: str | None = None  # why balancing is currently skipped
    skipped_why: str | None = None
    before: FleetView = FleetView()
    after: FleetView = FleetView()
    best_possible: float = 0.0
    best_possible_hottest: float = 0.0
    by: str | None = None  # with "count", every shard's load is 1 in these figures
    urgent: bool = False


class WhatIfView(Struct, frozen=True):
    """The final result of balancing a hypothetical fleet."""

    executors: int = 0
    owed: int = 0  # shards that must move because their executor was removed
    unplaced: int = 0  # shards with no eligible executor
    passes: int = 0  # budget windows needed for the balancing moves
    static_hash: float = 0.0
    plan: PlanView = PlanView()


class CapacityRow(Struct, frozen=True):
    """Predicted peak utilisation for one fleet size."""

    executors: int = 0
    mean: float = 0.0
    best_possible: float = 0.0
    planned: float = 0.0
    static_hash: float = 0.0
    moves: int = 0
    spread: float = 0.0
    is_enough: bool | None = None
    unplaced: int = 0


class ZoneLossView(Struct, frozen=True):
    """The simulated loss of the zone with the most capacity."""

    zone: str = ""
    executors: int = 0
    unplaced: int = 0
    hottest: float = 0.0
    mark: float | None = None
    survives: bool = False


class PoolView(Struct, frozen=True):
    """The state of a pool. Its rule is in `Policy.pools`."""

    pool: str
    executors: int = 0
    available: int = 0
    shards: int = 0
    load: float = 0.0
    memory: int = 0
    waiting: int = 0  # unassigned shards that no executor may take
    waiting_reason: str | None = None  # pool, max_shards or max_memory
    waiting_why: str | None = None
    waiting_example: str | None = None
    outside: int = 0  # its shards that run in another pool
    over_ceiling: int = 0  # executors above a ceiling
    needed: int | None = None
    may_run_outside: bool = False  # whether `when_empty` allows `outside` now


class PoolsPage(Struct, frozen=True):
    """The pools of a namespace."""

    pools: list[PoolView]
    has_limits: bool = False


class CapacityView(Struct, frozen=True):
    """An estimate of the number of executors needed."""

    demand: float = 0.0
    executors: int = 0
    capacity: float = 0.0
    fair_share: float = 0.0
    floor: float = 0.0
    heaviest_shard: float = 0.0
    high_mark: float | None = None
    needed: int | None = None
    needed_planned: int | None = None
    lower_bound: bool = False  # an executor is saturated, so demand exceeds the measurement
    saturated: list[str] = []
    unmeasured_ratio: float = 0.0
    table: list[CapacityRow] = []
    has_capacity: bool = True  # if not, utilisation is plain load
    zone_loss: ZoneLossView | None = None


class RealisedView(Struct, frozen=True):
    """The measured effect of a decision, or the calculated effect for a dry run."""

    at: str = ""
    spread: float = 0.0
    hottest: float = 0.0
    hottest_executor: str = ""
    moved_load: float = 0.0


class DecisionView(Struct, frozen=True):
    """A balancing pass that planned moves, with its predicted and measured effect."""

    id: str
    at: str = ""
    dry_run: bool = False
    moves: int = 0
    moved_load: float = 0.0
    stopped: str = ""
    spread_before: float = 0.0
    spread_predicted: float = 0.0
    hottest_before: float = 0.0
    hottest_predicted: float = 0.0
    effect: str = "pending"
    realised: RealisedView | None = None
    repeats: int = 0


class PassRow(Struct, frozen=True):
    """One balancing pass, or consecutive passes with the same outcome."""

    first_at: str = ""
    last_at: str = ""
    count: int = 1
    outcome: str = ""
    why: str = ""
    moves: int = 0
    decision: str | None = None
    blocked: str | None = None


class HistoryView(Struct, frozen=True):
    """The current leader's balancing passes and decisions, newest first."""

    passes: list[PassRow] = []
    decisions: list[DecisionView] = []


class DecisionDetails(Struct, frozen=True):
    """A balancing decision with its plan and inputs."""

    decision: DecisionView
    plan: PlanView = PlanView()
    left_out: list[str] = []
    executors: list[dict[str, Any]] | None = None
    held: dict[str, str] | None = None
    replayed: bool | None = None  # whether replaying the inputs reproduced the plan
