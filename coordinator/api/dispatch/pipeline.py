"""The ordinary request path: authorize, validate, read the body, forward or call the handler.

Every request goes this way unless `api.server.fast_path` answers it first.
"""

import asyncio
import re
from collections.abc import Awaitable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from aiohttp import hdrs, web

from coordinator import logs
from coordinator.api.auth.access import AccessControl
from coordinator.api.dispatch.context import NO_QUERY, AppContext, RequestContext
from coordinator.api.dispatch.parameters import wants_linearizable
from coordinator.api.dispatch.route import Handler, LeaderForwarding, Parameter, Route
from coordinator.api.dispatch.router import PathHandler
from coordinator.api.dispatch.shared import SharedHandler
from coordinator.api.http.body_limits import RequestBudget
from coordinator.api.http.cors import cors_headers, preflight
from coordinator.api.http.dry_run_body import asks_for_dry_run
from coordinator.api.http.forward import HOP_HEADER
from coordinator.api.http.problems import PROBLEM_TYPE, ApiError, invalid
from coordinator.api.http.query import boolean, idempotency_key, wait_s
from coordinator.api.http.request_ids import HEADER as ID_HEADER
from coordinator.api.http.request_ids import RequestIds
from coordinator.api.http.reserve import IN_RESERVE, lend_reserve
from coordinator.consensus import (
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ProbeTimeout,
    TooLarge,
)
from shard_coordinator.wire.protocol import FieldProblem

log = logs.LimitedLogger("coordinator.api", logs.RATE_LIMITER)

REQUEST_ID: Final = web.RequestKey("request_id", str)
EXTRA_TIMEOUT_S: Final = web.RequestKey("extra_timeout_s", float)
_WARNING: Final = web.RequestKey("warning", str)
_NOT_FORWARDED: Final = (
    "this response lacks health and loads: a follower cannot forward a request with a client"
    " certificate; connect to the leader"
)
_TRACE_PARENT: Final = re.compile(r"[0-9a-f]{2}-([0-9a-f]{32})-[0-9a-f]{16}-[0-9a-f]{2}")
_FLEET: Final = frozenset({"executor", "router"})
_CONSENSUS_ERRORS: Final = (NotLeader, OutcomeUnknown, Overloaded, ProbeTimeout, TooLarge)


class Pipeline:
    """Wraps handlers in the steps that all routes share.

    aiohttp middleware would add two coroutines to every request.
    """

    def __init__(self, app: AppContext) -> None:
        self._app = app
        self.request_ids = RequestIds()
        self._request_budget = RequestBudget(app.settings.limits.body_bytes)

    def bind(self, route: Route) -> PathHandler:
        """Return the complete handler for a route."""
        serve = self._build_handler(route)
        if route.audience in _FLEET:
            serve = partial(self._serve_fleet, serve)
        return self.wrap(serve, route.path)

    def _serve_fleet(
        self, serve: PathHandler, request: web.Request, path: Mapping[str, str]
    ) -> Awaitable[web.StreamResponse]:
        if IN_RESERVE in request:
            return lend_reserve(self._app.polls.budget, partial(serve, request, path))
        return serve(request, path)

    def wrap(self, handler: PathHandler, name: str) -> PathHandler:
        """Add request ids, error responses, common headers and metrics to a handler."""
        stats = self._app.store.stats
        responses, monotonic = stats.responses, stats.monotonic
        assign_id, leader = self.request_ids.assign, self._app.leader

        async def handle(request: web.Request, path: Mapping[str, str]) -> web.StreamResponse:
            request[REQUEST_ID] = request_id = assign_id(request.headers)
            logs.REQUEST_ID.set(request_id)
            logs.TRACE_ID.set(_trace_id(request.headers.get("traceparent", "")))
            started_at = monotonic()
            try:
                response = await handler(request, path)
            except (ApiError, web.HTTPException, *_CONSENSUS_ERRORS) as error:
                response = self._problem(request, to_api_error(error))
            except Exception:
                log.exception("request_failed request_id=%s route=%s", request_id, name)
                response = self._problem(request, ApiError("internal", "see the node's log"))
            finally:
                self._request_budget.release(request)
            if not response.prepared:
                self._add_common_headers(request, response)
            # A follower's refusal of a request that was meant for the leader is not its failure.
            # The sender tries elsewhere, or counts the error itself.
            if response.status != 503 or HOP_HEADER not in request.headers or leader.is_leading:
                responses[name, response.status] += 1
            if "wait=" not in request.query_string:  # a long poll's duration is not latency
                stats.record_duration(name, monotonic() - started_at)
            return response

        return handle

    def _build_handler(self, route: Route) -> PathHandler:
        known = {parameter.name: parameter for parameter in route.parameters}
        access, leader = self._app.access, self._app.leader
        handler = _decorate_handler(route, access)
        decode = route.make_decoder()
        is_shared = isinstance(route.handler, SharedHandler)
        needs_confirmation = is_shared and route.leader is LeaderForwarding.REQUIRED
        comparison = self._app.store.comparison
        reads_state = route.path.startswith("/v1/") and route.operation_id != "cluster.show"

        async def serve(request: web.Request, path: Mapping[str, str]) -> web.StreamResponse:
            caller = access.authorize(request, path, route)
            query, is_linearizable = NO_QUERY, False
            if request.query_string:
                _check_query(request, known)
                query = request.query
                is_linearizable = wants_linearizable(query)
            if route.is_action:
                idempotency_key(request.headers)  # validate before forwarding
            needs_leader = is_linearizable or route.leader is LeaderForwarding.REQUIRED
            payload = b""
            if request.body_exists:
                payload = await self._read_body(request, route)
                _check_ignored_body(route, query, payload)
            if is_linearizable and is_shared and await self._is_current_follower():
                needs_leader = is_linearizable = False
            needs_leader |= reads_state and comparison.is_outvoted
            if (needs_leader or route.leader is not LeaderForwarding.NO) and not leader.is_leading:
                request[EXTRA_TIMEOUT_S] = route.extra_timeout_s
                forwarded = await self._route_to_leader(request, payload, needs_leader=needs_leader)
                if forwarded is not None:
                    return forwarded
            received_at = self._app.clock.monotonic()
            confirmed = await leader.confirmed() if needs_confirmation else None
            if is_linearizable:
                await self._app.store.consensus.confirm_leadership()
            headers = request.headers
            body = decode(headers, payload) if decode and not is_shared else None
            is_msgpack = route.responds_in_msgpack(headers)
            ctx = RequestContext(
                self._app,
                path,
                query,
                headers,
                caller,
                received_at,
                decode,
                is_msgpack,
                payload,
                confirmed,
                request,
                body,
            )
            if self._app.before_handler is not None:
                await self._app.before_handler(route.operation_id, ctx)
            try:
                return await handler(ctx)
            except ApiError as error:
                self._record_missing_namespace(route, ctx, error)
                forwarded = await self._retry_on_leader(request, error)
                if forwarded is None:
                    raise
                return forwarded

        return serve

    async def _is_current_follower(self) -> bool:
        """Wait until a read on this follower is linearizable. False leaves it to the leader."""
        app = self._app
        if app.leader_url in {None, app.settings.api_url}:
            return False
        return bool(await app.store.consensus.confirm_current())

    def _record_missing_namespace(
        self, route: Route, ctx: RequestContext[Any], error: ApiError
    ) -> None:
        if error.reason == "namespace_not_found" and route.audience in _FLEET:
            self._app.missing_namespaces.record(ctx.path["namespace"], ctx.received_at)

    def _add_common_headers(self, request: web.Request, response: web.StreamResponse) -> None:
        """Add the request id, CORS headers and, for authenticated callers, the cluster headers."""
        response.headers[ID_HEADER] = request[REQUEST_ID]
        if self._app.access.is_authenticated(request):
            response.headers.update(self._app.cluster_headers)
            if _WARNING in request:
                response.headers["X-Warnings"] = request[_WARNING]
            if self._app.leader_url is None and "X-Revision" not in response.headers:
                # A 404 or a list of namespaces can be as outdated as a read of a namespace.
                age_s = self._app.recent_status().leader_contact_age_s
                age = "Infinity" if age_s is None else f"{age_s:.3f}"
                response.headers["X-Leader-Contact-Seconds"] = age
        self._add_cors_headers(request, response)

    def _add_cors_headers(self, request: web.Request, response: web.StreamResponse) -> None:
        origin = request.headers.get(hdrs.ORIGIN)
        if origin is not None:
            vary = response.headers.get(hdrs.VARY)
            response.headers[hdrs.VARY] = f"{vary}, Origin" if vary else "Origin"
            response.headers.update(cors_headers(origin, self._app.origins))

    def _problem(self, request: web.Request, error: ApiError) -> web.Response:
        leader = self._app.leader_url if self._app.access.is_authenticated(request) else None
        response = web.Response(
            body=error.encode(request_id=request[REQUEST_ID], leader=leader),
            status=error.kind.status,
            headers={"Content-Type": PROBLEM_TYPE, **error.headers},
        )
        if error.close_connection:
            response.force_close()
        return response

    async def _read_body(self, request: web.Request, route: Route) -> bytes:
        """Read the body, within the route's size limit and the node's timeout."""
        if hdrs.CONTENT_ENCODING in request.headers:
            raise ApiError("unsupported_media", "send the body uncompressed")
        limit = route.body_bytes_max
        length = request.content_length
        if length is not None and length > limit:
            raise ApiError(
                "too_large",
                f"the body has {length} bytes; the limit is {limit}",
                close_connection=True,
            )
        content = request.content
        if content.is_eof():  # the common case: already complete, so no timer is needed
            payload = content.read_nowait()
        else:
            payload = await self._read_chunks(request, limit)
        if len(payload) > limit:
            raise ApiError(
                "too_large", f"the body exceeds the limit of {limit} bytes", close_connection=True
            )
        return payload

    async def _read_chunks(self, request: web.Request, limit: int) -> bytes:
        content = request.content
        parts: list[bytes] = []
        size = 0
        limit_s = self._app.settings.limits.body_timeout_s
        try:
            async with asyncio.timeout(limit_s):
                while size <= limit:
                    part = await content.readany()
                    if not part and content.at_eof():
                        break
                    self._request_budget.reserve(request, len(part))
                    parts.append(part)
                    size += len(part)
        except TimeoutError:
            raise ApiError(
                "invalid",
                f"the body did not arrive within {limit_s:g} s",
                close_connection=True,
            ) from None
        return b"".join(parts)

    async def _route_to_leader(
        self, request: web.Request, payload: bytes, *, needs_leader: bool
    ) -> web.StreamResponse | None:
        """Return the leader's response, or None if this follower should respond itself."""
        url = self._forwarding_url(request)
        if needs_leader:
            if url is None:
                raise ApiError("no_leader", "this node knows of no leader with a quorum")
            return await self._forward(request, url, payload)
        if url is not None and self._app.access.uses_certificate(request):
            # A refusal would fail the clients that know only this node and need only its copy.
            request[_WARNING] = _NOT_FORWARDED
            return None
        return None if url is None else await self._try_forward(request, url)

    async def _retry_on_leader(
        self, request: web.Request, error: ApiError
    ) -> web.StreamResponse | None:
        """Retry a failed read on the leader, because this follower's copy may be lagging."""
        if request.method not in {"GET", "HEAD"} or error.kind.status not in {404, 503}:
            return None
        if error.reason in {"shutting_down", "no_leader"} or self._app.leader.is_leading:
            return None
        url = self._forwarding_url(request)
        return None if url is None else await self._try_forward(request, url)

    def _forwarding_url(self, request: web.Request) -> str | None:
        """Return the leader's URL, unless it is this node or the request was already forwarded."""
        url = self._app.leader_url
        if url == self._app.settings.api_url or HOP_HEADER in request.headers:
            return None
        return url

    async def _try_forward(self, request: web.Request, url: str) -> web.StreamResponse | None:
        """Forward a read, or return None if the leader is unreachable."""
        try:
            return await self._forward(request, url, b"")
        except ApiError as error:
            if error.reason != "no_leader":
                raise
            return None

    async def _forward(self, request: web.Request, url: str, payload: bytes) -> web.StreamResponse:
        if self._app.access.uses_certificate(request):
            # A request with a client certificate cannot be forwarded: the leader authenticates
            # every caller itself, and only the holder of the private key can present a certificate.
            raise ApiError(
                "no_leader",
                "client-certificate requests cannot be forwarded; retry at the URL in X-Leader",
            )
        request_id = request[REQUEST_ID]
        return await self._app.forwarder.forward(
            request,
            url,
            payload,
            request_id=request_id,
            wait_s=wait_s(request.query) + request.get(EXTRA_TIMEOUT_S, 0.0),
            prepare=lambda response: self._add_common_headers(request, response),
        )


def _trace_id(header: str) -> str:
    """Return the trace id of a `traceparent` header, or an empty string if it is invalid."""
    match = _TRACE_PARENT.match(header) if header else None
    return "" if match is None else match[1]


def fallback_handler(routes: Sequence[Route], app: AppContext) -> PathHandler:
    """Build the handler for CORS preflights, unknown paths and unsupported methods."""

    async def handle(request: web.Request, _: Mapping[str, str]) -> web.StreamResponse:
        response = preflight(request, app.origins)
        if response is not None:
            return response
        parts = request.rel_url.raw_path.split("/")
        allowed = sorted(
            {name for route in routes if route.matches(parts) for name in route.methods}
        )
        if not allowed:
            hint = ": the shard key is empty" if parts[4:6] == ["shards", ""] else ""
            raise ApiError("route_not_found", f"no path {request.path[:200]!r}{hint}")
        methods = ", ".join(allowed)
        raise ApiError(
            "method_not_allowed",
            f"{request.method} is not allowed; use {methods}",
            headers={"Allow": methods},
        )

    return handle


def to_api_error(error: Exception) -> ApiError:
    """Convert an exception to the error that the client receives."""
    match error:
        case ApiError():
            return error
        case NotLeader() | ProbeTimeout():
            return ApiError("no_leader", str(error))
        case OutcomeUnknown():
            return ApiError("outcome_unknown", str(error))
        case Overloaded():
            return ApiError("rate_limited", str(error))
        case TooLarge():
            return ApiError("too_large", str(error))
        case web.HTTPRequestEntityTooLarge():
            return ApiError("too_large", str(error.reason))
        case web.HTTPException():
            return ApiError("invalid", str(error.reason))
        case _:
            return ApiError("internal", type(error).__name__)


def _check_query(request: web.Request, known: Mapping[str, Parameter]) -> None:
    """Reject invalid, repeated and unknown parameters.

    Ignoring a misspelled `dry_run` would perform the action.
    """
    query = request.query
    errors: list[FieldProblem] = []
    for name, text in query.items():
        parameter = known.get(name)
        error = (
            "is not a parameter of this route" if parameter is None else parameter.error_for(text)
        )
        if error:
            errors.append(FieldProblem(name[:100], error))
    if not errors and len(query) != len(set(query)):
        errors = [FieldProblem("query", "contains the same parameter twice")]
    if errors:
        raise ApiError("invalid", f"{errors[0].path}: {errors[0].message}", errors=tuple(errors))


def _check_ignored_body(route: Route, query: Mapping[str, str], payload: bytes) -> None:
    """Reject a write that would ignore a dry run in its body. A schema rejects that by itself."""
    if route.body is not None or route.method == "GET" or boolean(query, "dry_run"):
        return
    if asks_for_dry_run(payload):
        advice = "add ?dry_run=true to the URL" if route.is_action else "this route has no dry run"
        raise invalid("dry_run", f"is not accepted in the body, and nothing was changed; {advice}")


def _decorate_handler(route: Route, access: AccessControl) -> Handler:
    handler = _with_audit_log(route) if route.is_action else route.handler
    if any(parameter.name == "wait" for parameter in route.parameters):
        return _with_reauthorization(handler, route, access)
    return handler


def _with_reauthorization(handler: Handler, route: Route, access: AccessControl) -> Handler:
    """Check access again after a long poll, in case the token was revoked during the wait."""

    async def handle(ctx: RequestContext[Any]) -> web.StreamResponse:
        response = await handler(ctx)
        access.reauthorize(ctx.request, ctx.path, route, ctx.caller)
        return response

    return handle


def _with_audit_log(route: Route) -> Handler:
    """Log each operator action on the node that runs it. Not every action creates an event."""

    async def handle(ctx: RequestContext[Any]) -> web.StreamResponse:
        outcome = "failed"
        try:
            response = await route.handler(ctx)
            outcome = "done"
        except ApiError as error:
            outcome = error.reason
            raise
        finally:
            fields = (ctx.actor, ctx.request.method, ctx.request.raw_path, outcome)
            log.info("order by=%s method=%s path=%s came_to=%s", *fields)
        return response

    return handle
