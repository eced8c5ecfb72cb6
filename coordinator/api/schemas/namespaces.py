"""Schemas for namespaces and their alarms."""

from msgspec import Struct

from coordinator.api.schemas.actions import Reason
from coordinator.config.policy import PolicyFields
from coordinator.core.model.policy import Policy, ShardCount
from coordinator.core.model.types import NamespaceKind
from shard_coordinator import views


class NamespaceRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A namespace to create."""

    kind: NamespaceKind  #: `fixed` has the shards 0 to n-1; `open` creates shards on demand.
    shard_count: ShardCount | None = None  #: Number of shards. Required for `fixed` only.
    policy: PolicyFields = PolicyFields()  #: Policy fields that differ from the defaults.


class PolicyRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A policy change."""

    policy: PolicyFields  #: The fields to change. Omitted fields keep their values.
    reason: Reason = ""


class NamespaceView(views.NamespaceView, frozen=True, kw_only=True):
    """A namespace."""

    policy: Policy  # type: ignore[assignment]


class NamespacesResponse(Struct, frozen=True, kw_only=True):
    """A list of namespaces."""

    namespaces: list[NamespaceView]  #: The namespaces that the caller may see, sorted by name.
