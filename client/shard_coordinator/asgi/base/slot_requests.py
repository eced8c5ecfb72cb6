"""What a request needs to wait for a slot, in a worker with `max_concurrent_requests`."""

import enum
from typing import Final

from shard_coordinator.asgi.base.messages import Client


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
