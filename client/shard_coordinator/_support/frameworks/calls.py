"""Calls user code in a thread with its own framework state. Use a copy of the context variables."""

from collections.abc import Callable, Iterator
from typing import Any, Final

from shard_coordinator._support.frameworks import django_connections, django_locals
from shard_coordinator._support.frameworks.flask_context import OwnAppContext, current_app
from shard_coordinator._support.frameworks.flask_extensions import sessions_of
from shard_coordinator._support.frameworks.flask_sessions import (
    ShardSession,
    explain_session_timeout,
    has_lite_session,
    watch_task_session,
)


def call_with_own_state[T](function: Callable[[], T]) -> T:
    """Return the function's result."""
    app_context = _enter()
    try:
        result = function()
    except BaseException as error:
        if app_context is not None:
            explain_session_timeout(current_app(), error)
            app_context.close(error)
        raise
    finally:
        django_locals.reset_locale()
    if app_context is not None:
        app_context.close()
    return result


def call_task[T](function: Callable[[], T]) -> T:
    """Like `call_with_own_state`, for a plain task in its own thread."""
    frees_at_checks = has_lite_session(current_app())

    def call() -> T:
        watch_task_session(current_app(), frees_at_checks=frees_at_checks)
        return function()

    return call_with_own_state(call)


def _enter() -> OwnAppContext | None:
    django_locals.copy_locals()
    django_locals.forget_inherited_caches()
    return None if current_app() is None else OwnAppContext()


class StartAndStop:
    """Passes the `db.session` of a shard's start on to its stop."""

    _session: ShardSession | None = None

    def start[T](self, function: Callable[..., T], *args: object) -> T:
        """Call the start."""
        if not (sessions := sessions_of(current_app())):
            return function(*args)
        session = ShardSession(sessions)
        result = function(*args)
        session.suspend()
        self._session = session
        return result

    def stop[T](self, function: Callable[..., T], *args: object) -> T:
        """Call the stop."""
        session, self._session = self._session, None
        if session is not None:
            session.resume()
        return function(*args)


class GeneratorSteps[T]:
    """Advances a shard's generator, which keeps its own state across the `yield`."""

    def __init__(self, generator: Iterator[T], ended: T) -> None:
        self._generator, self._ended = generator, ended
        self._halves: Final = StartAndStop()
        self._has_begun = False
        self._app_context: OwnAppContext | None = None
        self._transactions: list[Any] = []  # Django's, which other shards must not write to

    def advance(self) -> T:
        """Return the next value, or `ended`."""
        half = self._halves.stop
        if not self._has_begun:
            self._has_begun, self._app_context, half = True, _enter(), self._halves.start
        django_connections.close_broken_connections(checks_idle=True)
        replaced = django_connections.swap_connections(self._transactions)
        try:
            value: T = half(next, self._generator, self._ended)
        except BaseException as error:
            self.close(error)
            raise
        finally:
            for connection in django_connections.swap_connections(replaced):
                connection.close()
            self._transactions = django_connections.take_transactions()
        if value is self._ended:
            self.close()
        return value

    def close(self, error: BaseException | None = None) -> None:
        """Tear down the Flask context, if that has not happened yet."""
        app_context, self._app_context = self._app_context, None
        if app_context is not None:
            app_context.close(error)
