"""Forwards requests to the leader, over at most one hop.

Requests travel over the peer link, so a follower can forward whenever it has a leader. The leader's
API port is used if only the API has TLS.
"""

import asyncio
import io
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from functools import cached_property
from typing import Final

import aiohttp
from aiohttp import web
from yarl import URL

from coordinator.api.http.peer_http import LeaderResponse, exchange
from coordinator.api.http.problems import ApiError
from coordinator.consensus import ConsensusNode, Multiplexer
from shard_coordinator._support.secret_values import Secret
from shard_coordinator.network.single_attempt import single_attempt
from shard_coordinator.network.strict_connector import StrictConnector
from shard_coordinator.network.tls_contexts import client_context

HOP_HEADER: Final = "X-Forwarded-By"
"""Names the forwarding node. A request with this header is never forwarded again."""
CALLER_HEADER: Final = "X-Forwarded-Caller"
"""The original client's address, for the audit log."""

CONNECTIONS_MAX: Final = 2048
"""Requests in progress on the leader. Further ones queue until they time out."""
CONNECT_TIMEOUT_S: Final = 1.0
"""Timeout for connecting to the leader. It is short because nodes are close to each other."""
RESPONSE_TIMEOUT_S: Final = 10.0
"""Timeout for the leader's response, on top of the request's own `wait`. It covers the commit (5 s)
and confirmation (2 s) timeouts."""
_BUFFERED_BYTES_MAX: Final = 256 << 10
"""The largest response that is buffered. Larger ones are streamed, to bound memory."""

_REQUEST_HEADERS: Final = (
    "Content-Type",
    "Accept",
    "Accept-Encoding",
    "Idempotency-Key",
    "If-Match",
    "Prefer",
    "Authorization",  # the leader authorizes the caller again
)
_RESPONSE_HEADERS: Final = (
    "Content-Type",
    "Content-Encoding",
    "Vary",
    "ETag",
    "Location",
    "WWW-Authenticate",
    "Retry-After",
    "X-Revision",
    "X-Lease-Seconds",
    "X-Leader-Contact-Seconds",
    "X-Warnings",
)
_READS: Final = frozenset({"GET", "HEAD"})
_NOT_SENT: Final = (
    aiohttp.ClientConnectorError,
    aiohttp.ConnectionTimeoutError,
    ConnectionRefusedError,
)
_FAILED: Final = (aiohttp.ClientError, TimeoutError, ConnectionError, EOFError)


def forwarded_headers(headers: Mapping[str, str], request_id: str) -> dict[str, str]:
    """Return the headers of a client's request that the leader needs."""
    forwarded = {name: headers[name] for name in _REQUEST_HEADERS if name in headers}
    if "Authorization" in forwarded:
        forwarded["Authorization"] = Secret(forwarded["Authorization"])
    forwarded["X-Request-Id"] = request_id
    return forwarded


class Forwarder:
    """Sends requests to the current leader."""

    def __init__(
        self, node: str, consensus: ConsensusNode | None = None, *, is_secured: bool = False
    ) -> None:
        self._node = node
        self._consensus = consensus
        self._slots = asyncio.Semaphore(CONNECTIONS_MAX)
        self._is_secured = is_secured
        self.tls: ssl.SSLContext | None = None
        """Verifies the leader's certificate. None uses the system's CAs."""
        self._session: aiohttp.ClientSession | None = None

    @property
    def streams(self) -> Multiplexer | None:
        """The streams to the leader, if requests can be forwarded over them."""
        consensus = self._consensus
        if consensus is None or (self._is_secured and consensus.config.certificates is None):
            return None  # never resend a token in clear text
        return consensus.leader_streams

    async def close(self) -> None:
        """Close the pool."""
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def forward(
        self,
        request: web.Request,
        leader_url: str,
        body: bytes,
        *,
        request_id: str,
        wait_s: float,
        prepare: Callable[[web.StreamResponse], None],
    ) -> web.StreamResponse:
        """Send a request to the leader and return its response.

        `prepare` adds this node's headers before a response is streamed. Raises `no_leader` if a
        retry is safe, and `outcome_unknown` if a write may have reached the leader.
        """
        headers = forwarded_headers(request.headers, request_id)
        headers[HOP_HEADER] = self._node
        headers[CALLER_HEADER] = request.remote or ""
        method, target = request.method, request.rel_url.raw_path_qs
        deadline_s = asyncio.get_running_loop().time() + wait_s + RESPONSE_TIMEOUT_S
        may_have_written = False
        try:
            async with AsyncExitStack() as stack:
                async with asyncio.timeout_at(deadline_s):
                    await stack.enter_async_context(self._slots)
                    may_have_written = method not in _READS
                    streams = self.streams
                    response = await stack.enter_async_context(
                        self._request_api(method, leader_url + target, headers, body)
                        if streams is None
                        else exchange(streams, method, target, headers, body)
                    )
                return await _relay(request, response, prepare, deadline_s)
        except _NOT_SENT as error:
            raise ApiError("no_leader", f"the leader cannot be reached: {error}") from None
        except _FAILED as error:
            reason = "outcome_unknown" if may_have_written else "no_leader"
            detail = f"the leader did not respond: {str(error) or 'timeout'}"
            raise ApiError(reason, detail) from None

    @asynccontextmanager
    async def _request_api(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes
    ) -> AsyncIterator[LeaderResponse]:
        if self._is_secured and not url.startswith("https://"):
            raise ApiError("no_leader", "cannot forward a TLS request: the leader's API has no TLS")
        async with self._pool().request(
            method,
            URL(url, encoded=True),
            data=io.BytesIO(body) if body else None,  # chunked writes: no copy of large bodies
            headers=headers,
            timeout=aiohttp.ClientTimeout(sock_connect=CONNECT_TIMEOUT_S),
            allow_redirects=False,
            middlewares=None if method in _READS else (single_attempt,),
            ssl=(self.tls or self._system_tls) if url.startswith("https://") else True,
        ) as response:
            chunks = response.content.iter_any()
            yield LeaderResponse(response.status, response.headers, response.content_length, chunks)

    @cached_property
    def _system_tls(self) -> ssl.SSLContext:
        return client_context(None)

    def _pool(self) -> aiohttp.ClientSession:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=StrictConnector(None, limit=CONNECTIONS_MAX),
                cookie_jar=aiohttp.DummyCookieJar(),
                auto_decompress=False,
                skip_auto_headers=("Accept", "Accept-Encoding", "User-Agent", "Content-Type"),
            )
        return self._session


async def _relay(
    request: web.Request,
    response: LeaderResponse,
    prepare: Callable[[web.StreamResponse], None],
    deadline_s: float,
) -> web.StreamResponse:
    headers = {
        name: response.headers[name] for name in _RESPONSE_HEADERS if name in response.headers
    }
    length = response.length
    if request.method == "HEAD" and length is not None:
        return web.Response(
            status=response.status, headers=headers | {"Content-Length": str(length)}
        )
    if response.status in {204, 304} or (length is not None and length <= _BUFFERED_BYTES_MAX):
        async with asyncio.timeout_at(deadline_s):
            body = b"".join([chunk async for chunk in response.chunks])
        return web.Response(status=response.status, headers=headers, body=body)
    stream = web.StreamResponse(status=response.status, headers=headers)
    if length is not None:
        stream.content_length = length
    prepare(stream)
    await stream.prepare(request)
    try:
        async with asyncio.timeout_at(deadline_s):
            async for chunk in response.chunks:
                await stream.write(chunk)
    except _FAILED:
        # The status is already sent, so only an abort can signal a truncated body.
        if request.transport is not None:
            request.transport.abort()
        return stream
    await stream.write_eof()
    return stream
