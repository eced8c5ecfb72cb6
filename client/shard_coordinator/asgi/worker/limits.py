"""How long a worker's running work may delay a move or an exit."""

import math
from dataclasses import dataclass
from typing import Final, Self

from shard_coordinator.executor.deadlines import EXIT_SHARE, MESSAGE_S, NEVER
from shard_coordinator.executor.executor import LEAVE_TIMEOUT_S

FINISH_TIMEOUT_S: Final = 300.0
_GET_S: Final = MESSAGE_S  # how long a GET may take if it delays a save at exit
_GET_GRACE_S: Final = 3.0  # how much longer an older one may take
# For a socket's queued messages, if an exit cannot deliver them all. A generator saves only
# afterwards, and a kill after 10 s would lose more than the rest of them.
_BACKLOGS_S: Final = 5.0
_FOREVER_S: Final = 365 * 86_400.0  # replaces infinity, which JSON lacks


@dataclass(frozen=True, slots=True)
class TimeLimits:
    """The limits in seconds, with the defaults applied."""

    finish_s: float  # for the work on a shard that must move
    leave_s: float  # for the work and the stops of all shards at exit
    sessions_s: float  # for the requests of `Sticky` sessions at exit
    presumes_long_polls: bool = False  # see `endless_if_begun_by`
    backlogs_s: float = math.inf  # see `_BACKLOGS_S`
    # For the polls that an exit forwards, and for the requests of an unhealthy worker.
    exit_work_s: float = LEAVE_TIMEOUT_S * EXIT_SHARE

    @classmethod
    def of(
        cls,
        finish_s: float | None,
        leave_s: float | None,
        *,
        has_state: bool,
        saves_at_stop: bool = False,
        declares_polls: bool = False,
    ) -> Self:
        """Apply the defaults. Only saving `state` is a reason to end work early at exit."""
        presumes_long_polls = saves_at_stop and not declares_polls and finish_s is None
        finish_s = FINISH_TIMEOUT_S if finish_s is None else min(finish_s, _FOREVER_S)
        if not finish_s >= 0:
            raise ValueError(f"finish_timeout_s must be 0 or more seconds, got {finish_s!r}")
        if leave_s is not None:
            work_s = leave_s * EXIT_SHARE
            return cls(finish_s, leave_s, min(finish_s, work_s), exit_work_s=work_s)
        work_s = 0.0 if has_state else finish_s
        leave_s = max(LEAVE_TIMEOUT_S, work_s / EXIT_SHARE)
        backlogs_s = _BACKLOGS_S if saves_at_stop else math.inf
        return cls(finish_s, leave_s, finish_s, presumes_long_polls, backlogs_s)

    def abandon_polls_at(self, exit_began_at: float) -> float:
        """Return when an exit stops waiting for owners to end the long polls that it forwards."""
        return exit_began_at + self.exit_work_s

    def save_at(self, exit_began_at: float) -> float:
        """Return when an exit stops waiting for all GETs and messages that may never end."""
        return exit_began_at + _GET_S if self.presumes_long_polls else NEVER

    def endless_if_begun_by(self, exit_began_at: float, now: float) -> float:
        """Return the time by which a GET must have begun for an exit to take it for a long poll.

        Docker and other process managers kill a process 10 s after SIGTERM, and a generator saves
        only after its requests have ended.
        """
        if not self.presumes_long_polls or now < exit_began_at + _GET_GRACE_S:
            return -math.inf
        if now >= self.save_at(exit_began_at):
            return math.inf
        return now - _GET_S
