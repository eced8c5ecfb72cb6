"""What the kit knows about a request beyond its ASGI fields, as one record in its scope.

A copy of a scope shares the record. An application may pass such copies to a middleware again, even
several at once, and each can have another key. So each entry into the kit takes its own copy of the
record. Later steps look it up at each use, because a nested middleware may have replaced it.
"""

import copy
from collections.abc import Callable
from typing import Final, Protocol

from msgspec import Struct

from shard_coordinator.asgi.base.messages import Scope
from shard_coordinator.asgi.base.slot_requests import SlotRequest

RECORD: Final = "shard_coordinator.record"
"""The scope key."""


class PollChannel(Protocol):
    """The link's channel of a forwarded poll."""

    is_unwanted: bool
    on_unwanted: Callable[[], object] | None

    @property
    def last(self) -> object:
        """The frame that has closed it, or None."""


class RequestRecord(Struct):
    """`forwarding` sends the first four fields to a request's owner. The others stay here."""

    stored_key: str | None = None
    """The key of a `Stored`, because a shard can have many keys."""
    is_declared_poll: bool = False
    """Whether `long_polls` matches it. It is then not work."""
    session: int | None = None
    """A number for its `Sticky` session, by which sessions take turns at the slots."""
    unsent_state: list[str] | None = None
    """In Litestar, the names in its state that the owner lacks, unless outer layers set them."""
    forwarded_namespace: str | None = None
    """The namespace whose middleware, in another worker, has already routed it."""
    server_path: str | None = None
    """The scope's `path` before Litestar changed it."""
    poll_channel: PollChannel | None = None
    """Of a forwarded poll, until it begins."""
    slot_request: SlotRequest | None = None
    """With `max_concurrent_requests`, until it begins."""
    on_body_read: Callable[[], object] | None = None
    """Called when `Client.read_bytes` has grown, while it waits for a turn."""
    is_refused: bool = False
    """It must not run, and gets `refuse` instead."""
    refusal: str = ""
    """Why it has got no slot or no turn, if operators see that as an error of its shard."""
    release_slot: Callable[[], object] | None = None
    """Set once it has a slot."""
    awaits_save: bool = False
    """Whether its response is held."""


def record_of(scope: Scope) -> RequestRecord:
    """Return the scope's record, which is added if there is none."""
    record: RequestRecord | None = scope.get(RECORD)
    return own_record(scope) if record is None else record


def own_record(scope: Scope) -> RequestRecord:
    """Give the scope a record that no other scope shares, and return it."""
    shared: RequestRecord | None = scope.get(RECORD)
    record = scope[RECORD] = RequestRecord() if shared is None else copy.copy(shared)
    return record


def is_long_poll(scope: Scope) -> bool:
    """Whether it is a declared poll. A WebSocket is none, even if `long_polls` matches it."""
    return RECORD in scope and scope[RECORD].is_declared_poll and scope["type"] == "http"


def needs_slot(scope: Scope) -> bool:
    """Whether a keyed request counts toward `max_concurrent_requests`."""
    return scope.get("type") == "http" and not is_long_poll(scope)
