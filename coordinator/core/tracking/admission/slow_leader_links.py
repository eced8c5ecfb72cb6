"""Tells a leader that waits for the network from one that waits for its own event loop.

Confirmations are slow for both. The second is a matter for `slow_leader_machine`.
"""

from typing import Final

SLOW_ROUND_S: Final = 0.4
"""A heartbeat takes up to three round trips of the leader's link, so it times out at twice this."""
SLOW_FOR_S: Final = 2.0
"""Longer than a few lost packets last, and short enough to leave most of a lease."""
LAG_RATIO_MAX: Final = 0.25
"""A leader has CPU time to spare if its event loop is late for less than this part of the time."""
FAST_FOR_S: Final = 5.0
"""A leader must first have been fast for this long. Otherwise its own traffic may be what fills its
link, and that would follow the leadership from node to node."""


class SlowLinks:
    """How long a majority has taken to confirm a leader, in one term."""

    def __init__(self, now: float) -> None:
        self._observed_at = self._slow_since = now
        self._fast_s = self._lag_s = 0.0

    def observe(self, lag_s: float, round_s: float, now: float) -> bool:
        """Record a tick of the event loop, and return whether to look for a faster node."""
        elapsed_s, self._observed_at = now - self._observed_at, now
        if round_s < SLOW_ROUND_S:
            self._fast_s += elapsed_s
            self._slow_since, self._lag_s = now, 0.0
            return False
        self._lag_s += lag_s
        slow_s = now - self._slow_since
        has_spare_cpu = self._lag_s < LAG_RATIO_MAX * slow_s
        return slow_s >= SLOW_FOR_S and has_spare_cpu and self._fast_s >= FAST_FOR_S
