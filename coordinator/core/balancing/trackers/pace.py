"""Adapts the number of concurrent urgent moves to what the fleet can take.

Each move that goes well allows one more at a time, and each that does not allows one fewer. So the
pace doubles with every round of quick moves, and one round of slow moves undoes all growth.

The leader requests early reports of starts only from empty executors, and during an urgent
rebalance or a drain. They would otherwise add to the work of every failover.
"""

from collections import Counter, deque
from collections.abc import Collection, Iterable
from typing import Final

from coordinator.core.tracking.heartbeat import Heartbeat
from coordinator.core.tracking.loads.tracker import STRAINED_LAG_S

QUICK_S: Final = 1.0
"""A move is quick if its shard is reported as running within this time of the decision."""

RELIEF_QUICK_S: Final = 3.0
"""The same in a relief. Even a trivial stop waits for several long turns of a full event loop."""

RELIEF_LAG_S: Final = 0.5
"""The lag that slows down a relief. Its targets are busy, and lag a little without any start."""

EXTRA_MAX: Final = 124
"""With the default limit, 128 shards of one executor can be down if starts suddenly turn slow."""


class MovePace:
    """The pace of one urgent rebalance, or of the drains in progress."""

    def __init__(self) -> None:
        self.extra = 0
        """How many moves may be in flight beyond the policy's limits."""
        self.is_relief = False
        """Whether some of its moves were for an executor that has no time left."""
        self.struggling: set[str] = set()
        """The executors whose latest starts lagged or mostly failed."""
        self._deadlines: dict[str, float] = {}
        """By key, until when a move in flight counts as quick."""
        self._gone_well: set[str] = set()
        self._targets: deque[tuple[float, str]] = deque()
        """The target of each recent move, and until when it counts as recent."""

    def record_targets(self, targets: Iterable[str], until: float) -> None:
        """Count moves to these executors as recent."""
        self._targets.extend((until, target) for target in targets)

    def recent_targets(self, now: float) -> Counter[str]:
        """Count the recent moves by target."""
        return Counter(target for until, target in self._targets if until > now)

    def record_moves(self, keys: Iterable[str], now: float) -> None:
        """Start timing these moves."""
        quick_s = RELIEF_QUICK_S if self.is_relief else QUICK_S
        for key in keys:
            self._deadlines[key] = now + quick_s

    def record_heartbeat(self, heartbeat: Heartbeat, started: Collection[str]) -> None:
        """Judge the moves whose starts this heartbeat confirms, and those whose tasks now fail."""
        body = heartbeat.body
        lag_s = body.process and body.process.event_loop_lag_s
        lag_max_s = RELIEF_LAG_S if self.is_relief else STRAINED_LAG_S
        is_strained = heartbeat.is_late or (lag_s or 0.0) >= lag_max_s
        failing = set(body.failing or ())
        if is_strained or 2 * len(failing.intersection(started)) > len(started):
            self.struggling.add(heartbeat.executor)
        elif started:
            self.struggling.discard(heartbeat.executor)
        change = 0
        for key in filter(self._deadlines.__contains__, started):
            if heartbeat.received_at > self._deadlines.pop(key) or is_strained:
                change -= 1
            else:
                change += 1
                self._gone_well.add(key)
        failing &= self._gone_well
        self._gone_well -= failing
        self._adjust(change - 2 * len(failing))  # each had added one

    def awaits_starts(self, now: float) -> bool:
        """Whether moves that may still be quick use over half of the added limit."""
        pending = sum(now <= deadline for deadline in self._deadlines.values())
        return 0 < self.extra < 2 * pending

    def expire(self, now: float) -> None:
        """Judge the moves that are still in flight, have failed or were withdrawn."""
        slow = [key for key, deadline in self._deadlines.items() if now > deadline]
        for key in slow:
            del self._deadlines[key]
        self._adjust(-len(slow))
        while self._targets and self._targets[0][0] <= now:
            self._targets.popleft()

    def _adjust(self, change: int) -> None:
        self.extra = min(max(0, self.extra + change), EXTRA_MAX)
