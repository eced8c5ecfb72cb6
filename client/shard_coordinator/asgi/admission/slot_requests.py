"""What a request needs to wait for a slot, in a worker with `max_concurrent_requests`."""

import enum
from typing import Final

from shard_coordinator.asgi.admission.client_watch import Client
from shard_coordinator.asgi.base.messages import Scope, is_long_poll

SLOT_REQUEST: Final = "shard_coordinator.slot_request"
"""The scope key of the request's `SlotRequest`."""
WAITED_S: Final = "shard_coordinator.waited_s"
"""In a forwarded scope: how much of `timeout_s` the request has already used."""
SESSION: Final = "shard_coordinator.session"
"""In the scope of a `Sticky` request: a number for its session, by which sessions take turns."""


class Outcome(enum.Enum):
    """How the wait for a slot has ended."""

    GRANTED = enum.auto()
    MOVED = enum.auto()  # the shard admits no requests, so the request must be routed again
    OVERLOADED = enum.auto()  # its time is up, or too many requests wait
    CLIENT_LEFT = enum.auto()
    GOT_NO_TURN = enum.auto()  # it had its slot, and `TurnQueue` has refused it


class SlotRequest:
    """One request's need for a slot."""

    __slots__ = ("arrived_at", "client", "outcome")

    def __init__(self, arrived_at: float, client: Client | None) -> None:
        self.arrived_at: Final = arrived_at
        self.client: Final = client
        self.outcome = Outcome.MOVED


def needs_slot(scope: Scope) -> bool:
    """Whether a keyed request counts toward the limit."""
    return scope.get("type") == "http" and not is_long_poll(scope)
