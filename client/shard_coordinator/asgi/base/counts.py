"""Counts what happens to one worker's keyed requests, for its heartbeats."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from shard_coordinator._support.log_throttle import LogThrottle


@dataclass(slots=True)
class RequestCounts:
    """Totals since the process started. `Traffic` defines them."""

    local: int = 0
    forwarded: int = 0
    wait_s: float = 0.0
    errors: Counter[str] = field(default_factory=Counter)
    socket_log_throttle: LogThrottle = field(default_factory=lambda: LogThrottle(60.0))
    """For interrupted WebSockets, of which one stop can count hundreds."""
    count_cancelled_clean_up: Callable[[], None] = lambda: None
    """Adds to the executor's interrupted work. It is not in `errors`, as no request has failed."""
