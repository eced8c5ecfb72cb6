"""Limits the open calls of one `ask_many`, so that it cannot overload an owner by itself.

One limit for the whole batch is not enough. A lost owner's calls stay open until the deadline, and
would keep the keys of healthy owners from being sent. So in a batch that does not fit, the keys of
each owner form a *lane*, and the lanes that have unsent keys divide the room among them.

The keys without a known owner share a lane. Their calls may go to any owner, so that lane and each
other one together also stay within the limit.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

_OPEN_CALLS_MAX: Final = 2_000  # which also keeps a batch from holding the event loop for long
_OPEN_BYTES_MAX: Final = 64 << 20


def has_room(open_count: int, open_bytes: int, share: float = 1.0) -> bool:
    """Whether these open calls leave room for another, in this share of the limits."""
    return open_count < share * _OPEN_CALLS_MAX and open_bytes < share * _OPEN_BYTES_MAX


@dataclass(slots=True, eq=False)
class Lane:
    """One owner's keys and requests that are not sent yet, and its open calls."""

    unsent: deque[tuple[Any, Any]] = field(default_factory=deque)
    open_count: int = 0
    open_bytes: int = 0
    overlapping: list[Lane] = field(default_factory=list)
    """The lanes whose calls may go to the same owner."""


def send_more(lanes: list[Lane], begin: Callable[[Any, Any, Lane], object]) -> list[Lane]:
    """Begin the calls for which there is room. Return the lanes that still have unsent keys."""
    while True:
        for lane in lanes:
            others = max((other.open_count for other in lane.overlapping), default=0)
            while (
                lane.unsent
                and has_room(lane.open_count, lane.open_bytes, 1 / len(lanes))
                and has_room(lane.open_count + others, 0)
            ):
                begin(*lane.unsent.popleft(), lane)
        left = [lane for lane in lanes if lane.unsent]
        if len(left) == len(lanes):  # otherwise the shares have grown
            return left
        lanes = left
