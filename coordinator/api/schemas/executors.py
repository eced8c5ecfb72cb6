"""Schemas for executors, hosts, drains and cordons."""

from typing import Literal

from msgspec import UNSET, Struct, UnsetType

from coordinator.api.schemas.actions import Lifetime, Reason
from coordinator.core.model.reports import IncarnationId, ProcessSignals
from shard_coordinator import views
from shard_coordinator.views import (
    ReturningExecutor,
)


class CordonRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for cordoning an executor or a host."""

    reason: Reason = ""
    expires_in_s: Lifetime | None = None  #: End the cordon after this many seconds.


class DrainRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for draining an executor or a host."""

    reason: Reason = ""
    expires_in_s: Lifetime | None = None  #: End the drain after this many seconds.
    force: bool = False  #: Drain even if that overloads the remaining executors.


class EvictRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for evicting an executor."""

    reason: Reason = ""
    force: bool = False  #: Skip the lease wait. If the process still runs, shards get two owners.
    incarnation: IncarnationId | None = None
    """The incarnation to evict, by default the current one. Returns 409 if it was replaced."""


class ExecutorView(views.ExecutorView, frozen=True, kw_only=True):
    """An executor. Load and health fields are null while the cluster has no leader."""

    process: ProcessSignals | None  # type: ignore[assignment]
    warning: str | UnsetType = UNSET  # type: ignore[assignment]


class ExecutorsResponse(Struct, frozen=True, kw_only=True):
    """The executors of a namespace, sorted by name."""

    executors: list[ExecutorView]  #: Registered executors.
    returning: list[ReturningExecutor]  #: Restarting executors; empty with a `status` filter.


DrainState = Literal["draining", "blocked", "drained"]


class NamespaceUse(Struct, frozen=True, kw_only=True):
    """The executors of a host or zone in one namespace that are not drained."""

    namespace: str  #: Namespace name.
    shards: int  #: Number of shards that they own.
    is_draining: bool  #: Whether a drain covers each of them.


class UseElsewhere(Struct, frozen=True, kw_only=True):
    """A drain's host or zone that is still in use in other namespaces."""

    target: str  #: As in the drain.
    namespace_count: int  #: Number of those namespaces.
    namespaces: list[NamespaceUse]  #: The 10 in which it has the most shards.


class DrainsResponse(views.DrainsPage, frozen=True, kw_only=True):
    """A list of drains."""

    elsewhere: list[UseElsewhere]  #: Their targets in the other namespaces that the caller may see.
    has_hidden_namespaces: bool  #: Whether the caller is limited to some namespaces.
