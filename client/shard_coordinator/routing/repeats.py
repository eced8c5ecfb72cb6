"""Decides when a router repeats a call of a method with `once=True`.

Such a call has an ID. An owner that cannot keep its receipt refuses it, because that owner would
run the handler for each repeat. While a deploy adds `once` to a method, the router then sends a
call without the program's own `id` as a plain one, which runs at most once, as it did before.
"""

import contextvars
import os
from collections.abc import Callable
from typing import Any, Final

from shard_coordinator import errors
from shard_coordinator._support.parsing.keys import Key, key_text
from shard_coordinator.link.call_frames import OWN_ID, Answer, Ask, Outcome
from shard_coordinator.routing.methods import Method

_PAUSE_MIN_S: Final = 0.02
_PAUSE_MAX_S: Final = 1.0
_ID_BYTES_MAX: Final = 1024
_OWN_ID_BYTES: Final = 16
# Only these show what an earlier attempt has done, because their owner has looked for its receipt.
_SETTLING: Final = frozenset(
    {Outcome.RETURNED, Outcome.RAISED, Outcome.FAILED, Outcome.ERASED, Outcome.OTHER_REQUEST}
)
_PASSING: Final = frozenset({Outcome.OVERLOADED, Outcome.UNKNOWN_METHOD, Outcome.NOT_ONCE})

OLD_OWNER: Final = Answer(0, Outcome.NOT_ONCE, b"its owner has 0.21.0; deploy owners first")

may_run_again: Final = contextvars.ContextVar[Callable[[], bool]]("may_run_again", default=bool)
"""Tells whether the running code is inside the handler of a method with `once=True`."""


def id_for(method: Method[Any, Any], call_id: Key | None) -> bytes:
    """Return the program's ID, or else a new one, as a frame has it."""
    if not method.once:
        raise TypeError(f"an `id` needs a method with `once=True`, which {method.name!r} lacks")
    if call_id is None:
        if may_run_again.get()():
            raise RuntimeError(
                f"this handler can run again after a crash, and would then call {method.name!r}"
                " under a new ID; pass an `id`, or use `stored.send`"
            )
        return OWN_ID + os.urandom(_OWN_ID_BYTES)
    if not 0 < len(data := key_text(call_id).encode()) <= _ID_BYTES_MAX:
        raise ValueError(f"an `id` must have 1 to {_ID_BYTES_MAX} bytes, got {len(data)}")
    return data


class Repeats:
    """The attempts of one call that have ended without its answer."""

    __slots__ = ("_doubt", "_pause_s")

    def __init__(self) -> None:
        self._doubt = ""  # why an attempt may have taken effect
        self._pause_s = _PAUSE_MIN_S / 2

    def pause_after(self, answer: Answer | Exception, frame: Ask) -> float | None:
        """Return when to send the frame again, or None if the call should end."""
        is_own = frame.id is not None and frame.id.startswith(OWN_ID)
        if isinstance(answer, Exception):
            if isinstance(answer, errors.OutcomeUnknown):
                self._doubt = str(answer)
            may_pass = isinstance(answer, errors.Unavailable | errors.ShardParked)
            is_repeated = bool(self._doubt) and may_pass
        elif answer.outcome == Outcome.NOT_ONCE and is_own and not self._doubt:
            frame.id = None
            return 0.0
        elif answer.outcome in (Outcome.UNKNOWN, Outcome.NOT_SAVED):
            self._doubt, is_repeated = _text_of(answer), True
        else:
            is_passing = bool(self._doubt) and answer.outcome in _PASSING
            is_repeated = is_passing or answer.outcome == Outcome.NO_STATE
        self._pause_s = min(2 * self._pause_s, _PAUSE_MAX_S)
        return self._pause_s if is_repeated else None

    def outcome(self, last: Answer | Exception) -> Answer | Exception:
        """Return what the caller gets. A repeat that has not begun says nothing of the first."""
        if not self._doubt or (isinstance(last, Answer) and last.outcome in _SETTLING):
            return last
        if (cause := _text_of(last)) != self._doubt:
            cause = f"{self._doubt}; its repeat has failed: {cause}"
        return Answer(0, Outcome.UNKNOWN, cause.encode(errors="replace"))


def _text_of(answer: Answer | Exception) -> str:
    text = str(answer) if isinstance(answer, Exception) else answer.value.decode(errors="replace")
    return text or "no answer"
