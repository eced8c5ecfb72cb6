"""The demo's display state, updated by `monitor` and rendered by `view`."""

from collections import deque
from dataclasses import dataclass, field
from typing import Final

import msgspec

EVENTS_SHOWN: Final = 8
SPREADS_SHOWN: Final = 60
BALANCED_RATIO: Final = 1.25
"""The highest load of a balanced fleet, as a multiple of the mean."""


class Share(msgspec.Struct, frozen=True):
    """One executor's entry in the balance response."""

    executor: str
    load: float = 0.0
    utilisation: float = 0.0
    shards: int = 0


class LastPass(msgspec.Struct, frozen=True):
    """The most recent balancing pass."""

    at: str = ""
    moves: int = 0
    stopped: str = ""


class Balance(msgspec.Struct, frozen=True):
    """The fields of `GET …/balance` that the demo uses."""

    mode: str = ""
    executors: list[Share] = []
    hottest: float = 0.0
    mean: float = 0.0
    coldest: float = 0.0
    spread: float = 0.0
    best_possible: float = 0.0
    static_hash: float | None = None
    last_pass: LastPass | None = None
    in_flight: int = 0
    unmeasured: int = 0
    blocked: str | None = None

    @property
    def is_balanced(self) -> bool:
        """Whether every executor runs shards and the hottest is near the mean."""
        is_used = all(share.shards for share in self.executors)
        return is_used and 0.0 < self.hottest <= BALANCED_RATIO * self.mean


@dataclass(slots=True)
class DisplayState:
    """The state of the demo at this moment."""

    seconds: float
    phase: str = "starting"
    elapsed_s: float = 0.0
    leader: str = ""
    nodes: dict[str, str] = field(default_factory=dict)
    executors: dict[str, str] = field(default_factory=dict)
    """State by name: "active", "draining", "drained", "killed"."""
    balance: Balance | None = None
    """The latest balance in which every shard had a measured load."""
    unmeasured: int = 0
    """The number of shards whose load has not reached the leader."""
    spreads: deque[float] = field(default_factory=lambda: deque(maxlen=SPREADS_SHOWN))
    moves: int = 0
    drain: str = ""
    lookups: int = 0
    ownerless: int = 0
    events: deque[tuple[float, str]] = field(default_factory=lambda: deque(maxlen=EVENTS_SHOWN))

    def add_event(self, text: str) -> None:
        """Add a message to the display."""
        self.events.append((self.elapsed_s, text))
