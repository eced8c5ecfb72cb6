"""The cluster and its nodes."""

from msgspec import Struct

from shard_coordinator.views.namespaces import AlarmView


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
    rejected_clients: list[str] = []
    """Those of `config_faults` that only say that a client has used a revoked or expired token."""
