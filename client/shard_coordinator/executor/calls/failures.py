"""Answers a call that has ended without a response or a declared error.

Once a handler has begun, its call is never rejected, whatever it raises, because the router would
repeat it. For the same reason no error of the kit crosses as it is, except `OutcomeUnknown`. The
`TimedOut` of a handler's own call would tell the outer caller that nothing has run.
"""

import asyncio
import logging
import traceback
from typing import Final

from shard_coordinator import errors
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator._support.user_code.error_text import error_text
from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator.executor.calls.incoming import NOT_HERE, Incoming, Phase
from shard_coordinator.executor.calls.methods import Served
from shard_coordinator.link.call_frames import Outcome
from shard_coordinator.routing.receipts import LOG_INTERVAL_S

_log: Final = logging.getLogger("shard_coordinator.executor")

_OF_A_STOP: Final = errors.Misdirected, errors.FencedOut, errors.LeaseLost
_OF_A_STOP_OR_SAVE: Final = (*_OF_A_STOP, errors.OutcomeUnknown)


class Failures:
    """Answers and logs the failed calls of one executor."""

    def __init__(self) -> None:
        self._log_throttle: Final = LogThrottle(LOG_INTERVAL_S)

    def answer(self, call: Incoming, served: Served, error: Exception) -> None:
        """Answer a call for which a handler or a store has raised the error."""
        if call.phase is Phase.BEGUN and served.is_stream and is_of_a_stop(error):
            call.fail(Outcome.INTERRUPTED, text_of(error))
            return
        is_crash = False
        if call.phase is Phase.BEGUN:
            outcome = Outcome.UNKNOWN if is_undecided(error) else Outcome.FAILED
            # Stores and stops report their own failures.
            is_crash = not (call.has_failed_save or _has_only(error, _OF_A_STOP_OR_SAVE))
            call.fail(outcome, text_of(error))
        elif isinstance(error, _OF_A_STOP):
            call.fail(Outcome.REJECTED, str(error))
            return
        else:
            call.fail(Outcome.NO_STATE, text_of(error))
        if is_crash and call.trace is not None:
            call.trace.note_crash(error)
        name, level = served.method.name, logging.ERROR if is_crash else logging.WARNING
        if self._log_throttle.allows(lease_now_s(), (name, _origin(error) if is_crash else None)):
            _log.log(level, "call_failed method=%s shard=%r", name, call.frame.key, exc_info=error)


def _origin(error: Exception) -> tuple[str, str, int]:
    """Return the error's kind and the line that has raised it, so that one bug hides no other."""
    *_, (frame, line) = traceback.walk_tb(error.__traceback__)
    return type(error).__name__, frame.f_code.co_filename, line


def answer_without_result(call: Incoming) -> None:
    """Answer a call that was cancelled, or has found no shard."""
    if call.phase is Phase.BEGUN:
        call.fail(Outcome.UNKNOWN, "the handler was cancelled")
    else:
        call.fail(Outcome.REJECTED, NOT_HERE)


def is_of_a_stop(error: BaseException | None) -> bool:
    """Whether the error says that the shard, or one of its values, is no longer served here."""
    return _has_only(error, _OF_A_STOP)


def _has_only(error: BaseException | None, kinds: tuple[type[Exception], ...]) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(_has_only(one, kinds) for one in error.exceptions)
    return isinstance(error, kinds)


def is_undecided(error: BaseException) -> bool:
    """Whether the error, or one that led to it, leaves a save or a call that may still take effect.

    That is also so if a stop has cancelled the handler, because the stop then saves its changes.
    """
    unread, seen = [error], set[int]()
    while unread:
        one = unread.pop()
        if id(one) in seen:
            continue
        seen.add(id(one))
        cause = one.__cause__ if one.__suppress_context__ else one.__context__
        if isinstance(one, errors.OutcomeUnknown):
            return True
        if isinstance(one, errors.LeaseLost) and isinstance(cause, asyncio.CancelledError):
            return True
        if isinstance(one, BaseExceptionGroup):
            unread += one.exceptions
        if cause is not None:
            unread.append(cause)
    return False


def text_of(error: Exception) -> str:
    """Describe an error of user code for its caller."""
    return redacted(error_text(error))
