"""Schemas for namespaces and their alarms."""

from msgspec import Struct

from coordinator.api.schemas.actions import Reason
from coordinator.config.policy import PolicyFields
from coordinator.core.model.policy import Policy, ShardCount
from coordinator.core.model.types import NamespaceKind
from shard_coordinator.views import AlarmView


class NamespaceRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A namespace to create."""

    kind: NamespaceKind  #: `fixed` has the shards 0 to n-1; `open` creates shards on demand.
    shard_count: ShardCount | None = None  #: Number of shards. Required for `fixed` only.
    policy: PolicyFields = PolicyFields()  #: Policy fields that differ from the defaults.


class PolicyRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A policy change."""

    policy: PolicyFields  #: The fields to change. Omitted fields keep their values.
    reason: Reason = ""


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
