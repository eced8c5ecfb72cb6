"""Finds the primary among the servers of a PostgreSQL URL.

psycopg tries them in turn, and gives each the whole `connect_timeout`. A lost machine would thus
use up the time of every call. Here, a server that has not answered soon goes on beside the next.

libpq's `target_session_attrs` trusts the parameters that come with the login. A pooler answers the
login itself, with those that its server had long ago, and even if that server is dead. So each
server is asked with a statement.
"""

import contextlib
import os
import queue
import selectors
import threading
import time
from typing import Any, Final

from shard_coordinator._support.secret_values import HiddenFrames
from shard_coordinator.stored.database.addresses import list_addresses

_HEAD_START_S: Final = 1.5  # two lost machines leave time for a call


def connect_to_primary(psycopg: Any, options: dict[str, Any], timeout_s: float) -> Any:
    """Return a connection to the first server that accepts writes, and says so in `timeout_s`."""
    servers = [
        options | address | {"target_session_attrs": "any"} if address else options
        for address in list_addresses(options, os.environ)
    ]
    if len(servers) == 1:
        return psycopg.connect(**servers[0], autocommit=True)
    with contextlib.closing(_Attempts(psycopg, timeout_s)) as attempts:
        for server in servers:
            attempts.start(server)
            if connection := attempts.next_result(_HEAD_START_S):
                return connection
        while len(attempts.errors) < len(servers):
            if connection := attempts.next_result(None):  # each attempt has its own limits
                return connection
        raise psycopg.OperationalError("; ".join(attempts.errors))


def _require_writable(pgconn: Any, deadline: float) -> None:
    """Wait with a limit, because a pooler holds a statement for minutes if its server is dead."""
    pgconn.send_query(b"SHOW transaction_read_only")
    results = []
    with selectors.DefaultSelector() as selector:
        selector.register(pgconn.socket, selectors.EVENT_READ)
        while True:
            if pgconn.is_busy():
                if not selector.select(deadline - time.monotonic()):
                    raise TimeoutError("it accepted the login, but did not answer a statement")
                pgconn.consume_input()
            elif (result := pgconn.get_result()) is not None:
                results.append(result)
            else:
                break
    if not results[0].ntuples:
        raise ConnectionError(results[0].error_message.decode(errors="replace").strip())
    if results[0].get_value(0, 0) != b"off":
        raise ConnectionError("it is read-only")


class _Attempts:
    """Connects to each server in a thread of its own."""

    def __init__(self, psycopg: Any, timeout_s: float) -> None:
        self.errors: Final[list[str]] = []
        self._psycopg: Final = psycopg
        self._timeout_s: Final = timeout_s
        self._results: Final[queue.SimpleQueue[Any]] = queue.SimpleQueue()
        self._is_closed = False

    def start(self, server: dict[str, Any]) -> None:
        threading.Thread(target=self._connect, args=[server], daemon=True).start()

    def _connect(self, server: dict[str, Any]) -> None:
        try:
            with HiddenFrames(), contextlib.ExitStack() as on_error:
                connection = self._psycopg.connect(**server, autocommit=True)
                on_error.callback(connection.close)
                _require_writable(connection.pgconn, time.monotonic() + self._timeout_s)
                on_error.pop_all()
            self._results.put(connection)
        except Exception as error:  # noqa: BLE001 - raised with those of the other servers
            self._results.put(f"{server.get('host')}:{server.get('port', '')}: {error}")
        if self._is_closed:
            self.close()

    def next_result(self, timeout_s: float | None) -> Any:
        """Return the next attempt's connection, or None if it fails or takes too long."""
        try:
            result = self._results.get(timeout=timeout_s)
        except queue.Empty:
            return None
        if isinstance(result, str):
            self.errors.append(result)
            return None
        return result

    def close(self) -> None:
        """Close the connections that were not taken, and those that are made later."""
        self._is_closed = True
        with contextlib.suppress(queue.Empty):
            while True:
                if not isinstance(result := self._results.get_nowait(), str):
                    result.close()
