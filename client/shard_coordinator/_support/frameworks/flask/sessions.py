"""Shares a small pool of connections among the `db.session` objects of many shards.

There is one session per application context, or before Flask-SQLAlchemy 3, per thread. Its first
query takes a connection, which it keeps until its transaction ends. Code that only reads has no
reason to commit, so a few shards would hold the whole pool, and the others would never run.

This module therefore *commits the user's session* at two moments: after a shard's start, and before
a plain task waits while the pool is exhausted. Closing it or rolling it back would detach or expire
the objects that it has loaded. It commits only if the user did not begin the transaction
explicitly, no object has unsaved changes, and every statement was a read.

SQLAlchemy does not tell whether a statement has written, so `ShardSession` classifies the SQL. A
statement is a read if it returns rows, does not stream them, and does not match `_WRITES_OR_LOCKS`.
A `SELECT` that calls a function which writes is thus taken for a read, and is committed.

The other functions find the application's pools, and explain their misuse in the log.
Flask and SQLAlchemy are optional, so they are looked up in `sys.modules` and never imported.
"""

import functools
import logging
import re
import sys
import threading
from collections.abc import Iterator
from typing import Any, Final

from shard_coordinator._support.frameworks.flask.extensions import (
    LiteSessions,
    Sessions,
    sessions_of,
)
from shard_coordinator._support.hints import log_hint

_log: Final = logging.getLogger("shard_coordinator.callbacks")

_DEFAULT_MAX_OVERFLOW: Final = 10  # SQLAlchemy's
_HELD_SESSION_NOTE: Final = (
    "Another shard's `db.session` may hold the connection or the lock. Call `db.session.commit()`"
    " or `db.session.close()` before each `await`, and before a task waits in a blocking call."
)
# SQL that writes or locks although it returns rows. A false match only keeps a transaction open.
_WRITES_OR_LOCKS: Final = re.compile(
    r"\b(INSERT|UPDATE|DELETE|MERGE|FOR\s+(KEY\s+)?SHARE|SHARE\s+MODE|pg_(try_)?advisory_\w+)\b",
    re.IGNORECASE,
)

_task_thread: Final = threading.local()  # what `watch_task_session` sets for a plain task


def can_have_sessions_on_loop(sessions: Sessions, count: int) -> bool:
    """Whether so many coroutines can each have a session.

    With too few connections, one would block the event loop while it waits for the pool, and the
    others could never return theirs.
    """
    if sessions.engines is None:
        return False
    # The outer context may hold a connection too.
    return all(limit > count for _, limit in _limited_pools(sessions))


def _limited_pools(sessions: Sessions) -> Iterator[tuple[Any, int]]:
    """Yield each pool that has a limit, with that limit."""
    for engine in (sessions.engines or {}).values():
        if isinstance(engine.pool, sys.modules["sqlalchemy.pool"].QueuePool):
            size = engine.pool.size()
            # No public name has it, and the application's settings are only one of its sources.
            overflow = getattr(engine.pool, "_max_overflow", _DEFAULT_MAX_OVERFLOW)
            if size > 0 and overflow >= 0:
                yield engine.pool, size + overflow


def explain_session_timeout(app: Any, error: BaseException) -> None:
    """Add the remedy to the traceback of a timeout for a pool's connection or a database's lock."""
    if sessions_of(app) is None:
        return
    if isinstance(error, BaseExceptionGroup):
        for one in error.exceptions:
            explain_session_timeout(app, one)
    errors = sys.modules["sqlalchemy.exc"]
    is_locked = isinstance(error, errors.OperationalError) and _is_lock_timeout(error.orig)
    if is_locked or isinstance(error, errors.TimeoutError):
        error.add_note(_HELD_SESSION_NOTE)
    if isinstance(error, errors.TimeoutError):
        _explain_pool_timeout()


@functools.cache
def _explain_pool_timeout() -> None:
    remedy = (
        "a call got no connection from SQLAlchemy's pool, and each task's `db.session` may hold"
        " one; call `db.session.close()` before a task sleeps or waits, or raise `pool_size`"
    )
    _log.warning("flask_pool_exhausted hint=%s", remedy)


def _is_lock_timeout(driver_error: Any) -> bool:
    is_sqlite = getattr(driver_error, "sqlite_errorname", None) == "SQLITE_BUSY"
    is_postgresql = getattr(getattr(driver_error, "diag", None), "sqlstate", None) == "55P03"
    is_mysql = getattr(driver_error, "args", ())[:1] == (1205,)
    return is_sqlite or is_postgresql or is_mysql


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


def report_unsaved_changes(outer_session: Any) -> None:
    """Say once that the session around the executor has changes, which no call's commit saves."""
    if outer_session is not None and outer_session.identity_map.check_modified():
        _explain_unsaved_changes()


@functools.cache
def _explain_unsaved_changes() -> None:
    remedy = (
        "an object that the command has loaded has changes, which a commit in a job, a task or a"
        " shard's start or stop does not save; load it in the call that changes it"
    )
    _log.warning("flask_changes_not_saved hint=%s", remedy)


def has_lite_session(app: Any) -> bool:
    """Whether the current context has used the session of Flask-SQLAlchemy-Lite."""
    sessions = sessions_of(app)
    return isinstance(sessions, LiteSessions) and sessions.existing() is not None


def watch_task_session(app: Any, *, frees_at_checks: bool) -> None:
    """Let `free_last_connection` act on the session of this thread, which runs only one task."""
    if sessions := sessions_of(app):
        _task_thread.pools = list(_limited_pools(sessions))
        _task_thread.session = ShardSession(sessions)
        _task_thread.frees_at_checks = frees_at_checks


def free_last_connection(*, waits: bool) -> None:
    """Before a plain task waits: commit a transaction that has only read, if the pool is exhausted.

    A task that only reads has no reason to commit, so it would keep its connection, and tenants
    beyond the pool's limit would never run. The task that takes the last connection always finds
    the pool exhausted, so that one stays available. Other transactions keep their snapshots.

    A check that does not wait may be in the middle of reads that need one snapshot, so it usually
    frees nothing. The exception is a command that has used Lite's session. Its tasks may sleep
    while they hold a connection, so their check between two sleeps
    is the only safe moment to free a connection.
    """
    if not waits and not getattr(_task_thread, "frees_at_checks", False):
        return
    pools = getattr(_task_thread, "pools", ())
    is_exhausted = any(pool.checkedout() >= limit for pool, limit in pools)
    if is_exhausted and _task_thread.session.end_reading():
        _explain_exhausted_pool()


@functools.cache
def _explain_exhausted_pool() -> None:
    remedy = (
        "a waiting task's transaction had only read, and was ended to free its connection;"
        " call `db.session.close()` before the task sleeps or waits"
    )
    _log.warning("flask_pool_exhausted hint=%s", remedy)


class ShardSession:
    """The session of a shard's task, or of its start, which its stop gets too.

    The stop may change and commit objects that the start has loaded. In another session, that would
    silently save nothing. But an open transaction holds a connection, and there are more shards
    than connections. So an implicit transaction that has only read ends with the start.
    """

    def __init__(self, sessions: Sessions) -> None:
        self._sessions: Final = sessions
        self._session: Final = sessions.current()
        self._events: Final = sys.modules["sqlalchemy.event"]
        self._needs_transaction = False  # whether it has run a statement that is not a read
        self._is_suspended = False
        self._events.listen(self._session, "after_begin", self._watch)
        self._events.listen(self._session, "after_transaction_end", self._note_end)

    def _watch(self, _session: object, _transaction: object, connection: object) -> None:
        self._events.listen(connection, "after_cursor_execute", self._note_statement, named=True)

    def _note_statement(self, cursor: Any, statement: str, context: Any, **_: object) -> None:
        is_read = cursor.description is not None and not _WRITES_OR_LOCKS.search(statement)
        if not is_read or context is None or context.execution_options.get("stream_results"):
            self._needs_transaction = True

    def _note_end(self, _session: object, transaction: Any) -> None:
        if transaction.parent is None:
            self._needs_transaction = False

    def end_reading(self) -> bool:
        """Commit an implicit transaction that has only read. Return whether there was one."""
        if not self._has_only_read():
            return False
        session = self._session
        expires, session.expire_on_commit = session.expire_on_commit, False
        try:
            session.commit()  # a rollback would expire the objects
        finally:
            session.expire_on_commit = expires
        return True

    def suspend(self) -> None:
        """After the start: take the session out of the reach of the context's teardown."""
        self.end_reading()
        if self._sessions.current() is self._session:  # unless the start has replaced it
            self._is_suspended = True
            self._sessions.detach()

    def resume(self) -> None:
        """Before the stop: make it the current session."""
        if self._is_suspended:
            self._sessions.attach(self._session)

    def _has_only_read(self) -> bool:
        session = self._session
        if self._needs_transaction or session.new or session.dirty or session.deleted:
            return False
        if not hasattr(session, "get_transaction"):  # SQLAlchemy 1.3
            return bool(session.is_active)
        transaction = session.get_transaction()
        if transaction is None or not session.is_active or session.in_nested_transaction():
            return False
        origin = getattr(transaction, "origin", None)  # since SQLAlchemy 2
        return origin is None or origin.name == "AUTOBEGIN"
