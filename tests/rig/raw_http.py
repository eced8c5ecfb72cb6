"""A minimal HTTP/1.1 client for load generators.

A client library costs more CPU per request than the node that it would measure. This one handles
only keep-alive responses that have a `Content-Length` or no body.
"""

import asyncio
import random
import re
import ssl
from collections.abc import Sequence
from typing import Any, Final
from urllib.parse import urlsplit

NO_RESPONSE: Final = 0
"""The status of a request whose connection failed or timed out."""
CONNECT_TIMEOUT_S: Final = 2.5
_UNAVAILABLE_STATUSES: Final = (429, 503)
_END_OF_HEAD: Final = b"\r\n\r\n"
_CONTENT_LENGTH: Final = re.compile(rb"\r\nContent-Length: (\d+)")
_LEADER_HEADER: Final = re.compile(rb"\r\nX-Leader: (\S+)")


class RawHttpClient:
    """Sends one request at a time to one server. Like the kit, moves to the next on failure."""

    def __init__(
        self,
        urls: Sequence[str],
        rng: random.Random,
        *,
        local_address: str = "127.0.0.1",
        follows_leader: bool = False,
        tls: ssl.SSLContext | None = None,
        token: str = "",
    ) -> None:
        """Start with a random one of `urls`.

        Connections come from `local_address`, which matters because a node limits the connections
        per address. With `follows_leader`, switch to the node that a response names as the leader,
        and keep the connections to the others as spares.
        """
        self._urls = urls
        self._tls = tls
        self._authorization = f"Authorization: Bearer {token}\r\n" if token else ""
        self._local_address = local_address
        self._follows_leader = follows_leader
        self._url = rng.choice(urls)
        self._connection: _Connection | None = None
        self._spares: dict[str, _Connection] = {}

    @property
    def url(self) -> str:
        """The server of the next request."""
        return self._url

    async def probe(self, url: str) -> bool:
        """Open or refresh a spare connection to another server. Return whether that responded."""
        try:
            spare = await self._usable(self._spares.pop(url, None), url)
        except OSError:
            return False
        request = f"GET /livez HTTP/1.1\r\nHost: {spare.host}\r\n\r\n"
        try:
            response = await spare.exchange(request.encode(), CONNECT_TIMEOUT_S)
        except asyncio.CancelledError:
            spare.transport.close()
            raise
        self._keep_spare(url, spare)
        return bool(response)

    async def request(
        self, method: str, path: str, body: bytes = b"", *, timeout_s: float, headers: str = ""
    ) -> tuple[int, bytes]:
        """Return the status and the body. `body` is JSON, and each header line ends with CRLF."""
        headers += self._authorization
        if body:
            headers += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
        try:
            connection = self._connection = await self._usable(self._connection, self._url)
            request = f"{method} {path} HTTP/1.1\r\nHost: {connection.host}\r\n{headers}\r\n"
            response = await connection.exchange(request.encode() + body, timeout_s)
        except OSError:
            response = b""
        if not response:
            self._switch_to_next_url()
            return NO_RESPONSE, b""
        head, _, content = response.partition(_END_OF_HEAD)
        status = int(head[9:12])  # the digits in "HTTP/1.1 200 OK"
        leader = _LEADER_HEADER.search(head) if self._follows_leader else None
        if leader is not None and leader[1].decode() != self._url:
            self._switch_to(leader[1].decode())
        elif leader is None and status in _UNAVAILABLE_STATUSES:
            self._switch_to_next_url()
        return status, content

    def close(self) -> None:
        """Close all connections. The next request opens another."""
        for connection in filter(None, [self._connection, *self._spares.values()]):
            connection.transport.close()

    def _switch_to_next_url(self) -> None:
        index = self._urls.index(self._url) if self._url in self._urls else -1
        self._switch_to(self._urls[(index + 1) % len(self._urls)])

    def _switch_to(self, url: str) -> None:
        if self._connection is not None:
            self._keep_spare(self._url, self._connection)
        self._url, self._connection = url, self._spares.pop(url, None)

    def _keep_spare(self, url: str, connection: _Connection) -> None:
        if self._follows_leader and url not in self._spares:
            self._spares[url] = connection
        else:
            connection.transport.close()

    async def _usable(self, connection: _Connection | None, url: str) -> _Connection:
        """Return the connection if it is open, and otherwise a new one."""
        if connection is not None and not connection.transport.is_closing():
            return connection
        parts = urlsplit(url)
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            _, opened = await asyncio.get_running_loop().create_connection(
                lambda: _Connection(parts.netloc),
                parts.hostname or "",
                parts.port or 80,
                local_addr=(self._local_address, 0),
                ssl=self._tls,
            )
        return opened


class _Connection(asyncio.Protocol):
    """Collects the response to the request in flight."""

    def __init__(self, host: str) -> None:
        self.host = host
        self.transport: Any = None  # uvloop's transports do not subclass asyncio's
        self._response: asyncio.Future[bytes] | None = None
        self._buffer = bytearray()

    async def exchange(self, request: bytes, timeout_s: float) -> bytes:
        """Return the whole response, or nothing if the connection ends or times out."""
        if self.transport.is_closing():
            return b""
        loop = asyncio.get_running_loop()
        self._response = loop.create_future()
        self.transport.write(request)
        timer = loop.call_later(timeout_s, self.transport.abort)
        try:
            return await self._response
        finally:
            timer.cancel()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        head_end = self._buffer.find(_END_OF_HEAD)
        if head_end < 0:
            return
        length = _CONTENT_LENGTH.search(self._buffer, 0, head_end)
        body_length = int(length[1]) if length else 0
        if len(self._buffer) >= head_end + len(_END_OF_HEAD) + body_length:
            self._finish(bytes(self._buffer))

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio passes it
        self._finish(b"")

    def _finish(self, response: bytes) -> None:
        self._buffer.clear()
        if self._response is not None and not self._response.done():
            self._response.set_result(response)
