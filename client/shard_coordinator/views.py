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
    """A namespace. For a conditional update, pass `policy_version` as `if_match`."""

    namespace: str  #: Namespace name.
    kind: str = "open"  #: `fixed` has the shards 0 to n-1; `open` creates shards on demand.
    shard_count: int | None = None  #: Size of a fixed namespace; null for an open one.
    policy: Policy = Policy()  #: The current policy.
    policy_version: int = 0  #: Increases with each policy change. Also sent as the ETag.
    executors: int = 0  #: Number of registered executors.
    shards: int = 0  #: Number of shards.
    recovering: bool = False
    """Assignment is paused while executors report the shards they already hold."""
    cursor: str = ""  #: The namespace's current revision.
    created_at: str = ""  #: When the namespace was created.
    alarms: list[AlarmView] = []  #: Active alarms.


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

    executor: str  #: Executor name.
    status: str = "active"  #: Only `active` executors receive new shards.
    host: str = ""  #: The machine it runs on.
    address: str = ""  #: Where routers reach it.
    zone: str = ""  #: Its reported zone.
    version: str = ""  #: Its reported software version.
    capacity: float = 1.0  #: The load it can carry; 1 if undeclared.
    load: float | None = None  #: Its shards' load, as a mean over `balancer.smoothing_horizon_s`.
    utilisation: float | None = None
    """That mean divided by capacity; null if capacity is undeclared."""
    shards: int = 0  #: Number of shards it owns.
    releasing: int = 0  #: Number of shards it has been asked to stop.
    heartbeat_age_s: float | None = None  #: Seconds since its last heartbeat.
    incarnation: str = ""  #: ID of the executor's current run.
    labels: dict[str, str] = {}  #: Its reported labels.
    process: ProcessSignals | None = None  #: Its last reported saturation signals.
    joined_at: str = ""  #: When it registered.
    drain: str | None = None  #: ID of the drain on it or its host.
    cordon: CordonView | None = None  #: The cordon on it or its host.
    leaving: bool = False  #: Whether it is shutting down.
    back_within_s: float | None = None
    """Seconds its shards will stay reserved, if it is restarting."""
    evicted: bool = False
    """Whether an operator evicted it. Its shards move when its lease expires."""
    warning: str = ""  #: The risk of a forced eviction, in the response to one.
    silent: bool | None = None  #: Whether it has sent no heartbeat for half a lease.
    backed_off: str | None = None
    """Why it receives no shards for now: `failed_starts` or `crashes`."""
    pool: str = "default"  #: The pool that its zone and labels select.
    max_shards: int | None = None  #: Its shard ceiling: the lower of its own and the policy's.
    max_memory: int | None = None  #: Its memory ceiling: the lower of its own and the policy's.
    memory: int = 0  #: Total memory of its shards, including incoming ones.
    waiting: list[AwaitedWork] = []
    """The work that its moves and its drain wait for: the 10 oldest."""
    cut_off: bool | None = None
    """Whether it gets no shards because of its links to workers, its store or its health check."""
    traffic: TrafficView | None = None  #: Its requests, if it is a web worker.
    starting: int | None = None  #: How many of them have not started; null if it is silent.
    failing: int | None = None  #: How many of them have a failing task; null if it is silent.
    restarts: int = 0
    """How often, in the last 24 hours, a process of this name ended without leaving."""
    restarted_at: str | None = None  #: When the last of these ends was noticed.
    problem: str = ""  #: The `warning` in its last heartbeat; empty if it sent none.
    recent_load: float | None = None
    """Load in its last few heartbeats; null if silent or unmeasured."""
    recent_utilisation: float | None = None  #: Recent load divided by capacity, if both are known.
    health_error: str = ""  #: The last error of its own health check; empty unless that fails now.
    owned_load: float | None = None
    """The mean load of the shards that it owns now. In `load` and `utilisation`, a moving shard
    already counts at its next owner."""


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

    drains: list[DrainView] = []  #: Active drains, oldest first.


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

    key: str  #: Shard key.
    executor: str | None = None  #: The current owner.
    host: str | None = None  #: The owner's host.
    epoch: int = 0  #: The fencing token. It increases each time the shard is assigned.
    state: str = "vacant"  #: Assignment state.
    load: float | None = None  #: Smoothed load; null if unmeasured or the cluster has no leader.
    pinned: str | None = None  #: The executor that the shard is pinned to.
    pinned_until: str | None = None  #: When the pin expires; null if it does not.
    pin_reason: str = ""  #: The operator's reason for the pin.
    parked: str | None = None  #: Why the shard is parked; null if it is not.
    strikes: list[Strike] = []  #: Recent failures, oldest first. Cleared after a healthy period.
    retiring: bool = False  #: Whether the shard will be deleted once its owner stops it.
    overdue: bool = False
    """The owner did not release it in time, so its lease is no longer renewed."""
    next: str | None = None  #: The next owner, during a handoff.
    next_why: str | None = None  #: Cause of the handoff in progress.
    cooldown_left_s: float | None = None  #: Seconds until the balancer may move it again.
    reserved: str | None = None  #: The restarting executor that it is reserved for.
    previous: str | None = None  #: The previous owner.
    since: str | None = None  #: When it was assigned to the current owner.
    why: str = ""  #: Cause of the last assignment.
    # Only the leader sets the following fields, and only in single-shard responses.
    why_here: str = ""  #: Explanation of the current assignment.
    why_no_move: str = ""  #: Why it is not moving, or where it is going.
    why_not_there: list[NotThere] = []
    """Why it does not move to each of the least busy executors, up to 8."""
    decision: str | None = None  #: ID of this leader's decision that moved it here.
    history: list[EventView] = []  #: Its last 10 events, newest first.
    then: ShardThen | None = None  #: The owner at the time given by the `at` parameter.
    # Every node sets these.
    pool: str = "default"  #: The pool that its key selects.
    memory: int | None = None
    """Reported memory. It is recorded only if a pool or ceiling is configured."""
    temporary: bool = False
    """Whether `idle_shard_ttl_s` applies: it was looked up but never declared."""
    # Only the leader sets these.
    waiting: AwaitedWork | None = None  #: The running work that its move waits for.
    # starting, running or failing
    health: str | None = None
    """Whether its work runs. `failing` also covers a shard that waits for another attempt. Null if
    it is parked or otherwise unassigned, if its owner is silent, and without a leader."""
    failures: int = 0  #: Consecutive failures of its task on the current owner.
    last_error: ShardErrorView | None = None
    """The last error that this leader saw, even if it runs now. It keeps those of 10,000 shards."""
    oldest_job_s: float | None = None
    """The age of its oldest job. An owner reports its 100 oldest shards, from an age of 1 s."""
    child_error: str | None = None
    """An error in background work, beside which it keeps running. An owner reports up to 32."""
    jobs: list[JobView] = []  #: Its scheduled jobs, if any. Lists omit them.
    running_s: float | None = None
    """How long its task has run since the last of them; null without any."""
    # Every node sets this.
    parked_until: str | None = None  #: When the park expires; null if it does not.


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

    cluster_id: str | None = None  #: Cluster ID. It changes if the cluster loses its state.
    node: str = ""  #: Name of the responding node.
    leader: str | None = None  #: Name of the leader, if known.
    leader_api: str | None = None  #: API URL of the leader, if known.
    term: int = 0  #: The current Raft term.
    has_quorum: bool = True  #: Whether a majority of the voters is connected and has its state.
    leader_contact_age_s: float | None = None  #: Seconds since the last contact with the leader.
    commit_index: int = 0  #: Index of the last committed log entry.
    applied_index: int = 0  #: Index of the last log entry applied on this node.
    storage: str = ""  #: Where this node stores its log.
    log_entries: int = 0  #: Number of entries in the log.
    log_bytes: int = 0  #: Size of the log.
    snapshot_index: int = 0  #: Log index of the latest snapshot.
    snapshot_bytes: int = 0  #: Size of the latest snapshot.
    snapshot_age_s: float | None = None  #: Seconds since the latest snapshot.
    format: int = 0  #: The newest log format in use. A format is used only once all nodes read it.
    nodes: list[NodeView] = []  #: All members, sorted by name.
    alarms: list[AlarmView] = []  #: Active alarms, sorted by namespace.
    storage_fault: str | None = None  #: The storage error that keeps this node out of the cluster.
    missing_namespaces: list[str] = []
    """Nonexistent namespaces that executors or routers requested here in the last minute."""
    is_outvoted: bool = False
    """Whether a majority has another state. If so, this one is not served."""
    config_faults: list[str] = []
    """Refused reloads, certificates or tokens that do not work, and members that are too old."""
    tokens_id: str | None = None  #: A hash of the labels in this node's tokens file, if it has one.
    has_fast_path: bool = True
    """False with an untested aiohttp release. Requests then cost more CPU."""
    config_notes: list[str] = []
    """How `node.peers`, as of this node's start or latest reload, differs from the members."""
    warnings: list[str] = []
    """Trouble that this node has had for a minute, such as slow commits or failing requests."""
    notices: list[str] = []
    """What may become a fault: an expiring certificate, a lagging follower."""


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
    urgent_for: list[str] = []  #: The executors that it is for, and has not finished with.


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

    decision: DecisionView  #: Summary of the decision.
    plan: PlanView = PlanView()  #: The plan that was made.
    left_out: list[str] = []  #: Shards not moved because their owner changed during planning.
    executors: list[dict[str, Any]] | None = None  #: The executors given to the planner.
    held: dict[str, str] | None = None
    """Up to 1,000 shards that could not move, each with the reason."""
    replayed: bool | None = None
    """Whether planning again from the same inputs gives the same plan."""
