"""Schemas for namespaces and their alarms."""

from typing import Literal

from msgspec import Struct

from coordinator.api.schemas.actions import Reason
from coordinator.config.policy import PolicyFields
from coordinator.core.model.policy import Policy, ShardCount
from coordinator.core.model.types import NamespaceKind


class NamespaceRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A namespace to create."""

    kind: NamespaceKind  #: `fixed` has the shards 0 to n-1; `open` creates shards on demand.
    shard_count: ShardCount | None = None  #: Number of shards. Required for `fixed` only.
    policy: PolicyFields = PolicyFields()  #: Policy fields that differ from the defaults.


class PolicyRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A policy change."""

    policy: PolicyFields  #: The fields to change. Omitted fields keep their values.
    reason: Reason = ""


class AlarmView(Struct, frozen=True, kw_only=True):
    """A condition that needs an operator's attention."""

    namespace: str  #: Namespace name.
    alarm: Literal["mass_failure"]  #: The kind of alarm.
    state: str  #: `holding` while failover is paused, then `proceeded`.
    since: str  #: When the alarm was raised.


class NamespaceView(Struct, frozen=True, kw_only=True):
    """A namespace."""

    namespace: str  #: Namespace name.
    kind: NamespaceKind  #: `fixed` has the shards 0 to n-1; `open` creates shards on demand.
    shard_count: int | None  #: Size of a fixed namespace; null for an open one.
    policy: Policy  #: The current policy.
    policy_version: int  #: Increases with each policy change. Also sent as the ETag.
    executors: int  #: Number of registered executors.
    shards: int  #: Number of shards.
    recovering: bool  #: Assignment is paused while executors report the shards they already hold.
    created_at: str  #: When the namespace was created.
    cursor: str  #: The namespace's current revision.
    alarms: list[AlarmView]  #: Active alarms.


class NamespacesResponse(Struct, frozen=True, kw_only=True):
    """A list of namespaces."""

    namespaces: list[NamespaceView]  #: The namespaces that the caller may see, sorted by name.


class MassFailureView(Struct, frozen=True, kw_only=True):
    """Whether failover is paused because many executors became unresponsive at once."""

    namespace: str  #: Namespace name.
    state: Literal["none", "holding", "proceeded"]
    """`holding`: failover is paused. `proceeded`: the unresponsive executors were given up."""
    since: str | None  #: When the alarm was raised.
    silent: int  #: Number of unresponsive executors at that time.
    total: int  #: Number of executors at that time, or now if there is no alarm.
    executors: list[str]  #: Up to 100 of the unresponsive executors, sorted by name.
    proceeded_at: str | None  #: When failover resumed.
    by: str  #: Who resumed failover.
    reason: str  #: The reason given for resuming failover.
    given_up: int  #: Number of given-up executors. Their shards move when their leases expire.
