"""Response types of the administrative API, version 1.

Optional fields have defaults and unknown fields are ignored, so clients and nodes of different
versions work together. Utilisation is load divided by capacity.
"""

# Nodes also send the records whose fields have a `#:` comment or a docstring. Those texts are the
# descriptions in the OpenAPI document.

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
    """A condition that needs an operator's attention."""

    namespace: str  #: Namespace name.
    alarm: str = ""  #: The kind of alarm.
    state: str = ""  #: `holding` while failover is paused, then `proceeded`.
    since: str = ""  #: When the alarm was raised.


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
    """A cordon: the target keeps its shards but receives no new ones."""

    target: str = ""  #: `executor/NAME`, `host/NAME` or `zone/NAME`.
    reason: str = ""  #: The operator's reason.
    by: str = ""  #: Who set the cordon.
    since: str = ""  #: When the cordon was set.
    until: str | None = None  #: When it expires; null if it does not.


class AwaitedWork(Struct, frozen=True):
    """Running work, such as requests or jobs, that a move or a drain waits for."""

    executor: str  #: The executor that runs it.
    key: str | None = None  #: Its shard; null if it has none, like the requests of sticky sessions.
    count: int = 0  #: Number of requests or jobs.
    oldest_s: float = 0.0  #: How long the oldest has run.
    what: str = ""  #: The executor's description of the oldest, such as `POST /jobs/7`.
    left_s: float | None = None  #: Seconds until the executor interrupts it; null if it does not.


class TrafficView(Struct, frozen=True):
    """A web worker's requests. Totals count from the start of its process."""

    local: int = 0  #: Keyed requests that it received and ran itself.
    forwarded: int = 0  #: Keyed requests that it received and passed on.
    errors: dict[str, int] = {}  #: The error responses that it produced, by cause.
    wait_s: float = 0.0  #: The time that requests spent waiting for a shard.
    local_per_s: float | None = None
    """The rate in the last 10 to 20 s; null before the second report."""
    forwarded_per_s: float | None = None  #: Likewise.
    errors_per_s: float | None = None  #: Likewise.
    keys: int = 0  #: Keys in memory.
    unsaved_s: float = 0.0  #: The age of its oldest unsaved change.
    cannot_reach: list[str] = []  #: Hosts with running workers from which it gets no response.
    unreachable_from: list[str] = []  #: Hosts with workers that get no response from it.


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
    """An executor that is restarting. Its shards are reserved for it."""

    executor: str  #: Executor name.
    host: str = ""  #: The machine it ran on.
    version: str = ""  #: The software version it ran.
    shards: int = 0  #: Number of reserved shards.
    since: str = ""  #: When it left.
    window_s: float = 0.0  #: Length of the reservation in seconds. A new leader restarts the timer.


class ExecutorsPage(Struct, frozen=True):
    """Executors of a namespace."""

    executors: list[ExecutorView] = []
    returning: list[ReturningExecutor] = []


class BlockedShard(Struct, frozen=True):
    """A shard that a drain cannot move."""

    key: str  #: Shard key.
    reason: str = ""
    """`pinned`, `release_overdue`, `no_target`, `not_listed` if no target's list of keys has it, or
    `no_room` under a pool or ceiling."""


class DrainView(Struct, frozen=True):
    """A drain and its progress."""

    id: str  #: Drain ID.
    target: str = ""  #: `executor/NAME`, `host/NAME` or `zone/NAME`.
    state: str = "draining"
    """`blocked`: no remaining shard can move. `drained`: every shard has been released, and the
    work that belongs to no shard has ended."""
    reason: str = ""  #: The operator's reason.
    by: str = ""  #: Who started the drain.
    since: str = ""  #: When the drain started.
    until: str | None = None  #: When it expires; null if it does not.
    finished_at: str | None = None  #: When the target first became empty.
    shards_left: int = 0  #: Number of shards still on the target.
    shards_moved: int = 0  #: Number of shards moved so far.
    blocked: list[BlockedShard] = []  #: Up to 100 shards that cannot move.
    shards_waiting: int = 0  #: Number of shards whose move waits for running work.
    waiting: list[AwaitedWork] = []  #: The work that it waits for: the 10 oldest. Needs a leader.
    warnings: list[str] = []
    """Why `drained` may not be the intended result, such as a host without executors, failed stops
    or failing shards. A script should check that this is empty."""
    result: str = "unknown"
    """`ok`: it is drained, no state was lost, and the moved shards run. `lost`, `failing` or
    `starting`: it is drained, and that count is the first above 0. `pending`: it is not drained, or
    no leader has the executors' reports. `unknown`: it began before an upgrade. `restored`: like
    `ok`, but what it did before a restore is not known."""
    shards_lost: int = 0  #: Number of shards that did not stop cleanly, so their state may be lost.
    shards_starting: int = 0
    """Number of moved shards that no regular heartbeat has confirmed to run."""
    shards_failing: int = 0
    """Number of moved shards that fail now, or have no responsive owner. A task or job that failed
    before its move does not count."""
    shards_failed_once: int = 0  #: Number of moved shards whose single failure does not count.
    backed_off: list[str] | None = None  #: Up to 10 other executors that are backed off or cut off.
    starting: list[str] = []  #: The keys of up to 10 of the shards in `shards_starting`.


class DrainsPage(Struct, frozen=True):
    """Drains of a namespace."""

    drains: list[DrainView] = []


class HostView(Struct, frozen=True):
    """A host and its executors."""

    host: str  #: Host name.
    status: str = "active"  #: Only `active` hosts receive shards.
    drain: str | None = None  #: ID of the host's drain.
    cordon: CordonView | None = None  #: The host's cordon.
    executors: list[str] = []  #: Names of the executors on it.


class ZoneView(Struct, frozen=True):
    """A zone and its executors."""

    zone: str  #: Zone name.
    status: str = "active"  #: Only `active` zones receive shards.
    drain: str | None = None  #: ID of the zone's drain.
    cordon: CordonView | None = None  #: The zone's cordon.
    executors: list[str] = []  #: Names of the executors in it.


# Shards


class Strike(Struct, frozen=True):
    """A crash, or a failed start or task, that a shard may have caused."""

    kind: str  #: The kind of failure.
    executor: str  #: The executor that held the shard.
    at: str  #: When the failure happened.


class ShardErrorView(Struct, frozen=True):
    """The error of a failed start or task."""

    error: str = ""  #: The executor's message, up to 256 characters.
    executor: str = ""  #: Where it happened.
    at: str = ""  #: When it happened.
    pattern: str = ""
    """The message without the shard's key and other identifiers, to group errors by."""


class NotThere(Struct, frozen=True):
    """An executor that the balancer does not move a shard to."""

    executor: str  #: Executor name.
    rule: str = ""  #: The rule that prevents the move.
    why: str = ""  #: Explanation of `rule`.


class ShardThen(Struct, frozen=True):
    """The owner of a shard at an earlier time."""

    at: str = ""  #: The requested time.
    known: bool = False  #: Whether the ownership history reaches back that far.
    executor: str | None = None  #: The owner; null if unknown or unassigned.
    epoch: int | None = None  #: The owner's epoch.
    since: str | None = None  #: When that period began.
    until: str | None = None  #: When it ended; null if unknown or still current.
    known_from: str | None = None  #: The start of this shard's ownership history.
    told: str = ""  #: The same information as a sentence.


class JobView(Struct, frozen=True):
    """A scheduled job of a shard, as its owners have reported it."""

    name: str  #: The job's name.
    next_run: str
    """The next due time. It is in the past while that run is under way or is retried, and in the
    year 9999 if the job is off."""
    last_run: str | None = None  #: When its last successful run began.
    last_due: str | None = None  #: When that run was due.
    duration_s: float | None = None  #: How long that run took.
    last_error: str | None = None  #: The last error, even if a run has succeeded since.
    last_error_at: str | None = None  #: When it happened.
    # failing, late, running, idle, parked or off
    state: str | None = None  #: Null without a leader, or if the owner lacks the job.
    running_s: float | None = None  #: The age of the run that is under way.
    late_s: float | None = None  #: How long a late run has waited.


class JobShardView(JobView, frozen=True, kw_only=True):
    """A scheduled job of a shard, with that shard's key and owner."""

    key: str  #: Shard key.
    executor: str | None = None  #: The shard's owner.


class JobShards(Struct, frozen=True):
    """The shards of one job."""

    shards: list[JobShardView]  #: Failing shards first, then late and running ones.
    total: int  #: The number of matching shards, including those beyond `limit`.


class JobSummary(Struct, frozen=True):
    """A scheduled job, with counts of its shards."""

    name: str  #: The job's name.
    schedule: str | None = None  #: A description for people. Null if no executor reports one.
    shards: int = 0  #: Its shards, except those that are parked or for which it is off.
    running: int = 0  #: Shards with a run under way. They may also be late or failing.
    late: int = 0  #: Shards that are not failing, and whose run has waited for 10 s or more.
    failing: int = 0  #: Shards without a successful run since their last error.
    longest_run: JobShardView | None = None  #: The shard with the oldest run that is under way.
    last_failure: JobShardView | None = None  #: The failing shard with the latest error.
    longest_wait: JobShardView | None = None  #: The late shard whose run has waited longest.


class JobList(Struct, frozen=True):
    """The scheduled jobs of a namespace."""

    jobs: list[JobSummary]  #: Sorted by name.


class JobRunView(Struct, frozen=True):
    """A requested run of a shard's job."""

    id: str  #: Identifies the request. Several requests may share one run.
    job: str  #: The job's name.
    key: str  #: Shard key.
    # waiting, running, succeeded, failed, or lost: it may or may not have run
    state: str  #: `succeeded`, `failed` and `lost` are final.
    requested_at: str  #: When the leader accepted the request.
    executor: str | None = None  #: The executor that last received it.
    due: str | None = None  #: The due time that the function received.
    duration_s: float | None = None  #: How long it ran until it succeeded or failed.
    error: str | None = None  #: Why it failed or was lost.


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
    """The result of declaring shards."""

    created: int = 0  #: Number of new shards.
    existing: int = 0  #: Number of keys that already existed.
    cursor: str = ""  #: A revision that includes the new shards.


# Events and mass failures


class EventView(Struct, frozen=True):
    """An entry in the event log."""

    id: int  #: Event ID. IDs increase and are never reused within a cluster.
    at: str = ""  #: When the event happened.
    kind: str = ""  #: What happened.
    shard: str | None = None  #: Key of the affected shard.
    epoch: int | None = None  #: Epoch of the affected shard.
    executor: str | None = None  #: The affected executor. For a move, the previous owner.
    target: str | None = None  #: The executor that receives the shard.
    host: str | None = None  #: The affected host.
    cause: str = ""  #: The coordinator's code for why it happened.
    by: str = ""  #: Who requested it; empty if it was not an action.
    reason: str = ""  #: The reason given with the action.
    detail: str = ""  #: Further information.
    count: int = 1  #: Number of shards, if the event summarises several from one commit.
    undoes: int | None = None  #: ID of the event that this one undid.
    can_undo: bool = False
    """Whether undo is supported. It still fails if the state has changed since."""
    zone: str | None = None  #: The drained or cordoned zone.


class EventsPage(Struct, frozen=True):
    """A page of events."""

    events: list[EventView] = []  #: Matching events, oldest first.
    cursor: str = ""  #: Pass this as `after` to get the next page.
    more: bool = False  #: Whether more events are available now.
    missed: bool = False
    """Events since `after` were discarded, or `after` is from another cluster."""


class MassFailureView(Struct, frozen=True):
    """Whether failover is paused because many executors became unresponsive at once."""

    namespace: str  #: Namespace name.
    state: str = "none"
    """`holding`: failover is paused. `proceeded`: the unresponsive executors were given up."""
    since: str | None = None  #: When the alarm was raised.
    silent: int = 0  #: Number of unresponsive executors at that time.
    total: int = 0  #: Number of executors at that time, or now if there is no alarm.
    executors: list[str] = []  #: Up to 100 of the unresponsive executors, sorted by name.
    proceeded_at: str | None = None  #: When failover resumed.
    by: str = ""  #: Who resumed failover.
    reason: str = ""  #: The reason given for resuming failover.
    given_up: int = 0  #: Number of given-up executors. Their shards move when their leases expire.


# Cluster


class EpochFloor(Struct, frozen=True):
    """The result of raising the epoch floor."""

    next_epoch: int  #: The epoch of the next assignment.
    shards: int = 0  #: Number of shards that this request gave a new epoch.
    clock_epoch: int = 0  #: The first epoch of a cluster founded now, by the leader's clock.


class NodeView(Struct, frozen=True):
    """A cluster member, as seen by the responding node."""

    node: str  #: Node name.
    role: str = ""  #: `leader`, `follower`, `candidate`, `learner`, `quarantined`, or `unknown`.
    address: str = ""  #: Raft address.
    api: str | None = None  #: API URL, if known.
    is_reachable: bool = True  #: Whether the responding node is connected to it.
    last_heard_age_s: float | None = None  #: Seconds since its last message.
    match_index: int | None = None  #: The last log index known to be replicated on it.
    formats: tuple[int, int] | None = None
    """Oldest and newest log format it reads; null if disconnected."""
    has_same_state: bool | None = None
    """Whether its state recently equaled the responding node's; null if they were not compared."""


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

    at: str = ""
    moves: int = 0
    moved_load: float = 0.0
    stopped: str = ""
    spread_before: float | None = None
    spread_after: float | None = None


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
    """The state of the remaining executors after others are emptied."""

    executors: int = 0  #: Number of remaining executors that accept shards.
    capacity: float = 0.0  #: Their total capacity.
    mean_before: float = 0.0  #: Current mean utilisation, including the executors to be emptied.
    mean_after: float = 0.0  #: Mean utilisation of the remaining executors.
    hottest_before: float = 0.0  #: Current highest utilisation.
    hottest_after: float = 0.0  #: Highest utilisation afterwards. Later balancing may lower it.
    hottest_executor: str | None = None  #: The busiest executor afterwards; null if none remains.
    mark: float | None = None
    """Highest `mean_after` allowed without `force`; null without capacities or a `high_mark`."""
    pinned: int = 0  #: Number of shards that stay until they are unpinned.
    unplaced: int = 0  #: Number of shards that no executor could take.
    has_capacity: bool = True  #: False if capacity is undeclared. Utilisation then equals load.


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


class PoolView(Struct, frozen=True):
    """The state of a pool."""

    pool: str  #: Pool name. `default` holds whatever no other pool selects.
    executors: int = 0  #: Number of its executors.
    available: int = 0  #: Number of those that accept shards.
    shards: int = 0  #: Number of shards on its executors.
    load: float = 0.0  #: Total smoothed load of those shards.
    memory: int = 0  #: Total memory of those shards.
    waiting: int = 0  #: Number of its unassigned shards that no executor may take.
    waiting_reason: str | None = None  #: `pool`, `max_shards` or `max_memory`.
    waiting_why: str | None = None  #: Explanation of `waiting_reason`.
    waiting_example: str | None = None  #: The key of a waiting shard.
    outside: int = 0  #: Number of its shards that run in another pool.
    over_ceiling: int = 0  #: Number of its executors that are above a ceiling.
    needed: int | None = None
    """Fewest executors for `high_mark` and the ceilings; null without either."""
    may_run_outside: bool = False  #: Whether `when_empty` allows that now.


class PoolsPage(Struct, frozen=True):
    """The pools of a namespace."""

    pools: list[PoolView]  #: Every pool, including `default`, sorted by name.
    has_limits: bool = False  #: Whether any pool or ceiling is configured.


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


class RealisedView(Struct, frozen=True):
    """The measured result of a decision. For a dry run, the result it would have had."""

    at: str = ""  #: When the result was measured.
    spread: float = 0.0  #: Standard deviation of executor utilisation, divided by the mean.
    hottest: float = 0.0  #: Highest executor utilisation.
    hottest_executor: str = ""  #: The executor with the highest utilisation.
    moved_load: float = 0.0  #: Measured load of the moved shards.


class DecisionView(Struct, frozen=True):
    """A balancing pass that planned moves."""

    id: str  #: Decision ID.
    at: str = ""  #: When the pass ran.
    dry_run: bool = False  #: Whether the balancer was in dry-run mode and moved nothing.
    moves: int = 0  #: Number of moves.
    moved_load: float = 0.0  #: Total load of the planned moves.
    stopped: str = ""  #: Why planning ended.
    spread_before: float = 0.0  #: Spread before the moves.
    spread_predicted: float = 0.0  #: Predicted spread after the moves.
    hottest_before: float = 0.0  #: Highest utilisation before the moves.
    hottest_predicted: float = 0.0  #: Predicted highest utilisation after the moves.
    effect: str = "pending"  #: Whether the result has been measured yet.
    realised: RealisedView | None = None  #: The measured result.
    repeats: int = 0  #: Number of later dry-run passes that produced the same plan.


class PassRow(Struct, frozen=True):
    """One or more consecutive balancing passes with the same outcome."""

    first_at: str = ""  #: When the first pass ran.
    last_at: str = ""  #: When the last pass ran.
    count: int = 1  #: Number of passes.
    outcome: str = ""  #: Why they ended or were skipped.
    why: str = ""  #: Explanation of `outcome`.
    moves: int = 0  #: Number of planned moves.
    decision: str | None = None  #: Decision ID, if moves were planned.
    blocked: str | None = None  #: Why the busiest executor could not shed load, if it needed to.


class HistoryView(Struct, frozen=True):
    """Balancer activity in the current leader's term."""

    passes: list[PassRow] = []  #: Recent passes, newest first.
    decisions: list[DecisionView] = []  #: Recent decisions, newest first.


class DecisionDetails(Struct, frozen=True):
    """A balancing decision with its plan and inputs."""

    decision: DecisionView
    plan: PlanView = PlanView()
    left_out: list[str] = []
    executors: list[dict[str, Any]] | None = None
    held: dict[str, str] | None = None
    replayed: bool | None = None  # whether replaying the inputs reproduced the plan
