"""Schemas for the coordinator cluster and its nodes."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from shard_coordinator.views import AlarmView, NodeView

NodeName = Annotated[str, Meta(min_length=1, max_length=63)]


class TransferRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for transferring leadership."""

    to: NodeName | None = None  #: The new leader, by default the most up-to-date follower.


class MemberRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The addresses of a new or moved member."""

    node: NodeName  #: Node name.
    raft: Annotated[str, Meta(min_length=1, max_length=261)] | None = None
    """Raft address as `host:port`. Required for a new member."""
    api: Annotated[str, Meta(min_length=1, max_length=512)]  #: API URL.


class ClusterResponse(Struct, frozen=True, kw_only=True):
    """The cluster, as seen by the responding node."""

    cluster_id: str | None  #: Cluster ID. It changes if the cluster loses its state.
    node: str  #: Name of the responding node.
    leader: str | None  #: Name of the leader, if known.
    leader_api: str | None  #: API URL of the leader, if known.
    term: int  #: The current Raft term.
    has_quorum: bool  #: Whether a majority of the voters is connected and has its state.
    leader_contact_age_s: float | None  #: Seconds since the last contact with the leader.
    commit_index: int  #: Index of the last committed log entry.
    applied_index: int  #: Index of the last log entry applied on this node.
    storage: Literal["memory", "journal"]  #: Where this node stores its log.
    storage_fault: str | None  #: The storage error that keeps this node out of the cluster.
    is_outvoted: bool  #: Whether a majority has another state. If so, this one is not served.
    config_faults: list[str]
    """Refused reloads, certificates or tokens that do not work, and members that are too old."""
    warnings: list[str]
    """Trouble that this node has had for a minute, such as slow commits or failing requests."""
    notices: list[str]  #: What may become a fault: an expiring certificate, a lagging follower.
    config_notes: list[str]
    """How `node.peers`, as of this node's start or latest reload, differs from the members."""
    tokens_id: str | None  #: A hash of the labels in this node's tokens file, if it has one.
    has_fast_path: bool  #: False with an untested aiohttp release. Requests then cost more CPU.
    log_entries: int  #: Number of entries in the log.
    log_bytes: int  #: Size of the log.
    snapshot_index: int  #: Log index of the latest snapshot.
    snapshot_bytes: int  #: Size of the latest snapshot.
    snapshot_age_s: float | None  #: Seconds since the latest snapshot.
    digest: str | None  #: State hash, if requested. Equal on nodes with the same `applied_index`.
    format: int  #: The newest log format in use. A format is used only once all nodes read it.
    missing_namespaces: list[str]
    """Nonexistent namespaces that executors or routers requested here in the last minute."""
    alarms: list[AlarmView]  #: Active alarms, sorted by namespace.
    nodes: list[NodeView]  #: All members, sorted by name.
