"""The event log."""

from msgspec import Struct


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
    until: str | None = None  #: When the park, pin, drain, cordon or pause that it began expires.


class EventsPage(Struct, frozen=True):
    """A page of events."""

    events: list[EventView] = []  #: Matching events, oldest first.
    cursor: str = ""  #: Pass this as `after` to get the next page.
    more: bool = False  #: Whether more events are available now.
    missed: bool = False
    """Events since `after` were discarded, or `after` is from another cluster."""
    caller: str = ""  #: The `by` that the caller's own actions get.
