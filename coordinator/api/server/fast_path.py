"""Serves heartbeats, lookups and long polls without an aiohttp task, request or response object.

Those objects are most of the cost of such a request. The fast path runs the route's `SharedHandler`
and writes the response itself, but only a 200 or a 304. Wherever a method here returns None, the
ordinary path (`Pipeline`) handles the request from the start, so errors are reported in one place.
The exception is a relayed request with an unknown outcome, which must not be started again.

These requests always take the ordinary path:

- Those with a client certificate or a rate-limited token.
- Those with percent-encoding (except a cursor's colon), `Origin`, `Expect`, or a body that did not
  arrive with the header.
- Those behind another request on their connection.
- An unknown executor's heartbeat, which would otherwise need two leadership confirmations.
"""

import logging
import re
import time
from collections.abc import Callable, Mapping, Sequence
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Final, Protocol

from aiohttp import EMPTY_PAYLOAD, HttpVersion11, hdrs
from aiohttp.http import SERVER_SOFTWARE, RawRequestMessage
from msgspec import Struct

from coordinator.api.dispatch.context import NO_QUERY, AppContext, BaseContext
from coordinator.api.dispatch.parameters import wants_linearizable
from coordinator.api.dispatch.route import LeaderForwarding, Route
from coordinator.api.dispatch.router import PathTemplate
from coordinator.api.dispatch.shared import EncodedReply, Reply, SharedHandler, Wait
from coordinator.api.http.body_limits import LARGE_BYTES
from coordinator.api.http.encoding import JSON, MSGPACK, encode
from coordinator.api.http.forward import HOP_HEADER, forwarded_headers
from coordinator.api.http.peer_http import HOST
from coordinator.api.http.problems import PROBLEM_TYPE, ApiError
from coordinator.api.http.request_ids import HEADER as ID_HEADER
from coordinator.api.http.request_ids import RequestIds
from coordinator.api.server import relay
from coordinator.api.server.header_cache import Payload, RepeatedRequest
from coordinator.consensus import ConsensusError, Multiplexer
from coordinator.leader.heartbeats import ConfirmedTerm

log = logging.getLogger("coordinator.api")

UNSUPPORTED_HEADERS: Final = (hdrs.ORIGIN, hdrs.EXPECT, hdrs.CONTENT_ENCODING)
PATHS_MAX: Final = 4_096
"""Parsed paths to cache. Each executor keeps sending the same two."""
QUERIES_MAX: Final = 64
"""Parsed queries to cache per route. All routers send the same query until the next change."""
TARGET_CHARS_MAX: Final = 640
"""The longest path and query accepted, which bounds the caches to a few MB."""
_UNESCAPED_QUERY: Final = re.compile(r"[A-Za-z0-9._:@=&-]*")


class Responder(Protocol):
    """The connection on which a pending request arrived."""

    def respond(self, response: bytes | None) -> None:
        """Send the response or, given None, pass the request to the ordinary path."""

    def respond_soon(self, response: bytes | None) -> None:
        """Call `respond` in the next iteration of the event loop."""

    def pause_input(self) -> None:
        """Pause reading."""

    def resume_input(self) -> None:
        """Resume reading, if the connection is still open."""


class Subscription(Protocol):
    """A registered callback that ends a wait."""

    def forget(self) -> None:
        """Cancel the callback."""


class PendingRequest(Struct):
    """A request that is waiting for a leadership confirmation, the leader or a change.

    The callback must not refer to this object: a reference cycle would keep the body in memory
    until a garbage collection, or much longer once frozen by `gc_tuning`.
    """

    ctx: BaseContext
    payload: Payload
    subscription: Subscription
    is_short: bool
    """Whether the wait is short enough to leave pipelined requests unread."""


class FastRoute:
    """A route with a `SharedHandler`, prepared for matching."""

    def __init__(self, route: Route, handler: SharedHandler) -> None:
        self.route = route
        self.handle = handler.handle
        self.template = PathTemplate(route.path)
        self.decode = route.make_decoder()
        self._parameters = {parameter.name: parameter for parameter in route.parameters}
        self.parse_query = lru_cache(QUERIES_MAX)(self._parse_query)

    def _parse_query(self, text: str) -> Mapping[str, str] | None:
        """Return the parameters, or None if they are invalid or need decoding."""
        text = text.replace("%3A", ":")  # most clients escape the colon of a cursor
        if not _UNESCAPED_QUERY.fullmatch(text):
            return None
        query: dict[str, str] = {}
        for pair in text.split("&"):
            name, equals, value = pair.partition("=")
            parameter = self._parameters.get(name)
            if parameter is None or not equals or name in query or parameter.error_for(value):
                return None
            query[name] = value
        return query


class FastPath:
    """Matches, authorizes and answers the fast-path requests of a node."""

    def __init__(self, app: AppContext, routes: Sequence[Route], request_ids: RequestIds) -> None:
        self._app = app
        self._request_ids = request_ids
        self._routes: dict[tuple[str, int, str], FastRoute] = {}
        for route in routes:
            if isinstance(route.handler, SharedHandler):
                parts = route.path.split("/")
                key = (route.method, len(parts), parts[-1])
                if key in self._routes:
                    raise ValueError(f"ambiguous fast-path route: {route.method} {route.path}")
                self._routes[key] = FastRoute(route, route.handler)
        self._match = lru_cache(PATHS_MAX)(self._match_path)
        self._cluster_headers: Mapping[str, str] = {}
        self._cluster_lines = ""
        self._relays: dict[Multiplexer, relay.RelayClient] = {}
        """The relay to each node that has been the leader."""

    def take(
        self, message: RawRequestMessage, payload: Payload, connection: Responder
    ) -> bytes | PendingRequest | None:
        """Return the response, a request that will be answered through `connection`, or None."""
        if len(message.path) > TARGET_CHARS_MAX:
            return None
        raw_path, _, raw_query = message.path.partition("?")
        match = self._match(message.method, raw_path)
        if match is None:
            return None
        target, path = match
        query = target.parse_query(raw_query) if raw_query else NO_QUERY
        if query is None or not _is_simple(message, payload, has_body=target.decode is not None):
            return None
        app, route, headers = self._app, target.route, message.headers
        needs_leader = route.leader is LeaderForwarding.REQUIRED or wants_linearizable(query)
        caller = app.access.try_authorize(message.method, headers, path, route)
        if caller is None:
            return None
        now, is_msgpack = app.clock.monotonic(), route.responds_in_msgpack(headers)
        ctx = BaseContext(
            app, path, query, headers, caller, now, target.decode, is_msgpack, b"", None
        )
        if needs_leader:
            return self._involve_leader(target, ctx, payload, connection, message.path)
        result = self._run(target, ctx)
        if isinstance(result, Wait):
            return self._start_poll(target, ctx, payload, connection, result)
        return result

    def _match_path(self, method: str, text: str) -> tuple[FastRoute, Mapping[str, str]] | None:
        """Return the route and its variables, unless the path needs decoding or normalizing."""
        parts = text.split("/")
        target = self._routes.get((method, len(parts), parts[-1]))
        if target is None or "%" in text or "#" in text or "/." in text:
            return None
        path = target.template.variables(parts)
        return None if path is None else (target, path)

    def serve_relayed(
        self,
        method: str,
        raw_path: str,
        headers: Mapping[str, str],
        body: bytes,
        respond: Callable[[bytes | None], None],
    ) -> bool:
        """Authorize and start a follower's request, and return whether `respond` will be called."""
        app = self._app
        match = self._match(method, raw_path) if len(raw_path) <= TARGET_CHARS_MAX else None
        if match is None or not app.leader.is_leading:
            return False
        target, path = match
        caller = app.access.try_authorize(method, headers, path, target.route)
        if caller is None:
            return False
        now, is_msgpack = app.clock.monotonic(), target.route.responds_in_msgpack(headers)
        ctx = BaseContext(
            app, path, NO_QUERY, headers, caller, now, target.decode, is_msgpack, b"", None
        )
        return self._confirm_leadership(target, ctx, RepeatedRequest(body, 0), respond) is not None

    def _involve_leader(
        self,
        target: FastRoute,
        ctx: BaseContext,
        payload: Payload,
        connection: Responder,
        raw_path: str,
    ) -> PendingRequest | None:
        """Confirm this node's leadership or, on a follower, relay a write or confirm a read."""
        if self._app.leader.is_leading:
            return self._confirm_leadership(target, ctx, payload, connection.respond_soon)
        if target.route.leader is LeaderForwarding.REQUIRED:
            return self._relay(target.route, ctx, payload, connection, raw_path)

        def on_done(is_current: bool) -> None:  # noqa: FBT001 - a callback
            connection.respond_soon(self._resume(target, ctx, payload) if is_current else None)

        read = self._app.store.consensus.when_current(on_done)
        return None if read is None else PendingRequest(ctx, payload, read, is_short=True)

    def _relay(
        self, route: Route, ctx: BaseContext, payload: Payload, connection: Responder, raw_path: str
    ) -> PendingRequest | None:
        is_large = int(ctx.headers.get(hdrs.CONTENT_LENGTH, 0)) > relay.BODY_BYTES_MAX
        if is_large or ctx.query or HOP_HEADER in ctx.headers:
            return None
        client = self._relay_client()
        if client is None or client.is_full:
            return None
        headers = forwarded_headers(ctx.headers, self._request_ids.assign(ctx.headers))
        headers["Host"] = HOST
        ctx.headers, ctx.payload = headers, payload.read_nowait()

        def on_response(response: bytes | ConnectionError | None) -> None:
            if isinstance(response, ConnectionError):
                response = self._render_unknown_outcome(route, ctx, response)
            elif response is not None:
                self._count(route, ctx, 200)
            connection.respond(response)

        sent = client.request(route.method, raw_path, headers, ctx.payload, on_response)
        return PendingRequest(ctx, payload, sent, is_short=True)

    def _relay_client(self) -> relay.RelayClient | None:
        streams = self._app.forwarder.streams
        if streams is None:
            return None
        client = self._relays.get(streams)
        if client is None or client.stream.is_closing():
            self._relays = {
                link: other for link, other in self._relays.items() if not other.stream.is_closing()
            }
            client = self._relays[streams] = relay.RelayClient()
            streams.open(relay.SERVICE, client)
        return client

    def _confirm_leadership(
        self,
        target: FastRoute,
        ctx: BaseContext,
        payload: Payload,
        respond: Callable[[bytes | None], None],
    ) -> PendingRequest | None:
        batch_delay_s = target.route.batch_delay_s
        delay_s = 0.0 if batch_delay_s is None else batch_delay_s(self._app, ctx.path)
        if delay_s is None:
            return None

        def on_confirmed(confirmed: ConfirmedTerm | None) -> None:
            ctx.confirmed = confirmed
            respond(None if confirmed is None else self._resume(target, ctx, payload))

        try:
            confirmation = self._app.leader.when_confirmed(on_confirmed, delay_s)
        except ConsensusError:
            return None
        return PendingRequest(ctx, payload, confirmation, is_short=True)

    def _start_poll(
        self,
        target: FastRoute,
        ctx: BaseContext,
        payload: Payload,
        connection: Responder,
        wait: Wait,
    ) -> PendingRequest | None:
        if wait.wait_s <= 0.0:
            return None

        def on_done(has_changed: bool) -> None:  # noqa: FBT001 - a callback
            response = self._finish_poll(target, ctx, wait, has_changed=has_changed)
            connection.respond(response)
            watches = self._app.store.watches
            if response is not None and watches.defer(wait.topic, connection.resume_input):
                connection.pause_input()

        try:
            poll = self._app.polls.begin(wait.topic, wait.revision, wait.wait_s, on_done)
        except ApiError:
            return None
        return PendingRequest(ctx, payload, poll, is_short=False)

    def _finish_poll(
        self, target: FastRoute, ctx: BaseContext, wait: Wait, *, has_changed: bool
    ) -> bytes | None:
        route = target.route
        try:
            # A token revoked during the wait does not even get a 304.
            if self._app.access.try_authorize(route.method, ctx.headers, ctx.path, route) is None:
                return None
            if has_changed:
                return self._resume(target, ctx, EMPTY_PAYLOAD)
            return self._render_not_modified(route, ctx, wait)
        except Exception as error:  # noqa: BLE001 - the ordinary path reports it
            self._log_unexpected(route, ctx, error)
            return None

    def _resume(self, target: FastRoute, ctx: BaseContext, payload: Payload) -> bytes | None:
        """Run the handler after a wait. A second wait is left to the ordinary path."""
        if target.decode is not None:
            ctx.payload = payload.read_nowait()
            if len(ctx.payload) > target.route.body_bytes_max:
                return None
        result = self._run(target, ctx)
        return None if isinstance(result, Wait) else result

    def _run(self, target: FastRoute, ctx: BaseContext) -> bytes | Wait | None:
        try:
            result = target.handle(ctx)
            if isinstance(result, (Reply, EncodedReply)):
                return self._render_ok(target.route, ctx, result)
        except Exception as error:  # noqa: BLE001 - the ordinary path reports it
            self._log_unexpected(target.route, ctx, error)
            return None
        return result if isinstance(result, Wait) else None

    def _log_unexpected(self, route: Route, ctx: BaseContext, error: Exception) -> None:
        if not isinstance(error, ApiError | ConsensusError):
            request_id = self._request_ids.assign(ctx.headers)
            log.error(
                "express_failed request_id=%s route=%s", request_id, route.path, exc_info=error
            )

    def _render_ok(
        self, route: Route, ctx: BaseContext, reply: Reply | EncodedReply
    ) -> bytes | None:
        if isinstance(reply, Reply):
            body = encode(reply.record, as_msgpack=ctx.is_msgpack)
            content = f"Content-Type: {MSGPACK if ctx.is_msgpack else JSON}\r\n"
        else:
            body, content = reply.body, _header_lines(reply.headers)
        if len(body) > LARGE_BYTES:
            return None  # the ordinary path streams it with backpressure
        namespace = reply.namespace
        freshness = "" if namespace is None else _header_lines(self._app.freshness(namespace))
        header = (
            f"HTTP/1.1 200 OK\r\n{content}{freshness}"
            f"Content-Length: {len(body)}\r\n{self._common_headers(ctx)}"
        )
        self._count(route, ctx, 200)
        return header.encode() + body

    def _count(self, route: Route, ctx: BaseContext, status: int) -> None:
        stats = self._app.store.stats
        stats.responses[route.path, status] += 1
        if "wait" not in ctx.query:  # a long poll's duration is not latency
            stats.record_duration(route.path, stats.monotonic() - ctx.received_at)

    def _render_unknown_outcome(self, route: Route, ctx: BaseContext, cause: Exception) -> bytes:
        error = ApiError("outcome_unknown", f"the leader did not respond: {cause}")
        body = error.encode(request_id=ctx.headers[ID_HEADER], leader=self._app.leader_url)
        status = HTTPStatus(error.kind.status)
        self._count(route, ctx, status.value)
        return (
            f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {PROBLEM_TYPE}\r\n"
            f"{_header_lines(error.headers)}Content-Length: {len(body)}\r\n"
            f"{self._common_headers(ctx)}"
        ).encode() + body

    def _render_not_modified(self, route: Route, ctx: BaseContext, wait: Wait) -> bytes:
        freshness = _header_lines(self._app.freshness(wait.namespace))
        self._app.store.stats.responses[route.path, 304] += 1
        return f"HTTP/1.1 304 Not Modified\r\n{freshness}{self._common_headers(ctx)}".encode()

    def _common_headers(self, ctx: BaseContext) -> str:
        """Return the headers of every response, and the blank line after them."""
        headers = self._app.cluster_headers
        if headers is not self._cluster_headers:
            self._cluster_headers, self._cluster_lines = headers, _header_lines(headers)
        return (
            f"{ID_HEADER}: {self._request_ids.assign(ctx.headers)}\r\n{self._cluster_lines}"
            f"Date: {_http_date(int(time.time()))}\r\nServer: {SERVER_SOFTWARE}\r\n\r\n"
        )


def _is_simple(message: RawRequestMessage, payload: Payload, *, has_body: bool) -> bool:
    """Return whether a request is complete and uses no HTTP feature that the fast path lacks."""
    if (
        message.version != HttpVersion11
        or message.should_close
        or message.upgrade
        or message.chunked
        or not payload.is_eof()
        or (payload is EMPTY_PAYLOAD) is has_body
    ):
        return False
    return not any(map(message.headers.__contains__, UNSUPPORTED_HEADERS))


@lru_cache(1)
def _http_date(unix_s: int) -> str:
    return formatdate(unix_s, usegmt=True)


def _header_lines(headers: Mapping[str, str]) -> str:
    lines = ""
    for name, value in headers.items():  # twice as fast as a generator for two or three headers
        lines += f"{name}: {value}\r\n"
    return lines
