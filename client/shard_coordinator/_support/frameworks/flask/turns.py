"""Lends the `db.session` of a waiting caller to functions in several threads, one at a time.

A session is not thread-safe. A session for each function would lose the rows that a function leaves
for the caller to commit, and could wait for a lock that the caller's transaction holds. To run all
functions one after another would slow down those that never use the session.

So a function waits for its turn at its first use of the session, and keeps it until it returns.
SQLAlchemy has no event that precedes every use, and a loaded object reaches its session without
`db.session`. During the loan, the session therefore has a subclass that sees each attribute read.

But a function may keep its turn while it waits for a frozen owner, or for a lock of the program's
that the next function holds. So once the others have waited for a second beside an idle session,
the turns end, and only the session's single calls exclude each other. While the session has
unflushed changes, that must be one second in a row, because another's rollback would drop them.
"""

import contextlib
import contextvars
import functools
import inspect
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

from shard_coordinator._support.frameworks.flask.extensions import Sessions
from shard_coordinator._support.frameworks.protocol import Caller

_IDLE_MAX_S: Final = 1.0
_CHECK_S: Final = 0.05


class _Loan:
    """What the functions that borrow one session share."""

    def __init__(self, session: Any) -> None:
        self.session: Final = session
        self.turn_lock: Final = threading.Lock()
        self.use_count = 0
        self._call_lock: Final = threading.RLock()
        self._has_turns = True
        self._idle_s = self._checked_at = 0.0

    def call(self, method: Callable[..., Any], /, *args: object, **options: object) -> Any:
        with self._call_lock:
            return method(*args, **options)

    def wait_for_turn(self) -> bool:
        """Return whether `turn_lock` was acquired. If not, the turns have ended."""
        idle_in_a_row_s = 0.0
        while self._has_turns:
            use_count = self.use_count
            if self.turn_lock.acquire(timeout=_CHECK_S):
                return True
            if use_count != self.use_count or not self._call_lock.acquire(blocking=False):
                idle_in_a_row_s = 0.0
                continue
            try:
                contextvars.Context().run(self._count_idle_time, time.monotonic())  # without a turn
            finally:
                self._call_lock.release()
            idle_in_a_row_s += _CHECK_S
            if max(self._idle_s, idle_in_a_row_s) >= _IDLE_MAX_S:
                self._has_turns = False
        return False

    def _count_idle_time(self, now: float) -> None:
        """Count it once, however many functions wait."""
        session = self.session
        if not (session.new or session.deleted or session.identity_map.check_modified()):
            self._idle_s += min(_CHECK_S, now - self._checked_at)
        self._checked_at = now


class _Turn:
    """One function's claim to a session. Threads that the function starts share it."""

    def __init__(self, loan: _Loan) -> None:
        self.loan: Final = loan
        self._changing: Final = threading.Lock()
        self._is_taken = self._has_ended = False

    def take(self) -> None:
        if not self._is_taken:
            with self._changing:
                if not (self._is_taken or self._has_ended):
                    self._is_taken = self.loan.wait_for_turn()
        self.loan.use_count += 1

    def end(self) -> None:
        with self._changing:
            self._has_ended = True
            if self._is_taken:
                self.loan.turn_lock.release()


# The innermost first. A function can lend the session again, and its borrowers need both turns.
_turns: Final = contextvars.ContextVar[tuple[_Turn, ...]]("session_turns", default=())


class _TakesTurns:
    __slots__ = ()


def _read_in_turn(session: object, name: str) -> Any:
    turns = [turn for turn in _turns.get() if turn.loan.session is session]
    for turn in turns:
        turn.take()
    value = object.__getattribute__(session, name)
    if turns and inspect.ismethod(value) and not name.startswith("_"):
        for turn in reversed(turns):
            value = functools.partial(turn.loan.call, value)
    return value


@functools.cache
def _with_turns(base: type) -> type:
    return type(base.__name__, (base, _TakesTurns), {"__getattribute__": _read_in_turn})


@contextlib.contextmanager
def lend_session(sessions: Sessions, call_in_context: Caller) -> Iterator[Caller]:
    """Yield what calls a function with the current session, inside `call_in_context`."""
    session = sessions.current()
    loan = _Loan(session)
    own_class: Any = type(session)

    def call[T](function: Callable[[], T]) -> T:
        is_shared = sessions.existing() is session  # not if each thread has its own
        turn = _Turn(loan)

        def call_in_turn() -> T:
            is_attached = is_shared and sessions.existing() is not session
            if is_attached:
                sessions.attach(session)
            _turns.set((turn, *_turns.get()))
            try:
                return function()
            finally:
                turn.end()
                if is_attached and sessions.existing() is session:
                    sessions.detach()  # or the end of the call would close it

        return call_in_context(call_in_turn)

    if _TakesTurns in own_class.__mro__:
        yield call
        return
    session.__class__ = _with_turns(own_class)
    try:
        yield call
    finally:
        session.__class__ = own_class
