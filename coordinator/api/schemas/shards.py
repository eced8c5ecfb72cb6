"""Schemas for inspecting and managing shards."""

from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType

from coordinator.api.schemas.actions import Lifetime, Reason
from coordinator.api.schemas.data_plane import ExecutorName
from shard_coordinator import views
from shard_coordinator.views import (
    EventView,
    JobView,
    NotThere,
    ShardThen,
)


class PinRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for pinning a shard."""

    executor: ExecutorName  #: The executor to keep the shard on.
    reason: Reason = ""
    expires_in_s: Lifetime | None = None  #: Remove the pin after this many seconds.


class ParkRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The reason for an action. Only a park takes the other fields."""

    reason: Reason = ""
    expires_in_s: Lifetime | None = None
    """Only for a park: end it after this many seconds. A repeat replaces reason and expiry."""
    create: bool = False
    """Only for a park, in an open namespace: create a missing key, as a temporary shard."""


class MoveRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for moving a shard."""

    to: ExecutorName  #: The executor to move the shard to.
    reason: Reason = ""


class DeclareRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Shards to create in an open namespace."""

    keys: Annotated[list[str], Meta(min_length=1, max_length=100_000)]
    """Shard keys. The request body is also limited to 1 MiB."""


class ShardView(views.ShardView, frozen=True, kw_only=True):
    """A shard. The explanations appear only when the leader serves a GET of a single shard."""

    why_here: str | UnsetType = UNSET  # type: ignore[assignment]
    why_no_move: str | UnsetType = UNSET  # type: ignore[assignment]
    why_not_there: list[NotThere] | UnsetType = UNSET  # type: ignore[assignment]
    decision: str | UnsetType | None = UNSET  # type: ignore[assignment]
    history: list[EventView] | UnsetType = UNSET  # type: ignore[assignment]
    jobs: list[JobView] | UnsetType = UNSET  # type: ignore[assignment]
    executor_requests: views.ExecutorRequestsView | UnsetType | None = UNSET  # type: ignore[assignment]
    then: ShardThen | UnsetType = UNSET  # type: ignore[assignment]


class ShardsResponse(Struct, frozen=True, kw_only=True):
    """A page of shards."""

    shards: list[ShardView]  #: The shards on this page.
    total: int  #: Number of matching shards on all pages.
    next_page: str | None  #: Pass this as `page` to get the next page; null on the last one.
