"""Chooses among the IP addresses of one endpoint, and decides when to leave a proxy.

A proxy that reaches no node still responds, so its connections would be used for ever. But a
healthy proxy returns the same errors for a moment in each election. Leaving at the first error
would make much of the fleet repeat its TLS handshakes just when the leases are shortest. So a
client leaves only after a period without any node's response through that address.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

PROXY_GRACE_S: Final = 1.25  # the example proxies notice a stopped node within a second
# While no address reaches a node, the period grows to this part of the outage, up to a limit.
_GRACE_RATIO: Final = 0.25
_GRACE_MAX_S: Final = 15.0
AVOID_S: Final = 60.0  # how long new connections prefer other addresses to one that has failed


@dataclass(slots=True)
class _Record:
    turn: int = 0  # the number of the last connection that began here
    failed_at: float = -math.inf
    left_at: float = -math.inf
    errors_since: float | None = None  # the first proxy error since a node's response or `left_at`


class AddressChoice:
    """What one client knows about the addresses of one host and port."""

    def __init__(self) -> None:
        self._records: dict[str, _Record] = {}
        self._turn = 0
        self._outage_since: float | None = None

    def order(self, ips: Sequence[str], now: float) -> list[str]:
        """Return the addresses in the order in which a new connection tries them.

        They take turns, in case the one before has frozen. Those that have failed come last.
        """
        self._records = {ip: self._record(ip) for ip in ips}

        def rank(ip: str) -> tuple[float, int]:
            record = self._records[ip]
            return max(record.failed_at, now - AVOID_S), record.turn

        ordered = sorted(self._records, key=rank)
        self._turn += 1
        self._records[ordered[0]].turn = self._turn
        return ordered

    def observe_node(self, ip: str) -> None:
        """Record that a node has responded at this address, or through it."""
        self._outage_since = self._record(ip).errors_since = None

    def observe_failure(self, ip: str, now: float) -> None:
        """Make new connections prefer the other addresses."""
        self._record(ip).failed_at = now

    def observe_no_connection(self) -> None:
        """Give every address its turn again, because the preferred one may have frozen."""
        for record in self._records.values():
            record.failed_at = -math.inf

    def should_leave(
        self, ip: str, ips: Sequence[str], *, sent_at: float, timeout_s: float, now: float
    ) -> bool:
        """Record a proxy's own error at `ip`, and return whether to close its connections.

        `ips` are the name's present addresses. `sent_at` and `timeout_s` are the request's.
        """
        record = self._record(ip)
        if self._outage_since is None:
            self._outage_since = now
        if all(other == ip for other in ips):
            return False
        was_in_use_when_left = sent_at < record.left_at
        if was_in_use_when_left or ip not in ips:
            return True
        if record.errors_since is None:
            record.errors_since = now
        least_s = min(PROXY_GRACE_S, timeout_s / 2)  # a short lease has short timeouts
        grace_s = min(max(least_s, _GRACE_RATIO * (now - self._outage_since)), _GRACE_MAX_S)
        if now - record.errors_since < grace_s:
            return False
        record.left_at = record.failed_at = now
        record.errors_since = None
        return True

    def _record(self, ip: str) -> _Record:
        if ip not in self._records:
            self._records[ip] = _Record()
        return self._records[ip]
