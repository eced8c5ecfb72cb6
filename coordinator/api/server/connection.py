"""One HTTP connection with timeouts and size limits, built on aiohttp's public API.

Limits how long a client may take to send a header and to read a response, and rejects malformed
requests. `aiohttp_internals` adds the fast path in a subclass.
"""

import asyncio
from collections.abc import Awaitable
from typing import Any, Final, cast

import msgspec
from aiohttp import StreamReader, hdrs, web

from coordinator.api.auth.proxies import TrustedProxies
from coordinator.api.http.problems import PROBLEM_TYPE, PROBLEMS, Problem
from coordinator.api.http.reserve import IN_RESERVE
from coordinator.api.server.slot import ConnectionEvents
from coordinator.config.settings import LimitSettings

KEEPALIVE_S: Final = 75.0
"""The idle timeout, longer than any heartbeat interval in use."""
LINGER_S: Final = 2.0
"""How long a connection stays open after its body is rejected, so the client can read the error."""
LINGER_BYTES: Final = 64 << 10
"""How much of a rejected body is discarded to keep the connection usable. It equals the default
body limit. Reading 2 MiB would cost more than serving a valid request."""
HEADER_BYTES_MAX: Final = 32 << 10
"""The limit for an incomplete header. The kit sends under 2 KiB; proxies and browsers add a few.
aiohttp limits a header that arrives in one read to `HEADERS_MAX` fields of 8 KiB."""
HEADERS_MAX: Final = 64

_STRIKE_STATUSES: Final = frozenset({400, 401, 413, 429})
"""Statuses that count toward throttling an address. Well-behaved clients rarely get them."""


def install_hooks(server: web.Server, proxies: TrustedProxies) -> None:
    """Make a server report each request to its `HttpConnection`, and validate `Expect`."""
    make_request, handle = server.request_factory, server.request_handler

    def request_factory(*args: Any, **kwargs: Any) -> web.BaseRequest:
        request = make_request(*args, **kwargs)
        cast("HttpConnection", request.protocol).request_started(request)
        return proxies.resolve(request)

    async def reject(request: web.BaseRequest) -> web.StreamResponse:
        return request.protocol.handle_error(request, 400)

    def request_handler(request: web.BaseRequest) -> Awaitable[web.StreamResponse]:
        # aiohttp's own 417 bypasses authentication and throttling, and some values make it log a
        # traceback.
        if request.headers.get(hdrs.EXPECT, "").lower() not in {"", "100-continue"}:
            return reject(request)
        return handle(request)

    server.request_factory, server.request_handler = request_factory, request_handler


class HttpConnection(web.RequestHandler):
    """aiohttp's connection handler, with the timeouts that it lacks."""

    __slots__ = (
        "_header_bytes",
        "_header_timer",
        "_is_handling",
        "_limits",
        "_slot",
        "_write_timer",
    )

    def __init__(self, server: web.Server, slot: ConnectionEvents, limits: LimitSettings) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            keepalive_timeout=KEEPALIVE_S,
            lingering_time=0.0,  # aiohttp would read without a size limit: see `_linger`
            max_headers=HEADERS_MAX,
            auto_decompress=False,  # compressed bodies are refused, never unpacked
            access_log=None,  # type: ignore[arg-type]  # None disables it, as in AppRunner
        )
        self._slot = slot
        self._limits = limits
        self._header_bytes = 0
        self._header_timer: asyncio.TimerHandle | None = None
        self._write_timer: asyncio.TimerHandle | None = None
        self._is_handling = False
        """True from a request's complete header until its response is sent and its body read."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the timeout for the first header."""
        super().connection_made(transport)
        self._begin_header()

    def data_received(self, data: bytes) -> None:
        """Parse the bytes, and enforce the header's size limit and timeout."""
        if not self._is_handling:
            self._header_bytes += len(data)
        super().data_received(data)
        if self._header_bytes:
            # If the header is complete, aiohttp's task runs first and calls `request_started`.
            asyncio.get_running_loop().call_soon(self._check_header)

    def request_started(self, request: web.BaseRequest) -> None:
        """Stop the header timeout: aiohttp has parsed a complete header."""
        self._is_handling = True
        self._end_header()
        self._slot.on_request()
        if self._slot.is_in_reserve:
            request[IN_RESERVE] = True

    def _check_header(self) -> None:
        if not self._header_bytes or self.transport is None:
            return
        if self._header_bytes > HEADER_BYTES_MAX:
            self._strike_and_abort()
        elif self._header_timer is None:
            self._begin_header()

    def connection_lost(self, exc: BaseException | None) -> None:
        """Cancel the timers and free the slot."""
        super().connection_lost(exc)
        for timer in (self._header_timer, self._write_timer):
            if timer is not None:
                timer.cancel()
        self._slot.on_closed()

    def pause_writing(self) -> None:
        """Start the write timeout: the client is not reading its response."""
        super().pause_writing()
        self._write_timer = asyncio.get_running_loop().call_later(
            self._limits.answer_timeout_s, self._strike_and_abort
        )

    def resume_writing(self) -> None:
        """Cancel the write timeout."""
        super().resume_writing()
        if self._write_timer is not None:
            self._write_timer.cancel()
            self._write_timer = None

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond 400 to malformed HTTP and close the connection.

        Nothing is logged: any client could fill the disk, and the parser's message quotes its
        input.
        """
        if status != 400:
            return super().handle_error(request, status, exc, message)
        if exc is not None:
            exc.__traceback__ = None  # breaks a reference cycle with the connection
        problem = Problem(
            type="/problems/invalid",
            title=PROBLEMS["invalid"].title,
            status=status,
            detail="malformed HTTP request",
            instance="",
            reason="invalid",
        )
        response = web.Response(
            body=msgspec.json.encode(problem),
            status=status,
            headers={"Content-Type": PROBLEM_TYPE},
        )
        response.force_close()
        return response

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Send the response, then deal with any unread request body."""
        if self._slot.is_in_reserve:
            resp.force_close()
        result = await super().finish_response(request, resp, start_time)
        self._response_sent(resp)
        if isinstance(resp, web.Response):
            resp.body = None  # aiohttp keeps the last response while the connection is open
        if isinstance(resp, web.HTTPException):
            resp.__traceback__ = None  # breaks a reference cycle with the request
        has_unread_body = not request.content.is_eof()
        if resp.status in _STRIKE_STATUSES or (has_unread_body and not resp.keep_alive):
            self._slot.on_strike()
        if has_unread_body:
            await self._linger(request.content, is_last=not resp.keep_alive)
        self._is_handling = False
        self._slot.on_idle()
        return result

    def _response_sent(self, response: web.StreamResponse) -> None:
        """Hook for subclasses, called before the rest of an unread body is discarded."""

    async def _linger(self, body: StreamReader, *, is_last: bool) -> None:
        """Discard a short remaining body, or stop reading and close after `LINGER_S`.

        Closing at once would reset the connection, and the client would lose the response.
        """
        if not is_last and await self._discard_body(body):
            return
        transport = self.transport
        if transport is None or transport.is_closing():
            return
        body.read_nowait()  # frees the buffer
        transport.pause_reading()
        if transport.can_write_eof():
            transport.write_eof()
        self._slot.on_linger()
        await asyncio.sleep(LINGER_S)
        self.abort()

    async def _discard_body(self, body: StreamReader) -> bool:
        size = 0
        try:
            async with asyncio.timeout(LINGER_S):
                while size <= LINGER_BYTES and not body.at_eof():
                    size += len(await body.readany())
        except TimeoutError, web.RequestPayloadError:
            return False
        return body.at_eof()

    @property
    def has_unsent_data(self) -> bool:
        """Whether `abort` would cut a response."""
        return self.transport is not None and self.transport.get_write_buffer_size() > 0

    def abort(self) -> None:
        """Close the connection without flushing."""
        transport: Any = self.transport
        if transport is not None:
            transport.abort()

    def _strike_and_abort(self) -> None:
        self._slot.on_strike()
        self.abort()

    def _begin_header(self) -> None:
        self._header_timer = asyncio.get_running_loop().call_later(
            self._limits.header_timeout_s, self._strike_and_abort
        )

    def _end_header(self) -> None:
        if self._header_timer is not None:
            self._header_timer.cancel()
            self._header_timer = None
        self._header_bytes = 0
