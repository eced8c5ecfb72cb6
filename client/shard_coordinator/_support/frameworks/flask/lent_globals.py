"""The `g` of a function whose caller waits for it, as in a blocking batch.

Programs use `g` in two ways. Some keep a result, a counter or a connection there, which the caller
reads or commits afterwards, so a `g` of its own would lose those. Others assign `g.tenant` and read
it further down, so in a shared `g` they would get the tenant of another thread.

This `g` therefore passes reads and writes on to the caller's. But a function that assigns a name
without having looked at it reads back its own value, because it has not built on the shared one.

A function also keeps a connection that it has opened, so that its commit reaches that connection.
The caller gets it too, unless the caller has another, or only this thread can use it. Those that
the caller does not get are torn down when the function returns.
"""

import contextlib
import sys
import threading
from collections.abc import Iterator
from typing import Any, Final

from shard_coordinator._support.frameworks.flask.extensions import (
    has_transactions,
    holds_only_sessions,
)

_MISSING: Final = object()


class LentGlobals:
    """The methods are those of Flask's `g`. The instance's dict has the function's own values."""

    __slots__ = ("__dict__", "__weakref__", "_lender", "_seen")
    _lender: Any
    _seen: set[str]

    def __init__(self, lender: Any) -> None:
        object.__setattr__(self, "_lender", lender)
        object.__setattr__(self, "_seen", set())
        values = tuple(vars(lender).items())  # `LiteSessions` looks for its dict with `vars`
        vars(self).update({name: value for name, value in values if holds_only_sessions(value)})

    def __getattr__(self, name: str) -> Any:
        self._seen.add(name)
        return getattr(self._lender, name)

    def __contains__(self, name: str) -> bool:
        self._seen.add(name)
        return name in vars(self) or name in self._lender

    def __iter__(self) -> Iterator[str]:
        return iter(dict.fromkeys([*self._lender, *vars(self)]))

    def __setattr__(self, name: str, value: object) -> None:
        is_connection = has_transactions(value)
        if is_connection or name in vars(self) or name not in self._seen:
            vars(self)[name] = value
        if not is_connection or (self._lender.get(name) is None and _is_for_any_thread(value)):
            setattr(self._lender, name, value)

    def __delattr__(self, name: str) -> None:
        if name not in self:
            raise AttributeError(name)
        self.pop(name, None)

    def get(self, name: str, default: object = None) -> Any:
        """Return the value, or the default."""
        return getattr(self, name, default) if name in self else default

    def setdefault(self, name: str, default: object = None) -> Any:
        """Return the value, which becomes the default if there is none."""
        if name not in self and has_transactions(default):
            setattr(self, name, default)
        return vars(self)[name] if name in vars(self) else self._lender.setdefault(name, default)

    def pop(self, name: str, default: object = _MISSING) -> Any:
        """Remove the value, and return it."""
        if (value := vars(self).pop(name, _MISSING)) is _MISSING:
            return self._lender.pop(name, *(() if default is _MISSING else (default,)))
        if self._lender.get(name) is value:
            self._lender.pop(name, None)
        return value


def own_connections(lent: LentGlobals, lender: Any) -> dict[str, object]:
    """Return the connections that the caller's teardown will not close."""
    return {
        name: value
        for name, value in vars(lent).items()
        if has_transactions(value) and lender.get(name) is not value
    }


def _is_for_any_thread(connection: Any) -> bool:
    """Only an attempt shows whether SQLite's `check_same_thread` is set."""
    is_sqlite = isinstance(connection, getattr(sys.modules.get("sqlite3"), "Connection", ()))
    if not is_sqlite:
        return True
    has_worked = threading.Event()

    def attempt() -> None:
        with contextlib.suppress(connection.ProgrammingError):
            connection.cursor().close()
            has_worked.set()

    thread = threading.Thread(target=attempt)  # a pool refuses work after the main thread's end
    thread.start()
    thread.join()
    return has_worked.is_set()
