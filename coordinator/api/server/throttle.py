"""Queues for new connections: one for throttled addresses and one for TLS handshakes.

Both serve the newest connection first, so an occasional client does not wait behind a flood.
"""

from typing import Final

from coordinator.api.auth.rate_limit import FailureCounter

STRIKES_MAX: Final = 300
"""Rejections per minute above which an address is throttled. A fleet of hundreds that hits a limit
stays below this, while an attacker reaches it in a second."""


class AddressThrottle[Slot]:
    """Paces new connections from addresses with many rejected requests.

    No address is blocked, because an attacker may share it with a legitimate fleet.
    """

    def __init__(self, per_s: float) -> None:
        self._interval_s = 1.0 / per_s
        self._strikes = FailureCounter()
        self._waiting: dict[Slot, None] = {}
        """Queued connections, oldest first."""
        self._next_at = float("-inf")

    def __len__(self) -> int:
        return len(self._waiting)

    def strike(self, address: str, now: float) -> bool:
        """Count a rejection, and return whether it starts the throttling of the address."""
        return self._strikes.count(address, now) == STRIKES_MAX + 1

    def admit(self, address: str, now: float, slot: Slot) -> bool:
        """Return True if the connection may start now. Otherwise queue it for `due`."""
        if self._strikes.get(address, now) <= STRIKES_MAX:
            return True
        if now >= self._next_at:
            self._next_at = now + self._interval_s
            return True
        self._waiting[slot] = None
        return False

    @property
    def next_at(self) -> float | None:
        """When to call `due`, or None if the queue is empty."""
        return self._next_at if self._waiting else None

    def due(self, now: float) -> Slot | None:
        """Dequeue the newest connection, if the rate allows one."""
        if not self._waiting or now < self._next_at:
            return None
        self._next_at = now + self._interval_s
        return self._waiting.popitem()[0]

    def remove(self, slot: Slot) -> None:
        """Remove a connection from the queue, if present."""
        self._waiting.pop(slot, None)


HANDSHAKES_MAX: Final = 32
"""Concurrent handshakes. They take at most 20 ms of a loop iteration, which heartbeats tolerate."""
HANDSHAKE_GRACE_S: Final = 1.0
"""A handshake that takes longer is aborted if others are queued. Allows several slow round
trips."""


class HandshakeQueue[Slot]:
    """Limits concurrent TLS handshakes. At 1 ms each, a thousand would block the loop for 1 s."""

    def __init__(self) -> None:
        self._started_at: dict[Slot, float] = {}
        """Running handshakes, oldest first."""
        self._waiting: dict[Slot, None] = {}
        """Connections that wait for a handshake, oldest first."""

    def __len__(self) -> int:
        return len(self._waiting)

    def admit(self, slot: Slot, now: float) -> bool:
        """Return True if the handshake may start now. Otherwise queue it for `next`."""
        if len(self._started_at) < HANDSHAKES_MAX:
            self._started_at[slot] = now
            return True
        self._waiting[slot] = None
        return False

    def remove(self, slot: Slot) -> None:
        """Remove a running or queued handshake, if present."""
        self._started_at.pop(slot, None)
        self._waiting.pop(slot, None)

    def next(self, now: float) -> Slot | None:
        """Dequeue the newest connection, if another handshake may start."""
        if not self._waiting or len(self._started_at) >= HANDSHAKES_MAX:
            return None
        slot, _ = self._waiting.popitem()
        self._started_at[slot] = now
        return slot

    @property
    def overdue_at(self) -> float | None:
        """When the oldest handshake becomes overdue, or None if the queue is empty."""
        if not self._waiting:
            return None
        return next(iter(self._started_at.values())) + HANDSHAKE_GRACE_S

    def overdue(self, now: float) -> list[Slot]:
        """Return the handshakes to abort, at most one per queued connection."""
        late = [slot for slot, at in self._started_at.items() if at + HANDSHAKE_GRACE_S <= now]
        return late[: len(self._waiting)]
