"""In-memory HTTP connections between clients and a `LocalCluster`, with fault injection."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final
from urllib.parse import SplitResult, unquote, urlsplit

from shard_coordinator._support.contexts import shared_context
from shard_coordinator.network.transport import Response, TransportFailed

# Matches an executor's own requests, but not operator actions on that executor.
_EXECUTOR_PATH: Final = re.compile(
    r"/v1/namespaces/[^/]+/executors/(?P<name>[^/]+)"
    r"(?:/(?P<what>heartbeat|assignments|acks|idle|jobs))?"
)
_BODILESS: Final = (204, 304)
_HEAD_END: Final = b"\r\n\r\n"


class Wire:
    """The simulated network between all clients and the node."""

    def __init__(self) -> None:
        self.connect: Callable[[], Awaitable[asyncio.Protocol]] | None = None
        """Returns the server protocol for a new connection. None until the node has started."""
        self.latency_s = 0.0
        """Delay before each request reaches the node."""
        self.requests_total = 0
        """The number of requests sent, including dropped ones."""
        self.observe: Callable[[str, Response | None], None] = lambda _request, _response: None
        """Called after each request with "METHOD path" and the response, or None if it failed."""
        self.is_up = True
        self._cut: set[str] = set()
        self._mute: set[str] = set()
        self._in_flight: dict[asyncio.Task[Response], str] = {}

    def cut(self, executor: str) -> None:
        """Drop all of the executor's requests, including those in flight."""
        self._cut.add(executor)
        self._abort(lambda sender: sender == executor)

    def mute(self, executor: str) -> None:
        """Drop only the executor's heartbeats."""
        self._mute.add(executor)

    def heal(self, executor: str) -> None:
        """Undo `cut` and `mute`."""
        self._cut.discard(executor)
        self._mute.discard(executor)

    def down(self) -> None:
        """Make the node unreachable, and fail all requests in flight."""
        self.is_up = False
        self._abort(lambda _: True)

    def _abort(self, is_affected: Callable[[str], bool]) -> None:
        for task, executor in list(self._in_flight.items()):
            if is_affected(executor):
                task.cancel()

    async def request(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes | None
    ) -> Response:
        """Send a request. Raises `TransportFailed` if an injected fault drops it."""
        self.requests_total += 1
        parts, response = urlsplit(url), None
        try:
            response = await self._deliver(method, parts, headers, body)
        finally:
            self.observe(f"{method} {parts.path}", response)
        return response

    async def _deliver(
        self, method: str, parts: SplitResult, headers: Mapping[str, str], body: bytes | None
    ) -> Response:
        match = _EXECUTOR_PATH.fullmatch(parts.path)
        is_own = match is not None and (match["what"] is not None or method == "DELETE")
        executor = unquote(match["name"]) if match is not None and is_own else ""
        is_muted = executor in self._mute and match is not None and match["what"] == "heartbeat"
        if not self.is_up or self.connect is None or executor in self._cut or is_muted:
            await asyncio.sleep(self.latency_s)
            raise TransportFailed("connection refused (injected fault)", was_sent=False)
        target = parts.path + (f"?{parts.query}" if parts.query else "")
        request = _encode_request(method, target, parts.netloc, headers, body)
        task = asyncio.create_task(self._exchange(self.connect, request), context=shared_context())
        self._in_flight[task] = executor
        try:
            await asyncio.wait([task])  # raises only if the caller is cancelled
        finally:
            task.cancel()
            del self._in_flight[task]
        if task.cancelled():
            raise TransportFailed("connection lost (injected fault)", was_sent=True)
        return task.result()

    async def _exchange(
        self, connect: Callable[[], Awaitable[asyncio.Protocol]], request: bytes
    ) -> Response:
        await asyncio.sleep(self.latency_s)
        protocol = await connect()
        connection = _ServerTransport(protocol)
        protocol.connection_made(connection)
        try:
            protocol.data_received(request)
            return await connection.response
        except ConnectionResetError as error:
            raise TransportFailed(str(error), was_sent=True) from None
        finally:
            connection.close()


class WireTransport:
    """A `Transport` that sends requests over a `Wire`."""

    def __init__(self, wire: Wire, begin: Callable[[], Awaitable[object]]) -> None:
        self._wire: Final = wire
        self._begin: Final = begin

    async def request(
        self,
        method: str,
        url: str,
        *,
        headers: Mapping[str, str],
        body: bytes | None,
        timeout_s: float,
    ) -> Response:
        """Send a request. Raises `TransportFailed` if there is no response."""
        await self._begin()
        try:
            async with asyncio.timeout(timeout_s):
                return await self._wire.request(method, url, headers, body)
        except TimeoutError as error:
            message = f"no response within {timeout_s:.3g} s"
            raise TransportFailed(message, was_sent=True, has_timed_out=True) from error

    async def close(self) -> None:
        """Do nothing: connections are not kept open."""


class _ServerTransport(asyncio.Transport):
    """The server side of a connection. Parses what the node writes into a response."""

    def __init__(self, protocol: asyncio.Protocol) -> None:
        super().__init__({"peername": ("127.0.0.1", 1)})
        self.response: Final[asyncio.Future[Response]] = asyncio.get_running_loop().create_future()
        self._protocol: Final = protocol
        self._received = bytearray()
        self._is_closing = False

    def write(self, data: Any) -> None:
        self._received += data
        response = _parse_response(bytes(self._received))
        if response is not None and not self.response.done():
            self.response.set_result(response)

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if self._is_closing:
            return
        self._is_closing = True
        if not self.response.done():
            self.response.set_exception(ConnectionResetError("the node closed the connection"))
            self.response.exception()  # avoids the "exception was never retrieved" warning
        asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)

    abort = close

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        """Do nothing: the request is delivered in one piece."""

    def resume_reading(self) -> None:
        """Do nothing: the request is delivered in one piece."""


def _encode_request(
    method: str, target: str, host: str, headers: Mapping[str, str], body: bytes | None
) -> bytes:
    size = {} if body is None else {"Content-Length": str(len(body))}
    all_headers = {"Host": host, **headers, **size}
    lines = [
        f"{method} {target} HTTP/1.1",
        *(f"{name}: {value}" for name, value in all_headers.items()),
    ]
    return "\r\n".join(lines).encode() + _HEAD_END + (body or b"")


def _parse_response(received: bytes) -> Response | None:
    """Parse a response, or return None if it is incomplete."""
    head, separator, body = received.partition(_HEAD_END)
    if not separator:
        return None
    first, *lines = head.decode("latin-1").split("\r\n")
    pairs = (line.partition(":") for line in lines)
    headers = {name.strip().lower(): value.strip() for name, _, value in pairs}
    status = int(first.split(" ")[1])
    if status in _BODILESS:
        return Response(status, headers)
    return Response(status, headers, body) if len(body) >= int(headers["content-length"]) else None
