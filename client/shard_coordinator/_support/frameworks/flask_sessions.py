"""Flask-SQLAlchemy's sessions: one per application context, or before version 3, per thread."""

import functools
import logging
import sys
import weakref
from typing import Any, Final

from shard_coordinator._support.hints import log_hint

_log: Final = logging.getLogger("client.callbacks")

_DEFAULT_MAX_OVERFLOW: Final = 10  # SQLAlchemy's


def _extension(app: Any) -> Any:
    extension = None if app is None else app.extensions.get("sqlalchemy")
    is_known = "flask_sqlalchemy" in sys.modules  # other extensions use the same key
    return getattr(extension, "db", extension) if is_known else None  # version 2 wraps it


def sessions_of(app: Any) -> Any:
    """Return the application's `db.session`, or None."""
    sessions = getattr(_extension(app), "session", None)
    return sessions if hasattr(sessions, "registry") else None


def forget_session_with(context: Any) -> None:
    """Drop a session that a background task opens after the teardown, when the context is freed.

    Its key is the context's `id`, which a later context could get.
    """
    if (sessions := sessions_of(context.app)) and isinstance(sessions.registry.registry, dict):
        weakref.finalize(context, sessions.registry.registry.pop, id(context), None)


def can_have_sessions_on_loop(app: Any, count: int) -> bool:
    """Whether so many coroutines can each have a session.

    With too few connections, one would block the event loop while it waits for the pool, and the
    others could never return theirs.
    """
    if sessions_of(app) is None:
        return True
    if (engines := getattr(_extension(app), "engines", None)) is None:  # version 2
        return False
    for bind, engine in engines.items():
        if isinstance(engine.pool, sys.modules["sqlalchemy.pool"].QueuePool):
            size, overflow = engine.pool.size(), _max_overflow(app, bind)
            is_limited = size > 0 and overflow >= 0
            if is_limited and size + overflow <= count:  # the outer context may hold one
                return False
    return True


def _max_overflow(app: Any, bind: str | None) -> int:
    config = app.config
    options = config["SQLALCHEMY_BINDS"].get(bind, config["SQLALCHEMY_ENGINE_OPTIONS"])
    if not isinstance(options, dict):  # only a URL
        return _DEFAULT_MAX_OVERFLOW
    return int(options.get("max_overflow", _DEFAULT_MAX_OVERFLOW))


def report_shared_session(app: Any) -> None:
    """Say once that async code has no session of its own, if the application has sessions."""
    if sessions_of(app):
        _explain_shared_session()


@functools.cache
def _explain_shared_session() -> None:
    remedy = (
        "the async code of all shards has the same `db.session`;"
        " commit before each `await`, or use a plain function, which has its own"
    )
    log_hint(_log, "flask_session_shared hint=%s", remedy)


class ShardSession:
    """The session of a shard's start, which its stop gets too.

    The stop may change and commit objects that the start has loaded. In another session, that would
    silently save nothing. But an open transaction holds a connection, and there are more shards
    than connections. So an implicit transaction that has only read ends with the start.
    """

    def __init__(self, sessions: Any) -> None:
        self._sessions: Final = sessions
        self._session: Final = sessions()
        self._events: Final = sys.modules["sqlalchemy.event"]
        self._has_written = self._is_suspended = False
        self._events.listen(self._session, "after_begin", self._watch)
        self._events.listen(self._session, "after_transaction_end", self._note_end)

    def _watch(self, _session: object, _transaction: object, connection: object) -> None:
        self._events.listen(connection, "after_cursor_execute", self._note_statement, named=True)

    def _note_statement(self, cursor: Any, context: Any, **_: object) -> None:
        is_change = context is None or context.isinsert or context.isupdate or context.isdelete
        if is_change or cursor.description is None:
            self._has_written = True

    def _note_end(self, _session: object, transaction: Any) -> None:
        if transaction.parent is None:
            self._has_written = False

    def suspend(self) -> None:
        """After the start: take the session out of the reach of the context's teardown."""
        session = self._session
        if self._has_only_read():
            expires, session.expire_on_commit = session.expire_on_commit, False
            try:
                session.commit()  # a rollback would expire the objects
            finally:
                session.expire_on_commit = expires
        if self._sessions() is session:  # unless the start has replaced it
            self._is_suspended = True
            self._sessions.registry.clear()

    def resume(self) -> None:
        """Before the stop: make it the current session."""
        if self._is_suspended:
            self._sessions.remove()
            self._sessions.registry.set(self._session)

    def _has_only_read(self) -> bool:
        session = self._session
        if self._has_written or session.new or session.dirty or session.deleted:
            return False
        if not hasattr(session, "get_transaction"):  # SQLAlchemy 1.3
            return bool(session.is_active)
        transaction = session.get_transaction()
        if transaction is None or not session.is_active or session.in_nested_transaction():
            return False
        origin = getattr(transaction, "origin", None)  # since SQLAlchemy 2
        return origin is None or origin.name == "AUTOBEGIN"
