"""The one allowance for delay: it lengthens every timeout that takes silence for a failure.

Those are the timeouts of a leader for its majority, of a follower for its leader, and of a link.
All grow by the same amount, so they keep their order. No lease depends on any of them.

An election does not help a leader that is overloaded. Its successor gets the same requests, and
all the retries too. A slow disk needs no allowance here, because a node responds during its syncs.
"""

from typing import Final

GAP_RATIO: Final = 3.0
"""A timeout is at least this many times the longest recent gap. Pings alone do not lengthen it."""
EXTRA_MAX_S: Final = 1.5
HALF_LIFE_S: Final = 20.0


class AdaptiveTimeout:
    """The gaps between a node's contacts with its leader, or as the leader with a majority."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s: Final = timeout_s
        self._term = 0
        self._contact_at_s = 0.0
        self._gap_s = self._gap_ended_s = 0.0

    def record_contact(self, term: int, at_s: float) -> None:
        """Note a contact. A gap that spans an election or exceeds any timeout was a failure."""
        gap_s = at_s - self._contact_at_s
        is_delay = term == self._term and gap_s <= self._timeout_s + EXTRA_MAX_S
        if is_delay and gap_s > self._recent_gap_s(at_s):
            self._gap_s, self._gap_ended_s = gap_s, at_s
        self._term, self._contact_at_s = term, at_s

    def extra_s(self, now: float) -> float:
        """Return how much longer than usual to wait for the next contact."""
        return min(max(GAP_RATIO * self._recent_gap_s(now) - self._timeout_s, 0.0), EXTRA_MAX_S)

    def _recent_gap_s(self, now: float) -> float:
        return float(self._gap_s * 0.5 ** (max(0.0, now - self._gap_ended_s) / HALF_LIFE_S))
