"""Finds the primary among the servers of a PostgreSQL URL.

psycopg tries them in turn, and gives each the whole `connect_timeout`. A lost machine would thus
use up the time of every call. Here, a server that has not answered soon goes on beside the next.
"""

import contextlib
import queue
import threading
from typing import Any, Final

from shard_coordinator._support.secret_values import HiddenFrames

_HEAD_START_S: Final = 1.5  # two lost machines leave time for a call


def connect_to_primary(psycopg: Any, options: dict[str, Any]) -> Any:
    """Return a connection to the first server that accepts writes."""
    servers = psycopg.conninfo.conninfo_attempts(options)  # one for each address of each host
    if len(servers) == 1:
        return psycopg.connect(**servers[0], autocommit=True)
    with contextlib.closing(_Attempts(psycopg)) as attempts:
        for server in servers:
            attempts.start(server | {"target_session_attrs": "read-write"})
            if connection := attempts.next_result(_HEAD_START_S):
                return connection
        while len(attempts.errors) < len(servers):
            if connection := attempts.next_result(None):  # `connect_timeout` ends each attempt
                return connection
        raise psycopg.OperationalError("; ".join(attempts.errors))


class _Attempts:
    """Connects to each server in a thread of its own."""

    def __init__(self, psycopg: Any) -> None:
        self.errors: Final[list[str]] = []
        self._psycopg: Final = psycopg
        self._results: Final[queue.SimpleQueue[Any]] = queue.SimpleQueue()
        self._is_closed = False

    def start(self, server: dict[str, Any]) -> None:
        threading.Thread(target=self._connect, args=[server], daemon=True).start()

    def _connect(self, server: dict[str, Any]) -> None:
        try:
            with HiddenFrames():
                self._results.put(self._psycopg.connect(**server, autocommit=True))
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
