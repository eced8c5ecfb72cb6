"""Looks after Django's database connections, which Django does only around requests.

Each thread has its own connections. All async queries outside of requests run in one thread of
asgiref. The kit leaves it so, because programs rely on those calls running one at a time.

A plain job uses its thread's connection, which is replaced between runs if it is broken or older
than `CONN_MAX_AGE`. A plain function of a `Stored` has a broken one replaced before each call.
"""

import asyncio
import contextlib
import logging
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from shard_coordinator._support.contexts import shared_context
from shard_coordinator._support.forks import register_after_fork

_log: Final = logging.getLogger("shard_coordinator.callbacks")

_checks: Final[dict[asyncio.AbstractEventLoop, asyncio.Task[None]]] = {}  # those under way


def django_db() -> Any:
    """Return `django.db`, if the program has loaded and configured it."""
    db = sys.modules.get("django.db")
    is_loaded = hasattr(db, "close_old_connections")
    return db if is_loaded and sys.modules["django.conf"].settings.configured else None


def _open_connections() -> list[Any]:
    if not (db := django_db()):
        return []
    options = {"initialized_only": True} if sys.modules["django"].VERSION >= (4, 1) else {}
    return [one for one in db.connections.all(**options) if one.connection is not None]


def refresh_connections() -> None:
    """Close this thread's broken and expired connections, as Django does around a request."""
    if db := django_db():
        db.reset_queries()
        db.close_old_connections()


def close_broken_connections(*, checks_idle: bool = False) -> None:
    """Close this thread's broken connections. One that has only expired may still be in use.

    A connection is tested if it has had an error. `checks_idle` also tests those that have not.
    """
    for one in _open_connections():
        if one.in_atomic_block:  # Django closes it if the block's rollback fails
            continue
        if one.errors_occurred or (checks_idle and one.autocommit):
            if one.is_usable():
                one.errors_occurred = False
            else:
                with contextlib.suppress(django_db().Error):
                    one.close()


def take_transactions() -> list[Any]:
    """Remove the connections that are in a transaction from this thread, and return them."""
    taken = [one for one in _open_connections() if one.in_atomic_block]
    for one in taken:
        del django_db().connections[one.alias]
    return taken


def swap_connections(connections: list[Any]) -> list[Any]:
    """Make these the thread's connections. Return the ones that they replace."""
    replaced = [django_db().connections[one.alias] for one in connections]
    for one in connections:
        django_db().connections[one.alias] = one
    return replaced


async def check_async_connections() -> None:
    """Have the async queries' connections tested before the caller's next query.

    This does not wait for the test, because that thread may be busy for long.
    """
    if not django_db():
        return
    loop = asyncio.get_running_loop()
    if loop not in _checks:
        _checks[loop] = loop.create_task(_repair(checks_idle=True), context=shared_context())
        _checks[loop].add_done_callback(lambda _: _checks.pop(loop))
    await asyncio.sleep(0)  # the task queues its call


async def repair_async_connections() -> None:
    """Close the async queries' broken connections, also if user code catches their errors."""
    if django_db():
        await _repair(checks_idle=False)


async def _repair(*, checks_idle: bool) -> None:
    try:
        if asgiref := sys.modules.get("asgiref.sync"):
            register_after_fork(asgiref.SyncToAsync, _replace_query_thread)
            await asgiref.sync_to_async(close_broken_connections)(checks_idle=checks_idle)
    except Exception as error:  # noqa: BLE001 - the user's next query shows the problem
        _log.debug("django_connections_not_checked error=%r", error)


def _replace_query_thread(sync_to_async: Any) -> None:
    """Give a forked child a thread for its async queries.

    The checks start asgiref's thread even in a program that never uses it. A child would inherit
    the pool without that thread, and its first query would wait for ever.
    """
    sync_to_async.single_thread_executor = ThreadPoolExecutor(max_workers=1)
