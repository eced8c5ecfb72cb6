"""Looks after Django's database connections, as Django does around each request."""

import asyncio
import contextlib
import sys
from typing import Any, Final

from shard_coordinator._support.django_db import django_db
from shard_coordinator._support.user_code.run_context import shared_context

_repairs: Final[set[asyncio.Task[None]]] = set()  # the event loop refers to tasks only weakly


def refresh_connections() -> None:
    """Close this thread's broken and expired connections."""
    if db := django_db():
        db.reset_queries()
        db.close_old_connections()


def repair_async_connections() -> None:
    """Close the broken connections of the thread that runs Django's async queries.

    This does not wait, because that thread may hang. It runs the retry's queries afterwards.
    """
    if db := django_db():
        repair = sys.modules["asgiref.sync"].sync_to_async(_close_broken)(db)
        task = asyncio.create_task(repair, context=shared_context())
        _repairs.add(task)
        task.add_done_callback(_repairs.discard)


def _close_broken(db: Any) -> None:
    """Other runs share the thread, so a connection that has only expired may still be in use."""
    for one in db.connections.all(initialized_only=True):
        if one.errors_occurred and one.connection is not None and not one.is_usable():
            with contextlib.suppress(db.Error):
                one.close()
