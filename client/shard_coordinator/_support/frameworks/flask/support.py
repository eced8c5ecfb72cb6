"""Says when the kit gives user code a Flask context, and looks after its `db.session`."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Final, override

from shard_coordinator._support.frameworks.flask.context import (
    OwnAppContext,
    context_for_async_run,
    current_app,
)
from shard_coordinator._support.frameworks.flask.extensions import sessions_of
from shard_coordinator._support.frameworks.flask.lent_context import call_for_caller
from shard_coordinator._support.frameworks.flask.sessions import (
    ShardSession,
    free_last_connection,
    has_lite_session,
    report_shared_session,
    watch_task_session,
)
from shard_coordinator._support.frameworks.flask.turns import lend_session
from shard_coordinator._support.frameworks.protocol import Caller, Framework, RunState


class _Flask(Framework):
    @override
    def enter_call(self) -> OwnAppContext | None:
        return None if current_app() is None else OwnAppContext()

    @override
    def wrap_task[T](self, function: Callable[[], T]) -> Callable[[], T]:
        frees_at_checks = has_lite_session(current_app())

        def call() -> T:
            watch_task_session(current_app(), frees_at_checks=frees_at_checks)
            return function()

        return call

    @override
    def before_stop_check(self, *, waits: bool) -> None:
        free_last_connection(waits=waits)

    @override
    def new_run_state(self) -> RunState:
        return _SessionOfStart()

    @override
    def lend_state(self) -> AbstractContextManager[Caller | None]:
        if (app := current_app()) is None:
            return nullcontext()
        if (sessions := sessions_of(app)) is None:
            return nullcontext(call_for_caller)
        return lend_session(sessions, call_for_caller)

    @override
    def needs_own_thread(self) -> bool:
        """A stop's teardown closes the thread's `scoped_session`, with other shards' changes."""
        return current_app() is not None

    @override
    def enter_async_task(self) -> None:
        report_shared_session(current_app())

    @override
    def enter_async_job(self, run_count: int) -> OwnAppContext | None:
        return context_for_async_run(run_count)


class _SessionOfStart(RunState):
    """Passes the `db.session` of a shard's start on to its stop."""

    _session: ShardSession | None = None

    @override
    def before_start(self) -> None:
        if sessions := sessions_of(current_app()):
            self._session = ShardSession(sessions)

    @override
    def after_start(self) -> None:
        if self._session is not None:
            self._session.suspend()

    @override
    def before_stop(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            session.resume()


FLASK: Final = _Flask()
