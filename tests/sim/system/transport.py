"""The transport of the kit's clients in the system simulation: real HTTP/1.1 on simulated TCP.

It injects two faults. Some requests are sent again later, as by a retrying proxy, and the
duplicate's response is discarded. Requests to chosen routes can also be made to hang.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from shard_coordinator.network.transport import CONNECT_TIMEOUT_S, Response, TransportFailed
from tests.sim.system.loop import Process

DUPLICATE_DELAY_MAX_S: Final = 4.0
"""The maximum delay of a duplicate request. Exceeds the longest lease."""
HUNG_CHECK_S: Final = 0.1
"""How often a hung request checks whether it may continue."""
STATUSES_WITHOUT_BODY: Final = (204, 304)


@dataclass(slots=True)
class RequestFaults:
    """The faults of one simulated process's requests, which the simulation changes over time."""

    stray_ratio: float
    """The fraction of POST requests that are sent again later. Unrelated to stray shards."""
    hung: list[str] = field(default_factory=list)
    """Path suffixes, such as "/acks", whose requests and responses are held back."""

    def clear(self) -> None:
        """End all faults, including the duplicates that are not yet sent."""
        self.stray_ratio = 0.0
        self.hung.clear()


class ClientConnection(asyncio.Protocol):
    """A connection that carries one request at a time and buffers its response."""

    def __init__(self) -> None:
        self.transport: Any = None
        self.is_open = True
        self._waiter: asyncio.Future[Response] | None = None
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    async def request(self, request: bytes) -> Response:
        """Return the full response. Raises ConnectionResetError if the connection closes first."""
        if not self.is_open:
            raise ConnectionResetError("the connection was closed")
        self._waiter = asyncio.get_running_loop().create_future()
        self.transport.write(request)
        return await self._waiter

    def data_received(self, data: bytes) -> None:
        self._received += data
        parsed = _parse_response(self._received)
        if parsed is not None and self._waiter is not None and not self._waiter.done():
            response, self._received = parsed
            self._waiter.set_result(response)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_open = False
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_exception(
                exc or ConnectionResetError("the node closed the connection")
            )


class SimTransport:
    """A kit `Transport` that keeps one idle connection to each node.

    `on_response` gets "METHOD route" and each response, so that the simulation can fail on a 500.
    """

    def __init__(
        self,
        process: Process,
        *,
        faults: RequestFaults,
        on_response: Callable[[str, Response], None],
    ) -> None:
        self._process = process
        self._faults = faults
        self._on_response = on_response
        self._idle: dict[str, ClientConnection] = {}
        self._duplicates: set[asyncio.Task[None]] = set()

    async def request(
        self,
        method: str,
        url: str,
        *,
        headers: Mapping[str, str],
        body: bytes | None,
        timeout_s: float,
    ) -> Response:
        """Return the node's response, or raise `TransportFailed`."""
        authority, _, path = url.removeprefix("http://").partition("/")
        request = _encode_request(method, f"/{path}", authority, headers, body)
        if method == "POST" and self._process.world.rng.random() < self._faults.stray_ratio:
            self._send_duplicate_later(authority, request)
        route, was_sent = path.partition("?")[0], False
        try:
            async with asyncio.timeout(timeout_s):
                await self._wait_while_hung(route)
                link = await self._get_connection(authority, timeout_s)
                was_sent = True
                response = await self._exchange(link, authority, request)
                await self._wait_while_hung(route)
        except TimeoutError as error:
            message = f"no response within {timeout_s:.3g} s"
            raise TransportFailed(message, was_sent=was_sent, has_timed_out=was_sent) from error
        except OSError as error:
            raise TransportFailed(str(error), was_sent=was_sent) from error
        self._on_response(f"{method} {route}", response)
        return response

    async def _wait_while_hung(self, route: str) -> None:
        while route.endswith(tuple(self._faults.hung)):  # noqa: ASYNC110 - set from another loop
            await asyncio.sleep(HUNG_CHECK_S)

    async def _get_connection(self, authority: str, timeout_s: float) -> ClientConnection:
        idle = self._idle.pop(authority, None)
        if idle is not None and idle.is_open:
            return idle
        host, _, port = authority.partition(":")
        async with asyncio.timeout(min(CONNECT_TIMEOUT_S, timeout_s)):
            _, link = await self._process.loop.create_connection(ClientConnection, host, int(port))
        assert isinstance(link, ClientConnection)
        return link

    async def _exchange(self, link: ClientConnection, authority: str, request: bytes) -> Response:
        try:
            response = await link.request(request)
        except BaseException:
            link.transport.abort()  # a late response must not be matched to the next request
            raise
        if authority in self._idle:
            link.transport.close()
        else:
            self._idle[authority] = link
        return response

    def _send_duplicate_later(self, authority: str, request: bytes) -> None:
        async def again(delay_s: float) -> None:
            await asyncio.sleep(delay_s)
            if not self._faults.stray_ratio:
                return
            with contextlib.suppress(OSError, TimeoutError):
                async with asyncio.timeout(DUPLICATE_DELAY_MAX_S):
                    link = await self._get_connection(authority, DUPLICATE_DELAY_MAX_S)
                    await self._exchange(link, authority, request)

        delay_s = self._process.world.rng.uniform(0.0, DUPLICATE_DELAY_MAX_S)
        task = self._process.loop.create_task(again(delay_s))
        self._duplicates.add(task)
        task.add_done_callback(self._duplicates.discard)

    async def close(self) -> None:
        """Close all connections."""
        for link in self._idle.values():
            link.transport.close()
        self._idle.clear()


def _encode_request(
    method: str, target: str, host: str, headers: Mapping[str, str], body: bytes | None
) -> bytes:
    lines = [f"{method} {target} HTTP/1.1", f"Host: {host}"]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    if body is not None:
        lines.append(f"Content-Length: {len(body)}")
    return "\r\n".join([*lines, "", ""]).encode() + (body or b"")


def _parse_response(received: bytes) -> tuple[Response, bytes] | None:
    """Return the first response and the remaining bytes, or None if it is incomplete."""
    head, separator, rest = received.partition(b"\r\n\r\n")
    if not separator:
        return None
    first, *lines = head.decode("latin-1").split("\r\n")
    status = int(first.split(" ", 2)[1])
    pairs = (line.partition(":") for line in lines)
    headers = {name.lower(): value.strip() for name, _, value in pairs}
    if status in STATUSES_WITHOUT_BODY:
        return Response(status, headers), rest
    size = int(headers["content-length"])  # small responses are never chunked
    if len(rest) < size:
        return None
    return Response(status, headers, rest[:size]), rest[size:]
