"""Gives a call its own Flask application context, if the executor was entered in one.

`g` and Flask-SQLAlchemy's session belong to the application context, and a copy of the context
variables refers to the same one. Empty variables would separate them, but would hide `current_app`
and whatever the program has put in `g`. The new context's `g` therefore borrows those values.
"""

import contextvars
import functools
import logging
import sys
from typing import Any, Final

from shard_coordinator._support.frameworks.flask_sessions import (
    existing_session,
    forget_session_with,
    report_unsaved_changes,
    sessions_of,
)

_log: Final = logging.getLogger("client.callbacks")


def current_app() -> Any:
    """Return Flask's `current_app`, or None if there is no application context."""
    flask: Any = sys.modules.get("flask")
    has_app_context = getattr(flask, "has_app_context", None)
    return flask.current_app if has_app_context and has_app_context() else None


class OwnAppContext:
    """Enters a new context of the current application.

    This is no generator-based context manager, because the garbage collector would close an
    abandoned one in any thread, and so tear down the context of another tenant.
    """

    def __init__(self) -> None:
        outer = sys.modules["flask"].g
        values = dict(getattr(outer, "__dict__", {}))
        connections = {name: value for name, value in values.items() if _has_transactions(value)}
        self._borrowed: Final = {name: values[name] for name in values if name not in connections}
        self._outer_session: Final = existing_session(current_app())
        self._context: Final = current_app().app_context()
        self._fallbacks: Final = {
            name: value for name, value in connections.items() if not name.startswith("_")
        }
        if self._fallbacks:
            self._context.g = _with_fallbacks(type(self._context.g), self._fallbacks)
        vars(self._context.g).update(self._borrowed)
        forget_session_with(self._context)
        # Flask pops only in the `Context` that has pushed, and no thread can enter that of a task.
        self._variables: Final = contextvars.copy_context()
        self._variables.run(self._context.push)
        for variable, value in self._variables.items():
            variable.set(value)

    def close(self, error: BaseException | None = None) -> None:
        """Call the application's teardown functions in this thread, and log their errors."""
        self._fallbacks.clear()
        values = vars(self._context.g)
        for name, value in self._borrowed.items():
            if name in values and values[name] is value:
                del values[name]  # other calls still need it open
        inside = self._variables.copy()
        try:
            self._variables.run(self._context.pop, error)
        except Exception:  # noqa: BLE001 - the call's work is done, and must not be repeated
            _log.exception("callback_failed callback=teardown_appcontext")
            if sessions := sessions_of(self._context.app):  # Flask skips the other functions
                inside.run(sessions.remove)
        report_unsaved_changes(self._outer_session)


def _has_transactions(value: object) -> bool:
    return hasattr(type(value), "commit") and hasattr(type(value), "rollback")


def _with_fallbacks(base: Any, connections: dict[str, object]) -> object:
    """Return a `g` that lacks the connections, but has them for code that asks for `g.db` anyway.

    Flask's manual opens a connection after `"db" not in g` or `getattr(g, "_database", None)`, and
    both then open one for this call. A program without such code has no other connection to use.
    """

    def find(_self: object, name: str) -> object:
        if name not in connections:
            raise AttributeError(name)
        _warn_of_shared_connection(name)
        return connections[name]

    return type(base.__name__, (base,), {"__getattr__": find})()


@functools.cache
def _warn_of_shared_connection(name: str) -> None:
    remedy = f"all shards use this connection; open one for each call after `if {name!r} not in g:`"
    _log.warning("flask_connection_shared name=g.%s hint=%s", name, remedy)
