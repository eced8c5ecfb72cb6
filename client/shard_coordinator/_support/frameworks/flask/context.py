"""Gives a call its own Flask application context, if the executor was entered in one.

`g` and Flask-SQLAlchemy's session belong to the application context, and a copy of the context
variables refers to the same one. Empty variables would separate them, but would hide `current_app`
and whatever the program has put in `g`. The new context's `g` therefore borrows those values.

It does not borrow a connection, or a dict of sessions such as that of Flask-SQLAlchemy-Lite,
because one tenant's commit would save the unfinished work of another.

Async jobs get a session each only if the pool has more connections than `max_concurrent_jobs`, and
not with Flask-SQLAlchemy 2. Otherwise they may share the executor's session.
"""

import contextvars
import functools
import logging
import sys
from typing import Any, Final

from shard_coordinator._support.frameworks.flask.extensions import (
    LiteSessions,
    has_transactions,
    holds_only_sessions,
    sessions_of,
)
from shard_coordinator._support.frameworks.flask.sessions import (
    can_have_sessions_on_loop,
    explain_session_timeout,
    report_shared_session,
    report_unsaved_changes,
)

_log: Final = logging.getLogger("shard_coordinator.callbacks")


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

    def __init__(self, *, shared: object = None, borrows: bool = True) -> None:
        """`shared` is a dict of sessions in `g` that is borrowed nevertheless."""
        values = dict(getattr(sys.modules["flask"].g, "__dict__", {})) if borrows else {}
        withheld = {
            name: value
            for name, value in values.items()
            if has_transactions(value) or (holds_only_sessions(value) and value is not shared)
        }
        self._borrowed: Final = {name: values[name] for name in values if name not in withheld}
        self._sessions: Final = sessions_of(current_app())
        self._outer_session: Final = (
            self._sessions.existing() if self._sessions and shared is None and borrows else None
        )
        self._context: Final = current_app().app_context()
        self._fallbacks: Final = {
            name: value
            for name, value in withheld.items()
            if not (has_transactions(value) and name.startswith("_"))
        }
        if self._fallbacks:
            self._context.g = _with_fallbacks(type(self._context.g), self._fallbacks)
        vars(self._context.g).update(self._borrowed)
        if self._sessions is not None:
            self._sessions.forget_with(self._context)
        # Flask pops only in the `Context` that has pushed, and no thread can enter that of a task.
        self._variables: Final = contextvars.copy_context()
        self._variables.run(self._context.push)
        for variable, value in self._variables.items():
            variable.set(value)

    def explain(self, error: BaseException) -> None:
        """Add the remedy to an error that another shard's session may have caused."""
        explain_session_timeout(current_app(), error)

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
            if self._sessions is not None:  # Flask skips the other functions
                inside.run(self._sessions.close)
        report_unsaved_changes(self._outer_session)


def context_for_async_run(run_count: int) -> OwnAppContext | None:
    """Enter a context for one of so many concurrent coroutines, unless they must share one."""
    if (app := current_app()) is None:
        return None
    sessions = sessions_of(app)
    if sessions is None or can_have_sessions_on_loop(sessions, run_count):
        return OwnAppContext()
    if not isinstance(sessions, LiteSessions):
        report_shared_session(app)
        return None
    # Each run still needs its own `db.async_session`, which does not block the loop.
    if shared := sessions.container():
        report_shared_session(app)
    return OwnAppContext(shared=shared or None)


def _with_fallbacks(base: Any, withheld: dict[str, object]) -> object:
    """Return a `g` that lacks these values, but has them for code that asks for `g.db` anyway.

    Flask's manual opens a connection after `"db" not in g` or `getattr(g, "_database", None)`, and
    both then open one for this call. A program without such code has no other connection to use.

    A dict may be the program's own, with a session for each tenant. So every read finds it, without
    a warning, and only `not in g` and `g.setdefault` lead to a new one.
    """

    def find(_self: object, name: str) -> object:
        if name not in withheld:
            raise AttributeError(name)
        if has_transactions(withheld[name]):
            _warn_of_shared_connection(name)
        return withheld[name]

    def get(self: object, name: str, default: object = None) -> object:
        is_container = name in withheld and not has_transactions(withheld[name])
        return base.get(self, name, withheld[name] if is_container else default)

    return type(base.__name__, (base,), {"__getattr__": find, "get": get})()


@functools.cache
def _warn_of_shared_connection(name: str) -> None:
    remedy = f"all shards use this connection; open one for each call after `if {name!r} not in g:`"
    _log.warning("flask_connection_shared name=g.%s hint=%s", name, remedy)
