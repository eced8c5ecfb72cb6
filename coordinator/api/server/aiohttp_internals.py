"""Connects the fast path to aiohttp. No other module uses aiohttp's private names.

Patch releases of aiohttp rename these names, so the listener calls `check_internals` at start and
uses a plain `HttpConnection` if the check fails. The node then works, but requests cost more CPU.
It logs `aiohttp_unsupported`, and `shardctl cluster status -o wide` shows `has_fast_path` as false.

To give a new release the fast path, add it to `TESTED_RELEASES` and the lock file, then run
`tests/api` and `tests/hostile`. `pytest tests/api --public-aiohttp` tests the server without it.
"""

import logging
from collections.abc import Callable, Sequence
from typing import Any, Final

import aiohttp
from aiohttp import EMPTY_PAYLOAD, StreamReader, web
from aiohttp.http import RawRequestMessage

from coordinator.api.server.connection import HttpConnection
from coordinator.api.server.fast_path import FastPath, PendingRequest
from coordinator.api.server.header_cache import CachedHeader, Payload, RepeatedRequest
from coordinator.api.server.slot import ConnectionSlot
from coordinator.config.settings import LimitSettings

log = logging.getLogger("coordinator.api")

TESTED_RELEASES: Final = ("3.14.4", "3.14.5")
"""The releases that get the fast path. A new one must pass tests/api and tests/hostile."""
HANDLER_NAMES: Final = (
    "_buffer_paused",
    "_close",
    "_handler_waiter",
    "_loop",
    "_messages",
    "_next_keepalive_close_time",
    "_parser",
    "_pause_reading_for_buffer",
    "_paused",
    "_process_keepalive",
    "_request_count",
    "_request_in_progress",
    "_resume_reading_for_buffer",
    "_waiter",
)
"""The private attributes of `web.RequestHandler` used here."""
PARSER_NAMES: Final = ("feed_data", "message_consumed", "pause_reading", "set_upgraded")
"""The methods of its `_parser` used here."""


def check_internals(server: web.Server) -> bool:
    """Return whether `FastConnection` works with the installed aiohttp; log a warning if not.

    An untested release fails even if it has every name, because their meaning may have changed.
    """
    handler = server()
    parser = getattr(handler, "_parser", None)
    missing = [name for name in HANDLER_NAMES if not hasattr(handler, name)]
    missing += [f"_parser.{name}" for name in PARSER_NAMES if not hasattr(parser, name)]
    handler.connection_lost(None)  # breaks the reference cycle between handler and parser
    if not missing and aiohttp.__version__ in TESTED_RELEASES:
        return True
    log.warning(
        "aiohttp_unsupported installed=%s supported=%s missing=%s advice=%s",
        aiohttp.__version__,
        ",".join(TESTED_RELEASES),
        ",".join(missing) or "none",
        "the fast path is off, so heartbeats and lookups use more CPU; install a supported aiohttp",
    )
    return False


class InterceptingParser:
    """Wraps aiohttp's parser and offers a request that arrived alone to the fast path first."""

    def __init__(self, parser: Any, take: Callable[[Any, Payload], bool]) -> None:
        self._wrapped = parser
        self._take = take
        self._cached_header: CachedHeader | None = None
        """The last request's header, if the fast path took that request and the parser has seen
        nothing since."""
        self.message_consumed = parser.message_consumed
        self.set_upgraded = parser.set_upgraded
        self.pause_reading = parser.pause_reading

    def feed_data(self, data: bytes) -> tuple[Sequence[Any], bool, bytes]:
        """Parse as aiohttp does, leaving out a request that the fast path took."""
        cached = self._cached_header
        if cached is not None:
            repeated = cached.match(data)
            if repeated is not None and self._take(cached.message, repeated):
                return (), False, b""
            self._cached_header = None
        parsed: tuple[Sequence[Any], bool, bytes] = self._wrapped.feed_data(data)
        messages, is_upgraded, tail = parsed
        if len(messages) == 1 and not is_upgraded and self._take(*messages[0]):
            self._wrapped.message_consumed()
            if messages[0][1] is not EMPTY_PAYLOAD:
                self._cached_header = CachedHeader.from_read(messages[0][0], data)
            return (), False, tail
        return parsed

    def parse(self, request: RepeatedRequest) -> tuple[RawRequestMessage, StreamReader]:
        """Parse the fast path's last request, which bypassed the parser when it arrived."""
        ((message, payload),), _, _ = self._wrapped.feed_data(request.data)
        return message, payload


class FastConnection(HttpConnection):
    """A connection that responds without a task when no earlier request is pending."""

    __slots__ = ("_fast_path", "_finished", "_held", "_pending")

    def __init__(
        self, server: web.Server, slot: ConnectionSlot, limits: LimitSettings, fast_path: FastPath
    ) -> None:
        super().__init__(server, slot, limits)
        self._fast_path: FastPath | None = fast_path
        self._finished = 0
        """How many of the requests given to aiohttp (`_request_count`) have had their response."""
        self._pending: tuple[PendingRequest, RawRequestMessage] | None = None
        self._held = b""
        """Pipelined bytes that arrived while a request was waiting."""
        self._parser: Any = InterceptingParser(self._parser, self._take)

    def data_received(self, data: bytes) -> None:
        """Parse the bytes, or buffer them while a request awaits a leadership confirmation."""
        if self._pending is not None:
            if self._pending[0].is_short:
                self._hold(data)
                return
            # Hand the long poll to aiohttp. Pausing reads until it ends would hide a disconnect.
            self._pending[0].subscription.forget()
            self.respond(None)
        super().data_received(data)

    def connection_lost(self, exc: BaseException | None) -> None:
        """Cancel the waiting request, if any."""
        if self._pending is not None:
            self._pending[0].subscription.forget()
            self._pending = None
        super().connection_lost(exc)

    def close(self) -> None:
        """Accept no more requests, and close after the current one.

        aiohttp's task keeps running while a request waits, because it may have to handle it.
        """
        if self._pending is None:
            super().close()
        else:
            self._close = True

    def respond(self, response: bytes | None) -> None:
        """Send the waiting request's response; with None, pass the request to aiohttp."""
        if self._pending is None:
            return  # the connection is closed
        (pending, message), self._pending = self._pending, None
        if response is None:
            self._pass_to_aiohttp(pending, message)
        else:
            self._write(response)
            self._next_keepalive_close_time = self._loop.time() + self.keepalive_timeout
            self._request_in_progress = False
            if self._handler_waiter is not None and not self._handler_waiter.done():
                self._handler_waiter.set_result(None)
            if self._close:
                super().close()
        held, self._held = self._held, b""
        self.resume_input()
        if held:
            self.data_received(held)

    def respond_soon(self, response: bytes | None) -> None:
        """Call `respond` in the next iteration of the event loop.

        One leadership confirmation releases many requests. Building all responses and then writing
        them takes a sixth less time than a system call after each.
        """
        self._loop.call_soon(self.respond, response)

    def pause_input(self) -> None:
        """Pause reading."""
        if not self._buffer_paused:
            self._pause_reading_for_buffer()

    def resume_input(self) -> None:
        """Resume reading, if the connection is still open."""
        if self._buffer_paused:
            self._resume_reading_for_buffer()

    def _take(self, message: Any, payload: Payload) -> bool:
        """Offer a request to the fast path, and return whether it was taken."""
        if self._finished != self._request_count or self._paused or self._fast_path is None:
            return False
        self._slot.on_request()
        if self._slot.is_in_reserve:
            return False
        result = self._fast_path.take(message, payload, self)
        if result is None:
            return False
        self._end_header()
        self._next_keepalive_close_time = self._loop.time() + self.keepalive_timeout
        if isinstance(result, bytes):
            self._write(result)
        else:
            self._pending = result, message
            self._request_in_progress = True  # a shutdown waits for it
        return True

    def _response_sent(self, response: web.StreamResponse) -> None:
        self._finished += 1
        if not response.keep_alive:
            self._fast_path = None  # no later request gets a response

    def _process_keepalive(self) -> None:
        """Close an idle connection. One with a waiting request is not idle."""
        if self._pending is not None:
            self._next_keepalive_close_time = self._loop.time() + self.keepalive_timeout
        super()._process_keepalive()

    def _pass_to_aiohttp(self, pending: PendingRequest, message: RawRequestMessage) -> None:
        payload, body = pending.payload, pending.ctx.payload
        if isinstance(payload, RepeatedRequest):
            message, payload = self._parser.parse(payload)
        elif body:  # the fast path consumed the body: restore it
            payload = StreamReader(self, len(body) + 1, loop=self._loop)
            payload.feed_data(body)
            payload.feed_eof()
        self._request_count += 1
        self._messages.append((message, payload))
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def _write(self, response: bytes) -> None:
        if self.transport is not None:
            self.transport.write(response)
            self._slot.on_idle()

    def _hold(self, data: bytes) -> None:
        """Keep pipelined bytes and pause reading, so that at most one read is buffered."""
        if data:  # aiohttp passes b"" after a body was read, which is not worth two system calls
            self._held += data
            self.pause_input()
