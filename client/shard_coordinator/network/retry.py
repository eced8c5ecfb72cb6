"""Backoff delays, the retry budget and the rate limit for long polls."""

import asyncio
import contextlib
import random
from typing import Final

# First backoff limit: a tenth of an election, so that a new leader is found quickly.
BASE_S: Final = 0.1
CAP_S: Final = 5.0  # longest backoff; more would delay noticing a cluster's recovery
# The budget keeps retries from multiplying the load in an outage. It allows a burst for a failover,
# one retry per five requests, and one every two seconds for infrequent callers.
BUDGET_BURST: Final = 10.0
BUDGET_PER_REQUEST: Final = 0.2
BUDGET_PER_S: Final = 0.5
DEFAULT_LEASE_S: Final = 10.0  # assumed until a node reports the namespace's lease


def full_jitter_s(
    failures: int, rng: random.Random, *, base_s: float = BASE_S, cap_s: float = CAP_S
) -> float:
    """Return a random delay between zero and the exponential backoff limit."""
    exponent = min(max(failures - 1, 0), 16)  # 2^16 exceeds every cap; avoids overflow
    return rng.uniform(0.0, min(cap_s, base_s * 2.0**exponent))


def spread_s(requested_s: float, rng: random.Random, *, cap_s: float = 60.0) -> float:
    """Return the delay that a node requested, capped at `cap_s`, plus up to 50% jitter."""
    bounded = min(max(requested_s, 0.0), cap_s)
    return bounded + rng.uniform(0.0, bounded / 2)


def poll_wait_s(longest_s: float, rng: random.Random) -> float:
    """Return a long-poll duration between 75% and 100% of `longest_s`.

    A change wakes all pollers at once. Without jitter they would stay synchronized.
    """
    return longest_s * rng.uniform(0.75, 1.0)


def poll_limits_s(lease_s: float, wait_max_s: float) -> tuple[float, float]:
    """Return a long poll's longest wait, and how much later its response may arrive.

    A frozen node keeps its connections open, so only a timeout reveals it. For leases of 3 s or
    more, the sum leaves time to ask another node before one lease has passed.
    """
    return min(max(lease_s / 2, 0.5), wait_max_s), min(max(lease_s / 5, 1.0), 2.0)


class RetryBudget:
    """A token bucket for retries, refilled by new requests and over time."""

    def __init__(
        self,
        *,
        burst: float = BUDGET_BURST,
        per_request: float = BUDGET_PER_REQUEST,
        per_s: float = BUDGET_PER_S,
    ) -> None:
        self._burst: Final = burst
        self._per_request: Final = per_request
        self._per_s: Final = per_s
        self._tokens = burst
        self._refilled_at: float | None = None

    def earn(self, now: float) -> None:
        """Credit the budget for a new request."""
        self._refill(now)
        self._tokens = min(self._burst, self._tokens + self._per_request)

    def spend(self, now: float) -> bool:
        """Take a token for a retry. Return False if none is available."""
        self._refill(now)
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True

    def _refill(self, now: float) -> None:
        if self._refilled_at is not None and now > self._refilled_at:
            self._tokens = min(self._burst, self._tokens + (now - self._refilled_at) * self._per_s)
        self._refilled_at = now


class PollLimiter:
    """A token bucket that limits the rate of long polls and allows short bursts."""

    def __init__(self, *, burst: float = 8.0, per_s: float = 50.0) -> None:
        # Delaying a poll loses nothing: the next response includes all changes.
        self._burst: Final = burst
        self._per_s: Final = per_s
        self._tokens = burst
        self._refilled_at: float | None = None

    def delay_s(self, now: float) -> float:
        """Take a token and return how long the next poll must wait."""
        if self._refilled_at is not None:
            self._tokens = min(
                self._burst, self._tokens + max(0.0, now - self._refilled_at) * self._per_s
            )
        self._refilled_at = now
        self._tokens -= 1.0
        return max(0.0, -self._tokens / self._per_s)

    async def wait(self, now: float, is_urgent: asyncio.Event) -> None:
        """Wait until the next poll may begin. Setting the event lets one poll skip the wait."""
        if delay_s := self.delay_s(now):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await is_urgent.wait()
                self._tokens += 1.0  # a debt would delay the polls after a burst
        is_urgent.clear()
