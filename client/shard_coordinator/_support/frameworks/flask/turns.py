"""Lends the `db.session` of a waiting caller to functions in several threads, one at a time.

A session is not thread-safe. A session for each function would lose the rows that a function leaves
for the caller to commit, and could wait for a lock that the caller's transaction holds. To run all
functions one after another would slow down those that never use the session.

So a function waits for its turn at its first use of the session, and keeps it until it returns.
SQLAlchemy has no event that precedes every use, and a loaded object reaches its session without
`db.session`. During the loan, the session therefore has a subclass that sees each attribute read.
"""

import contextlib
import contextvars
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final

from shard_coordinator._support.frameworks.flask.extensions import Sessions
from shard_coordinator._support.frameworks.protocol import Caller


class _Turn:
    """One function's claim to a session. Threads that the function starts share it."""

    def __init__(self, session: object, lock: threading.Lock) -> None:
        self.session: Final = session
        self._lock: Final = lock
        self._changing: Final = threading.Lock()
        self._is_taken = self._has_ended = False

    def take(self) -> None:
        if not self._is_taken:
            with self._changing:
                if not (self._is_taken or self._has_ended):
                    self._is_taken = self._lock.acquire()

    def end(self) -> None:
        with self._changing:
            self._has_ended = True
            if self._is_taken:
                self._lock.release()


# The innermost first. A function can lend the session again, and its borrowers need both turns.
_turns: Final = contextvars.ContextVar[tuple[_Turn, ...]]("session_turns", default=())


class _TakesTurns:
    __slots__ = ()


def _read_in_turn(session: object, name: str) -> Any:
    for turn in _turns.get():
        if turn.session is session:
            turn.take()
    return object.__getattribute__(session, name)


@functools.cache
def _with_turns(base: type) -> type:
    return type(base.__name__, (base, _TakesTurns), {"__getattribute__": _read_in_turn})


@contextlib.contextmanager
def lend_session(sessions: Sessions, call_in_context: Caller) -> Iterator[Caller]:
    """Yield what calls a function with the current session, inside `call_in_context`."""
    session, lock = sessions.current(), threading.Lock()
    own_class: type = type(session)

    def call[T](function: Callable[[], T]) -> T:
        is_shared = sessions.existing() is session  # not if each thread has its own
        turn = _Turn(session, lock)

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
                    sessions.detach()  # or the context's teardown would close it

        return call_in_context(call_in_turn)

    if issubclass(own_class, _TakesTurns):
        yield call
        return
    session.__class__ = _with_turns(own_class)
    try:
        yield call
    finally:
        session.__class__ = own_class
