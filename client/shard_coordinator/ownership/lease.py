"""The executor's local view of its lease.

All times are arguments. Reads are thread-safe, because the deadlines are one immutable record that
is replaced atomically.
"""

import enum
import math
from dataclasses import dataclass, replace
from typing import Final

# Maximum rate difference between two machines' clocks. Quartz clocks are about 100 times better.
CLOCK_ERROR: Final = 0.01
# Shards begin stopping this fraction of the lease before it expires, so that typical callbacks
# finish in time. With a larger margin, an election (up to 1.5 s) would stop shards.
STOP_MARGIN_RATIO: Final = 0.1
STOP_MARGIN_MAX_S: Final = 1.0
# A renewal must be at least this late before the lease becomes SUSPENDED.
GRACE_MIN_S: Final = 0.25


class LeaseState(enum.Enum):
    """The state of an executor's lease, according to its own clock."""

    CONNECTED = "connected"  # renewals arrive on time
    SUSPENDED = "suspended"  # renewals are late: shards keep running, but none start
    LOST = "lost"  # expired or about to expire: all shards stop
    # Expired with no quorum reachable, under `on_lease_loss = "continue"`. Shards keep
    # running, possibly beside a second owner, but none start.
    CONTINUED = "continued"


@dataclass(frozen=True, slots=True)
class _Deadlines:
    """The times at which the lease is suspended, shards must stop and acting must end."""

    suspend_at: float = -math.inf
    stop_at: float = math.inf
    act_until: float = -math.inf
    is_continued: bool = False
    renew_at: float = math.inf


class Lease:
    """The lease of one incarnation. Before its first renewal it is SUSPENDED."""

    def __init__(self) -> None:
        self.ttl_s = 0.0  # of the last renewal
        self._deadlines = _Deadlines()

    def renew(self, sent_at: float, ttl_s: float, interval_s: float) -> None:
        """Extend the lease from the send time of an acknowledged heartbeat."""
        if self.is_closed:
            return  # a closed incarnation is never renewed
        self.ttl_s = ttl_s
        act_until = sent_at + ttl_s * (1.0 - CLOCK_ERROR)
        stop_at = act_until - min(STOP_MARGIN_MAX_S, ttl_s * STOP_MARGIN_RATIO)
        suspend_at = sent_at + interval_s + max(GRACE_MIN_S, interval_s / 2)
        self._deadlines = _Deadlines(
            min(suspend_at, stop_at), stop_at, act_until, renew_at=sent_at + interval_s
        )

    def go_on(self, now: float) -> None:
        """Allow acting past the expiry. Has no effect on an expired or closed lease."""
        if now < self._deadlines.act_until:
            self._deadlines = replace(self._deadlines, is_continued=True)

    def end(self) -> None:
        """Undo `go_on`, so that the granted expiry applies again."""
        self._deadlines = replace(self._deadlines, is_continued=False)

    def close(self, *, keeps_expiry: bool = False) -> None:
        """End the lease permanently. With `keeps_expiry`, stops may still use its remainder."""
        act_until = self.act_until if keeps_expiry else -math.inf
        self._deadlines = _Deadlines(-math.inf, -math.inf, act_until)

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return self._deadlines.stop_at == -math.inf

    @property
    def act_until(self) -> float:
        """The expiry time. Until then, the executor's shards cannot be granted to another."""
        return self._deadlines.act_until

    def state(self, now: float) -> LeaseState:
        """Return the state at `now`."""
        deadlines = self._deadlines
        if now >= deadlines.stop_at:
            return LeaseState.CONTINUED if deadlines.is_continued else LeaseState.LOST
        return LeaseState.SUSPENDED if now >= deadlines.suspend_at else LeaseState.CONNECTED

    def is_renewal_due(self, now: float) -> bool:
        """Whether a heartbeat should have been sent by `now`, and can still keep the shards."""
        return self._deadlines.renew_at <= now < self._deadlines.stop_at

    def may_act(self, now: float) -> bool:
        """Whether the executor may act on its shards at `now`."""
        deadlines = self._deadlines
        return now < deadlines.act_until or deadlines.is_continued

    def changes_at(self, now: float) -> float | None:
        """Return the time of the next state change without a renewal, if there is one."""
        later = [
            at
            for at in (self._deadlines.suspend_at, self._deadlines.stop_at)
            if now < at < math.inf
        ]
        return min(later, default=None)
