"""Schemas for the event log."""

from msgspec import Struct

from coordinator.api.schemas.actions import Reason
from coordinator.core.model.events import EventKind


class UndoRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for undoing an operator action."""

    reason: Reason = ""
    force: bool = False  #: Restart a drain even if that overloads the remaining executors.


class EventView(Struct, frozen=True, kw_only=True):
    """An entry in the event log."""

    id: int  #: Event ID. IDs increase and are never reused within a cluster.
    at: str  #: When the event happened.
    kind: EventKind  #: What happened.
    shard: str | None  #: Key of the affected shard.
    epoch: int | None  #: Epoch of the affected shard.
    executor: str | None  #: The affected executor. For a move, the previous owner.
    target: str | None  #: The executor that receives the shard.
    host: str | None  #: The affected host.
    zone: str | None  #: The drained or cordoned zone.
    cause: str  #: The coordinator's code for why it happened.
    by: str  #: Who requested it; empty if it was not an action.
    reason: str  #: The reason given with the action.
    detail: str  #: Further information.
    count: int  #: Number of shards, if the event summarises several from one commit.
    undoes: int | None  #: ID of the event that this one undid.
    can_undo: bool  #: Whether undo is supported. It still fails if the state has changed since.


class EventsResponse(Struct, frozen=True, kw_only=True):
    """A page of events."""

    events: list[EventView]  #: Matching events, oldest first.
    cursor: str  #: Pass this as `after` to get the next page.
    more: bool  #: Whether more events are available now.
    missed: bool  #: Events since `after` were discarded, or `after` is from another cluster.
