"""Asks when an idle shard must run again.

The answer is computed when the shard is about to end, by whichever executor owns it then. So a move
or a crash cannot lose it, and a running shard writes nothing.
"""

import asyncio
import inspect
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, Literal

from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator._support.signatures import signature_of
from shard_coordinator._support.user_code.callbacks import is_async
from shard_coordinator._support.user_code.exits import pass_exit_on
from shard_coordinator.executor.shards.wake_times import SLEEP_MAX_S, seconds_until
from shard_coordinator.ownership.finishes import Finish
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.wire.protocol import HeartbeatAnswer

_log: Final = logging.getLogger("shard_coordinator.assignments")

SLEEP_MIN_S: Final = 1.0  # a shard that is needed sooner stays
_CLOCK_ERROR_S: Final = 60.0  # no delay of a response explains it
_LOG_S: Final = 60.0
_OPEN_S: Final = 2.0  # for a task that has started to open its store
_FIXED_HINT: Final = "the namespace is fixed, so no shard ends and none sleeps; use an open one"
_NO_TIMEOUT_HINT: Final = "only a shard that ends as idle sleeps; set `idle_timeout_s`"

type WakeFunction = Callable[..., float | timedelta | datetime | None]
type FinishWake = Literal["cancel", "keep", "confirm"]


def define_wake(function: WakeFunction, *, has_state: bool) -> tuple[WakeFunction, bool]:
    """Check a function for `wake_in`. Return it, and whether it takes `state`."""
    is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    if not callable(function) or is_async(function) or is_generator:
        raise TypeError(f"wake_in needs a plain function, which must not wait; got {function!r}")
    signature = signature_of(function)
    takes_state = has_state and "state" in list(signature.parameters)[1:]
    try:
        signature.bind(None, **({"state": None} if takes_state else {}))
    except TypeError:
        offered = "the shard, and may take `state`" if has_state else "only the shard"
        raise TypeError(f"{function!r} for wake_in must take {offered}") from None
    return function, takes_state


class WakeAnswer(Exception):  # noqa: N818 - it is no error
    """Answers in place of the program's function, whose inputs are not available."""

    def __init__(self, in_s: float | None) -> None:
        super().__init__(in_s)
        self.in_s: Final = in_s


class StateMissing(Exception):  # noqa: N818 - as above
    """The key's state was not found. That may pass, so it is no answer."""


@dataclass(frozen=True, eq=False)  # the program's function need not be hashable
class WakeSource:
    """One reason for which a shard may have to run again."""

    in_s: Callable[[Shard], object]
    """Returns what `wake_in` may return."""
    reads_state: bool = False
    """Whether it is asked once more before the shard's state closes."""


class Wakes:
    """The sources of one executor."""

    def __init__(
        self,
        clock: Callable[[], float],
        response: Callable[[], HeartbeatAnswer],
        wall_clock: Callable[[], float],
    ) -> None:
        self.sources: Final[list[WakeSource]] = []
        self.used_ms: Callable[[Shard], int] = lambda _shard: 0
        """Returns the shard's last use, if a job needs it after the wake."""
        self.shards_can_end: Callable[[], bool] = lambda: True
        self.awaits_code: Callable[[], bool] = lambda: False
        """Whether shards have code, which may open a store that ends them, and none has started."""
        self.wall_clock = wall_clock
        self._clock: Final = clock
        self._response: Final = response
        self._lead_s = 0.0  # of the leader's clock
        self._has_checked_effect = False
        self._check_effect_at = math.inf
        self._error_log: Final = LogThrottle(_LOG_S)
        self._refusal_log: Final = LogThrottle(_LOG_S)
        self._distant_log: Final = LogThrottle(_LOG_S)
        self._clock_log: Final = LogThrottle(_LOG_S)

    @property
    def are_accepted(self) -> bool:
        """Whether the coordinator takes confirmations of ends, which carry the wakes."""
        return self._response().accepts_ends

    @property
    def are_kept(self) -> bool:
        """Whether the coordinator keeps a wake until an owner has answered it."""
        return self._response().keeps_wakes

    def follow_leader(self, response: HeartbeatAnswer) -> None:
        """Compare the clocks, and say once if no key can ever sleep."""
        if not self.sources:
            return
        lead_s = response.now_ms / 1000 - self.wall_clock() if response.keeps_wakes else 0.0
        self._lead_s = lead_s if lead_s >= SLEEP_MIN_S else 0.0
        if abs(lead_s) >= _CLOCK_ERROR_S and self._clock_log.allows(self._clock()):
            hint = "keys wake early" if lead_s > 0 else "keys may wake late"
            _log.warning("leader_clock_differs ahead_s=%.0f hint=%s", lead_s, hint)
        if not self._has_checked_effect:
            self._check_effect(is_fixed=response.is_fixed)

    def _check_effect(self, *, is_fixed: bool) -> None:
        if is_fixed:
            _log.warning("wakes_have_no_effect hint=%s", _FIXED_HINT)
        elif not self.shards_can_end():
            if not self.awaits_code():
                self._check_effect_at = min(self._check_effect_at, self._clock() + _OPEN_S)
            if self._clock() < self._check_effect_at:
                return
            _log.warning("wakes_have_no_effect hint=%s", _NO_TIMEOUT_HINT)
        self._has_checked_effect = True

    def clock_for_leader_ms(self) -> int:
        """Return the time from which the leader counts wakes, if its own clock is ahead, or 0.

        Those wakes would otherwise be late once its clock is corrected, or another node leads.
        """
        return max(0, int(1000 * self.wall_clock())) if self.are_kept else 0

    def at_finish(self, shard: Shard) -> FinishWake:
        """Return what the end of a finished shard does with its wake; see `finishes.py`."""
        activity = shard.activity
        if activity.finish.was_unlisted or not self.are_kept:
            return "cancel"
        match activity.finish.reason:
            case Finish.UNUSED | Finish.MISSING:
                return "confirm" if self.sources else "keep"
            case Finish.BESIDE_REQUEST if self.sources:
                return "confirm"
            case Finish.DURING_START if self.sources and activity.was_requested:
                return "confirm"
        return "cancel"

    def may_end(self, shard: Shard) -> bool:
        """Whether an idle shard has no work soon, and can be woken for its later work."""
        if not self.sources:
            return True
        answers = (self.ask(shard, source) for source in self.sources)
        in_s = min((one for one in answers if one is not None), default=math.inf)
        if in_s - self._lead_s < SLEEP_MIN_S:
            return False
        if in_s == math.inf or (self.are_accepted and not self._response().wakes_are_full):
            return True
        if self._refusal_log.allows(self._clock()):
            why = "too many keys are asleep" if self.are_accepted else "a node is too old"
            hint = f"{why}, so the shard stays until its work is done"
            _log.warning("shard_cannot_sleep shard=%r hint=%s", shard.key, hint)
        return False

    def ask(self, shard: Shard, source: WakeSource) -> float | None:
        """Return the seconds until the shard is needed. They are 0 in any doubt, or infinite.

        Returns None if the key's state was not found.
        """
        try:
            answer = source.in_s(shard)
            in_s = seconds_until(answer, self.wall_clock())
        except WakeAnswer as given:
            return math.inf if given.in_s is None else given.in_s
        except StateMissing:
            return None
        except (Exception, SystemExit, asyncio.CancelledError) as error:  # noqa: BLE001 - user code
            pass_exit_on(error)
            if self._error_log.allows(self._clock()):
                _log.exception("wake_in_failed shard=%r hint=%s", shard.key, "the shard stays")
            return 0.0
        if in_s == SLEEP_MAX_S and self._distant_log.allows(self._clock()):
            hint = "the key sleeps for 28 years; return None for never"
            _log.warning("wake_in_distant shard=%r hint=%s", shard.key, hint)
        return in_s
