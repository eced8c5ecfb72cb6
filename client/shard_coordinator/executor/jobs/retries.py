"""Counts a job's failures, and decides how long a retry waits. Times are milliseconds."""

from dataclasses import dataclass
from typing import Final, NamedTuple

_FIRST_WAIT_MS: Final = 1_000
_WAIT_MAX_MS: Final = 300_000
_JITTER_RATIO: Final = 0.25  # the most by which a wait is shortened, to spread an outage's retries


class Failure(NamedTuple):
    """What is known of one failed call."""

    error: str
    at_ms: int
    duration_ms: int = 0
    fence_epoch: int = 0


@dataclass(slots=True)
class FailedRuns:
    """The failures of a job since it last succeeded. Those on earlier owners count as one."""

    first_ms: int
    count: int = 0
    wait_ms: int = 0  # before the latest retry
    error: str = ""  # of the last on this executor, like the next two fields
    duration_ms: int = 0
    fence_epoch: int = 0

    @property
    def is_here(self) -> bool:
        """Whether any of them happened on this executor."""
        return bool(self.error)

    def add(self, failure: Failure) -> None:
        """Count a failure, and double the wait."""
        self.count += 1
        self.error, _, self.duration_ms, self.fence_epoch = failure
        self.wait_ms = min(max(2 * self.wait_ms, _FIRST_WAIT_MS), _WAIT_MAX_MS)


def limited_wait_ms(retry: int, retries: int, period_ms: int) -> int:
    """Return the wait before one of a limited number of retries, which count from 1.

    Three waits that double would be over in 7 s, sooner than a database restarts. They therefore
    grow by the factor that makes the last one as long as a wait may be, and at least double.
    """
    last_ms = min(_WAIT_MAX_MS, period_ms // 2)
    if retry == retries:
        return last_ms
    factor: float = max(2.0, (last_ms / _FIRST_WAIT_MS) ** (1 / (retries - 1)))
    steps = min(retry - 1, last_ms.bit_length())  # more would change nothing, and could overflow
    return min(last_ms, round(_FIRST_WAIT_MS * factor**steps))


def with_jitter(wait_ms: int, jitter: float) -> int:
    """Shorten a wait. `jitter` is random, from 0 to 1."""
    return round(wait_ms * (1 - _JITTER_RATIO * jitter))
