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
from datetime import timedelta
from decimal import Decimal
from typing import Final

from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator._support.signatures import signature_of
from shard_coordinator._support.user_code.callbacks import is_async
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.wire.protocol import HeartbeatAnswer

_log: Final = logging.getLogger("shard_coordinator.assignments")

SLEEP_MIN_S: Final = 1.0  # a shard that is needed sooner stays
_SLEEP_MAX_S: Final = 900_000_000.0  # nodes accept little more; the key is then asked again
_LOG_S: Final = 60.0


type WakeFunction = Callable[..., float | timedelta | None]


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


@dataclass(frozen=True, eq=False)  # the program's function need not be hashable
class WakeSource:
    """One reason for which a shard may have to run again."""

    in_s: Callable[[Shard], object]
    """Returns seconds, a timedelta or None."""
    reads_state: bool = False
    """Whether it is asked once more before the shard's state closes."""


class Wakes:
    """The sources of one executor."""

    def __init__(self, clock: Callable[[], float], response: Callable[[], HeartbeatAnswer]) -> None:
        self.sources: Final[list[WakeSource]] = []
        self.used_ms: Callable[[Shard], int] = lambda _shard: 0
        """Returns the shard's last use, if a job needs it after the wake."""
        self._clock: Final = clock
        self._response: Final = response
        self._error_log: Final = LogThrottle(_LOG_S)
        self._refusal_log: Final = LogThrottle(_LOG_S)
        self._distant_log: Final = LogThrottle(_LOG_S)

    @property
    def are_accepted(self) -> bool:
        """Whether the coordinator takes confirmations of ends, which carry the wakes."""
        return self._response().accepts_ends

    def may_end(self, shard: Shard) -> bool:
        """Whether an idle shard has no work soon, and can be woken for its later work."""
        if not self.sources:
            return True
        in_s = min(self.ask(shard, source) for source in self.sources)
        if in_s < SLEEP_MIN_S:
            return False
        if in_s == math.inf or (self.are_accepted and not self._response().wakes_are_full):
            return True
        if self._refusal_log.allows(self._clock()):
            why = "too many keys are asleep" if self.are_accepted else "a node is too old"
            hint = f"{why}, so the shard stays until its work is done"
            _log.warning("shard_cannot_sleep shard=%r hint=%s", shard.key, hint)
        return False

    def ask(self, shard: Shard, source: WakeSource) -> float:
        """Return the seconds until the shard is needed. They are 0 in any doubt, or infinite."""
        try:
            in_s = _seconds(source.in_s(shard))
        except WakeAnswer as answer:
            return _seconds(answer.in_s)
        except Exception, SystemExit, asyncio.CancelledError:  # noqa: BLE001 - user code
            if self._error_log.allows(self._clock()):
                _log.exception("wake_in_failed shard=%r hint=%s", shard.key, "the shard stays")
            return 0.0
        if in_s == _SLEEP_MAX_S and self._distant_log.allows(self._clock()):
            hint = "over 28 years; wake_in returns seconds from now or None, not a Unix time"
            _log.warning("wake_in_distant shard=%r hint=%s", shard.key, hint)
        return in_s


def _seconds(value: object) -> float:
    if isinstance(value, timedelta):
        value = value.total_seconds()
    elif isinstance(value, Decimal):
        value = float(value)
    if value is None or value == math.inf:
        return math.inf
    if isinstance(value, bool) or not isinstance(value, int | float) or math.isnan(value):
        raise TypeError(f"wake_in must return seconds from now, a timedelta or None, got {value!r}")
    return min(max(0.0, value), _SLEEP_MAX_S)
