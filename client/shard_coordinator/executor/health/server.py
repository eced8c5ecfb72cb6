"""Serves `/livez`, `/readyz` and `/metrics` from threads, so that a busy event loop delays none."""

import contextlib
import os
import socket
import threading
from collections.abc import Callable
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import BaseServer
from typing import Final

from shard_coordinator._support.forks import close_in_children
from shard_coordinator._support.parsing.hosts import split_address
from shard_coordinator.executor.health.report import Health

CONNECTIONS_MAX: Final = 16  # a further one ends the oldest, so idle clients cannot fail a probe
_TIMEOUT_S: Final = 10.0
_RETRY_S: Final = 0.1


def parse_address(address: object) -> tuple[str, int]:
    """Return the host, which is empty for all interfaces, and the port. Raises ValueError."""
    text = address.strip() if isinstance(address, str) else ""
    try:
        host, port = split_address(f"*{text}" if text.startswith(":") else text)
    except ValueError:
        raise ValueError(
            "the health address must be like '127.0.0.1:8080', or ':8080' for all interfaces,"
            f" got {address!r}"
        ) from None
    return host.removeprefix("*"), port


def _listen(host: str, port: int) -> socket.socket:
    is_dual = not host and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if is_dual or ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family, dualstack_ipv6=is_dual)
    except OSError as error:
        cause = os.strerror(error.errno) if error.errno and error.errno > 0 else "unknown host"
        raise OSError(
            error.errno,
            f"cannot serve liveness and readiness on {host}:{port}: {cause};"
            " give each worker its own port, on an address of this machine",
        ) from None


class HealthServer(BaseServer):
    """Listens from its creation until `close`. Unlike `serve_forever`, it never polls."""

    def __init__(self, address: tuple[str, int], check: Callable[[], Health]) -> None:
        super().__init__(address, _Handler)
        self.check: Final = check
        self._listener: Final = _listen(*address)
        self._closed: Final = threading.Event()
        self._connections: Final[list[socket.socket]] = []  # oldest first
        self._lock: Final = threading.Lock()
        self._slots: Final = threading.Semaphore(CONNECTIONS_MAX)
        close_in_children(self, [self._listener.fileno()])
        threading.Thread(target=self._accept, name="shard-health", daemon=True).start()

    def close(self) -> None:
        """Free the port, and end the threads."""
        self._closed.set()
        with self._lock:
            for connection in (self._listener, *self._connections):
                _interrupt(connection)
        self._listener.close()

    def _accept(self) -> None:
        while not self._closed.is_set():
            try:
                connection, client = self._listener.accept()
            except OSError:  # it was closed, or the process has too many open files
                self._closed.wait(_RETRY_S)
                continue
            with self._lock:
                if len(self._connections) >= CONNECTIONS_MAX:
                    _interrupt(self._connections[0])
                self._connections.append(connection)
            self._slots.acquire()
            try:
                threading.Thread(target=self._serve, args=(connection, client), daemon=True).start()
            except RuntimeError:  # the thread limit was reached
                self._serve(connection, client)

    def _serve(self, connection: socket.socket, client: tuple[str, int]) -> None:
        try:
            with contextlib.suppress(OSError):  # the client has gone
                self.finish_request(connection, client)
        finally:
            with self._lock:
                self._connections.remove(connection)
            _interrupt(connection)  # a forked child may have a copy
            connection.close()
            self._slots.release()


def _interrupt(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


class _Handler(BaseHTTPRequestHandler):
    server: HealthServer
    timeout = _TIMEOUT_S

    def do_GET(self) -> None:
        status, text = _response(self.path.partition("?")[0], self.server.check)
        body = text.encode()
        self.send_response_only(status)
        self.send_header("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def do_HEAD(self) -> None:
        self.do_GET()

    def log_message(self, *_args: object, **_options: object) -> None:
        """Keep requests out of the program's output."""


def _response(path: str, check: Callable[[], Health]) -> tuple[HTTPStatus, str]:
    if path not in {"/livez", "/readyz", "/metrics"}:
        return HTTPStatus.NOT_FOUND, "use /livez, /readyz or /metrics\n"
    health = check()
    if path == "/metrics":
        return HTTPStatus.OK, health.metrics
    has_passed = health.is_live if path == "/livez" else health.is_ready
    if has_passed:
        return HTTPStatus.OK, "ok\n"
    return HTTPStatus.SERVICE_UNAVAILABLE, f"{health.reason}\n"
