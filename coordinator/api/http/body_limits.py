"""Limits the total memory of request and response bodies.

Per-route limits are not enough, because one client can open thousands of connections.
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from aiohttp import web

from coordinator.api.http.problems import ApiError

_RESERVED: Final = web.RequestKey("incoming_bytes", int)


class RequestBudget:
    """Limits the bytes held for unfinished requests whose bodies arrive in several reads."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.bytes = 0

    def reserve(self, request: web.Request, size: int) -> None:
        """Count a chunk, or raise `rate_limited` if it does not fit.

        Only the request with this chunk fails, so a fleet that reconnects all at once still makes
        progress.
        """
        if self.bytes + size > self._bytes_max:
            raise ApiError(
                "rate_limited",
                "too many large requests are in progress; retry later",
                retry_after_s=1.0,
                close_connection=True,
            )
        self.bytes += size
        request[_RESERVED] = request.get(_RESERVED, 0) + size

    def release(self, request: web.Request) -> None:
        """Release everything reserved for a request."""
        self.bytes -= request.get(_RESERVED, 0)


LARGE_BYTES: Final = 256 << 10
"""Responses up to this size are written at once. A connection costs about as much memory."""
CHUNK_BYTES: Final = 64 << 10
"""How much of a large response is handed to the transport at a time."""


class ResponseBudget:
    """Limits the bytes of the large response bodies being sent. A shared body counts once."""

    def __init__(self, bytes_max: int, timeout_s: float) -> None:
        self._bytes_max = bytes_max
        self.timeout_s = timeout_s
        self._readers: dict[int, int] = {}
        self.bytes = 0

    @contextmanager
    def hold(self, body: bytes) -> Iterator[None]:
        """Count a body while it is being sent."""
        key = id(body)  # unique while the body is referenced
        if key not in self._readers:
            self.bytes += len(body)
        self._readers[key] = self._readers.get(key, 0) + 1
        try:
            yield
        finally:
            self._readers[key] -= 1
            if not self._readers[key]:
                del self._readers[key]
                self.bytes -= len(body)

    def make_response(
        self, request: web.Request, body: bytes, status: int, headers: Mapping[str, str]
    ) -> web.Response:
        """Build a response, or raise `rate_limited` if a large body does not fit."""
        if len(body) <= LARGE_BYTES or request.method == "HEAD":
            return web.Response(body=body, status=status, headers=headers)
        is_known = id(body) in self._readers
        if not is_known and self.bytes and self.bytes + len(body) > self._bytes_max:
            raise ApiError("rate_limited", "too many large responses are in progress; retry later")
        return LargeResponse(self, request, body, status, headers)


class LargeResponse(web.Response):
    """A response written in chunks as the client reads. aiohttp would copy it whole per client."""

    def __init__(
        self,
        budget: ResponseBudget,
        request: web.Request,
        body: bytes,
        status: int,
        headers: Mapping[str, str],
    ) -> None:
        super().__init__(body=body, status=status, headers=headers)
        self._budget = budget
        self._http_request = request

    async def write_eof(self, data: bytes = b"") -> None:
        """Send the body, aborting the connection on timeout."""
        if not isinstance(self.body, bytes):  # sent already
            await super().write_eof(data)
            return
        body, self.body = self.body, None  # an idle connection keeps its last response
        try:
            with self._budget.hold(body):
                async with asyncio.timeout(self._budget.timeout_s):
                    for start in range(0, len(body), CHUNK_BYTES):
                        await self.write(body[start : start + CHUNK_BYTES])
        except TimeoutError:
            # The status is already sent, so only an abort can signal a truncated body.
            if self._http_request.transport is not None:
                self._http_request.transport.abort()
            raise ConnectionResetError("the client did not read the response in time") from None
        await web.StreamResponse.write_eof(self)
