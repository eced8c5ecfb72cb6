"""Deals with the rows that a `flask` command has loaded, and that its jobs change.

Only a commit of the command's session saves such changes. Up to 0.7.0 all runs had that session,
which was correct if they ran one at a time. So with a single slot they still get it, and each
run's transaction ends with the run. Runs that overlap would commit each other's changes in it, so
they have their own sessions, and changes to the command's rows are only reported.
"""

import contextlib
import functools
import logging
from collections.abc import Iterator
from typing import Any, Final

from shard_coordinator._support.frameworks.flask_sessions import (
    existing_session,
    has_session_per_context,
)

_log: Final = logging.getLogger("client.callbacks")

_RESERVED_BY: Final = "shard_coordinator.reserved_by"  # a key of `Session.info`


def reserve_command_session(app: Any) -> Any:
    """Return the current context's session if it has rows, and no other executor uses it."""
    session = existing_session(app) if has_session_per_context(app) else None
    if session is None or not session.identity_map:
        return None
    token = object()
    return session if session.info.setdefault(_RESERVED_BY, token) is token else None


def release_command_session(session: Any) -> None:
    """Undo `reserve_command_session`, given its result."""
    if session is not None:
        session.info.pop(_RESERVED_BY, None)


@contextlib.contextmanager
def keeping_rows(session: Any) -> Iterator[None]:
    """Make a teardown roll the session back. Closing it would also detach the command's rows."""
    session.close = session.rollback
    try:
        yield
    finally:
        del session.close


def report_unsaved_changes(outer_session: Any) -> None:
    """Say once that the session around the executor has changes, which no call's commit saves."""
    if outer_session is None or _RESERVED_BY in outer_session.info:
        return
    if outer_session.identity_map.check_modified():
        _explain_unsaved_changes()


@functools.cache
def _explain_unsaved_changes() -> None:
    remedy = (
        "an object that was loaded outside of a job or task has changes, which a commit in a job or"
        " task does not save; load it in the call that changes it"
    )
    _log.warning("flask_changes_not_saved hint=%s", remedy)
