"""Bodies that several operator actions share, and the response to a dry run."""

from typing import Annotated

from msgspec import Meta, Struct

from shard_coordinator.views import RoomView

Reason = Annotated[
    str, Meta(max_length=1024, description="Why you are doing this. Stored in the event log.")
]
Lifetime = Annotated[float, Meta(gt=0, le=30 * 86_400)]


class ReasonRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An action that has no options."""

    reason: Reason = ""


class DryRunResponse(Struct, frozen=True, kw_only=True):
    """The action is valid and would be applied. Nothing was changed."""

    dry_run: bool  #: Always true.
    would: str  #: What the action would do.
    resource: str  #: Name or ID of the affected resource.
    creates: bool  #: Whether the action would create something new.
    shards: int | None  #: Number of affected shards, if known.
    moved_load: float | None = None  #: Load of the shards that would move, in capacity units.
    room: RoomView | None = None  #: The remaining executors, for a drain or an eviction.
    target_before: float | None = None  #: Utilisation of the target before a move or pin.
    target_after: float | None = None  #: Utilisation of the target after a move or pin.
