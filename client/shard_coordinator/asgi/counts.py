"""Counts what happens to one worker's keyed requests, for its heartbeats."""

from collections import Counter
from dataclasses import dataclass, field


@dataclass(slots=True)
class RequestCounts:
    """Totals since the process started. `Traffic` defines them."""

    local: int = 0
    forwarded: int = 0
    wait_s: float = 0.0
    errors: Counter[str] = field(default_factory=Counter)
