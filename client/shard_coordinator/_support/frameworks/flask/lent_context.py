"""Runs a function inside the Flask context of a caller that waits for it, as in a blocking batch.

The function needs a `g` of its own (see `lent_globals.py`), and `g` belongs to the application
context. Entering a new context would run the teardown functions at its end, while the caller's work
goes on: they would commit or release what it still uses. So the function gets a copy of the
caller's context, which is neither pushed nor popped.
"""

import contextvars
import copy
import sys
from collections.abc import Callable
from typing import Any

from shard_coordinator._support.frameworks.flask.context import OwnAppContext, current_app
from shard_coordinator._support.frameworks.flask.extensions import sessions_of
from shard_coordinator._support.frameworks.flask.lent_globals import LentGlobals, own_connections


def call_for_caller[T](function: Callable[[], T]) -> T:
    """Return the function's result. Call this in a copy of the caller's context variables."""
    callers = sys.modules["flask.globals"].app_ctx._get_current_object()  # noqa: SLF001 - documented
    sessions = sessions_of(current_app())
    callers_session = sessions and sessions.existing()
    own = copy.copy(callers)
    own.g = lent = LentGlobals(callers.g)
    for variable, value in contextvars.copy_context().items():
        if value is callers:
            variable.set(own)
    if sessions is not None:
        sessions.forget_with(own)
    error = None
    try:
        return function()
    except BaseException as raised:
        error = raised
        raise
    finally:
        if sessions is not None and sessions.existing() not in (None, callers_session):
            sessions.close()  # the program has a session for each thread, or has replaced it
        _tear_down(own_connections(lent, callers.g), error)


def _tear_down(connections: dict[str, Any], error: BaseException | None) -> None:
    """Let the teardown functions close the connections that the caller cannot close."""
    if connections:
        context = OwnAppContext(borrows=False)
        vars(sys.modules["flask"].g).update(connections)
        context.close(error)
