"""Runs calls on a few connections, each in its own thread and with a deadline."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final

from shard_coordinator._support.user_code.callbacks import CallbackThread
from shard_coordinator.stored.database.databases import (
    Connection,
    LockedError,
    RefusedError,
    StalledError,
    connect,
)
from shard_coordinator.stored.database.table import Table
from shard_coordinator.stored.database.urls import Database

_log: Final = logging.getLogger("shard_coordinator.stored")


_HUNG_MAX: Final = 16  # threads whose call has passed its deadline
_STATEMENT_S_MIN: Final = 30.0  # the driver's and the server's own limit, behind the deadline
_UNSAFE: Final = "a crash of the database or its machine can lose changes that were confirmed"


async def once_more[T](call: Callable[[], Awaitable[T]]) -> T:
    """Repeat a call that failed quickly, because the server may have closed an idle connection."""
    try:
        return await call()
    except TimeoutError, LockedError, RefusedError, StalledError:
        raise
    except Exception:  # noqa: BLE001, S110 - the second attempt raises it if it lasts
        pass
    return await call()


class _Session:
    """A thread and its connection."""

    def __init__(self) -> None:
        self.thread: Final = CallbackThread()
        self.connection: Connection | None = None
        self.table: Table | None = None
        self.is_closed = False

    def close(self) -> None:
        """End the running statement, the connection and the thread."""
        self.is_closed = True
        if self.thread.is_busy and self.connection is not None:
            self.connection.abort()
        self.thread.close(self._disconnect)

    def _disconnect(self) -> None:
        if self.connection is not None:
            with contextlib.suppress(Exception):  # it may be broken
                self.connection.close()


class Pool:
    """It opens a connection whenever none is idle, so its callers limit their number."""

    def __init__(
        self, database: Database, table: str, call_s: float, *, warns: bool = True
    ) -> None:
        """With `warns`, it logs the server's unsafe settings. One pool of a store is enough."""
        self._warns: Final = warns
        self._database: Final = database
        self._table: Final = table
        self._call_s: Final = call_s
        self._statement_s: Final = max(_STATEMENT_S_MIN, call_s)
        self._idle: Final[list[_Session]] = []
        self._hung: list[_Session] = []
        self._logged_settings: Final[set[str]] = set()
        self._is_closed = False

    async def run[T](self, call: Callable[[Table, float], T], timeout_s: float) -> T:
        """Return `call(table, deadline)`. The deadline is a `time.monotonic()`."""
        session = self._idle.pop() if self._idle else self._new_session()
        deadline, is_usable = time.monotonic() + timeout_s, False
        try:
            async with asyncio.timeout(timeout_s):
                result = await session.thread.run(lambda: call(self._open(session), deadline))
        except TimeoutError:
            raise TimeoutError(f"the database did not respond within {timeout_s:.0f} s") from None
        except LockedError, RefusedError, StalledError:
            is_usable = session.table is not None
            raise
        else:
            is_usable = True
            self._log_unsafe_settings(session)
            return result
        finally:
            self._release(session, is_usable=is_usable)

    def _new_session(self) -> _Session:
        self._hung = [session for session in self._hung if session.thread.is_busy]
        if len(self._hung) >= _HUNG_MAX:
            raise ConnectionError(f"{len(self._hung)} earlier calls to the database have not ended")
        return _Session()

    def _open(self, session: _Session) -> Table:
        if session.table is None:
            session.connection = connect(self._database, self._statement_s, self._call_s)
            if not session.is_closed:  # `Table` creates tables, which a closed session must not
                session.table = Table(session.connection, self._database, self._table)
        if session.is_closed or session.table is None:
            raise TimeoutError
        return session.table

    def _log_unsafe_settings(self, session: _Session) -> None:
        for setting in (
            session.connection.unsafe_settings if session.connection and self._warns else ()
        ):
            if setting not in self._logged_settings:
                self._logged_settings.add(setting)
                _log.warning("commits_not_durable setting=%r hint=%r", setting, _UNSAFE)

    def _release(self, session: _Session, *, is_usable: bool) -> None:
        if is_usable and not self._is_closed:
            self._idle.append(session)
            return
        if session.thread.is_busy:
            self._hung.append(session)
        session.close()
        self._close_idle()  # after a restart or a switchover, they are as bad as this one

    def _close_idle(self) -> None:
        while self._idle:
            self._idle.pop().close()

    def close(self) -> None:
        """End the threads, and close their connections."""
        self._is_closed = True
        self._close_idle()
