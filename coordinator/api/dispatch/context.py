"""What handlers receive: the node's services and the current request.

A request takes either the ordinary path, through aiohttp's request objects, or the fast path, which
skips them.
"""

import asyncio
import contextlib
import ipaddress
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, Final
from urllib.parse import parse_qsl

from aiohttp import web
from multidict import CIMultiDict

from coordinator.api.auth.access import AccessControl
from coordinator.api.auth.permissions import Caller
from coordinator.api.http.body_limits import ResponseBudget
from coordinator.api.http.cors import cluster_origins
from coordinator.api.http.cursor import Cursor, parse
from coordinator.api.http.encoding import JSON, MSGPACK, Decode, encode
from coordinator.api.http.forward import CALLER_HEADER, Forwarder
from coordinator.api.http.listings import Listings, LoadLists
from coordinator.api.http.long_poll import LongPolls
from coordinator.api.http.missing_namespaces import MissingNamespaces
from coordinator.api.http.paged_reads import PagedReads
from coordinator.api.http.problems import ApiError, invalid
from coordinator.api.http.query import executor_id, namespace_name, raw_segment, shard_key, wait_s
from coordinator.api.http.response_cache import ResponseCache
from coordinator.api.http.routing_cache import RoutingCache
from coordinator.config.settings import Settings
from coordinator.consensus import Status
from coordinator.core.state.namespace import NamespaceState
from coordinator.leader.heartbeats import ConfirmedTerm
from coordinator.leader.plan_worker import PlanWorker
from coordinator.leader.service import LeaderService
from coordinator.metrics.collector import NodeMetrics
from coordinator.runtime.clock import Clock
from coordinator.store.store import ReplicatedStore

STATUS_AGE_S: Final = 0.05
"""How long the consensus status is cached. Headers need it only to a tenth of a second."""
NO_QUERY: Final[Mapping[str, str]] = {}

_parse_cursor: Final = lru_cache(maxsize=64)(parse)
"""Parses a cursor. Results are cached because thousands of routers send the same one."""


@lru_cache(maxsize=8)
def _cluster_headers(
    cluster_id: str | None, leader_url: str | None, members: str
) -> Mapping[str, str]:
    # A node without a leader may have missed a change of the members.
    headers = {"X-Cluster-Id": cluster_id, "X-Leader": leader_url}
    headers["X-Members"] = members if leader_url else None
    return {name: value for name, value in headers.items() if value is not None}


@dataclass(slots=True)
class AppContext:
    """The services shared by all handlers of a node."""

    store: ReplicatedStore
    leader: LeaderService
    settings: Settings
    clock: Clock
    polls: LongPolls
    forwarder: Forwarder
    metrics: NodeMetrics
    plan_worker: PlanWorker
    access: AccessControl
    response_cache: ResponseCache
    openapi: Callable[[], Awaitable[bytes]]
    response_budget: ResponseBudget
    routing_cache: RoutingCache = field(default_factory=RoutingCache)
    before_handler: Callable[[str, RequestContext[Any]], Awaitable[None]] | None = None
    """Called with the operation id on the ordinary path. The development node sets it."""
    has_joined: bool = False
    """Whether the node has been ready since it started."""
    listings: Listings = field(default_factory=Listings)
    load_lists: LoadLists = field(default_factory=LoadLists)
    paged_reads: PagedReads = field(default_factory=PagedReads)
    missing_namespaces: MissingNamespaces = field(default_factory=MissingNamespaces)
    drain_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held from a drain's check until its commit."""
    _status: Status | None = None
    _status_at: float = 0.0
    _member_urls: str = ""

    @property
    def cluster_id(self) -> str:
        """The cluster id. Raises `recovering` until this node has caught up."""
        cluster_id = self.store.state.cluster_id
        if cluster_id is None or self.recent_status().role == "quarantined":
            raise ApiError("recovering", "this node is still catching up; retry on any node")
        return cluster_id

    @property
    def leader_url(self) -> str | None:
        """The leader's API URL, if known."""
        return self.store.consensus.leader_api_url

    @property
    def cluster_headers(self) -> Mapping[str, str]:
        """The `X-Cluster-Id`, `X-Leader` and `X-Members` headers, for authenticated callers."""
        self.recent_status()
        return _cluster_headers(self.store.state.cluster_id, self.leader_url, self._member_urls)

    @property
    def origins(self) -> tuple[str, ...]:
        """The web origins of the cluster's nodes."""
        moved = {name: member.api for name, member in self.store.state.moved.items()}
        return cluster_origins(self.settings.api_url, self.recent_status(), moved)

    def recent_status(self) -> Status:
        """Return the consensus status, up to `STATUS_AGE_S` old. Not for safety decisions."""
        now = self.clock.monotonic()
        if self._status is None or now - self._status_at > STATUS_AGE_S:
            self._status = self.store.consensus.status()
            self._status_at = now
            peers = (peer.api_url for peer in self._status.peers if peer.api_url)
            self._member_urls = ", ".join(sorted({self.settings.api_url, *peers}))
        return self._status

    def freshness(self, namespace: NamespaceState) -> dict[str, str]:
        """Return the headers that show how current a local read is."""
        age_s = self.recent_status().leader_contact_age_s
        headers = {
            "X-Revision": str(namespace.revision),
            "X-Lease-Seconds": str(namespace.info.policy.lease_ttl_s),
        }
        if age_s is not None:
            headers["X-Leader-Contact-Seconds"] = f"{age_s:.3f}"
        return headers

    def cursor_of(self, namespace: NamespaceState) -> str:
        """Return the cursor of a namespace's current revision."""
        return f"{self.cluster_id}:{namespace.revision}"


@dataclass(slots=True)
class BaseContext:
    """A fully received, authorized request, as both the fast and the ordinary path provide it.

    The properties raise `ApiError` for invalid input.
    """

    app: AppContext
    path: Mapping[str, str]
    """The path variables."""
    query: Mapping[str, str]
    """The query parameters, already checked against the route."""
    headers: Mapping[str, str]
    caller: Caller
    received_at: float
    """Monotonic time at which the request was complete."""
    decode: Decode | None
    is_msgpack: bool
    """Whether to respond in msgpack."""
    payload: bytes
    confirmed: ConfirmedTerm | None
    """A leadership confirmation obtained after the request arrived: see `SharedHandler`."""

    def decode_body(self) -> Any:
        """Decode the payload as the route's body type."""
        if self.decode is None:
            raise TypeError("this route has no body")
        return self.decode(self.headers, self.payload)

    @property
    def namespace_name(self) -> str:
        """The namespace name in the path."""
        return namespace_name(self.path["namespace"])

    @property
    def namespace(self) -> NamespaceState:
        """The local copy of the namespace in the path."""
        return self.namespace_of(self.path["namespace"])

    def namespace_of(self, name: str) -> NamespaceState:
        """Return this node's copy of a namespace, or raise `ApiError`."""
        namespace = self.app.store.state.namespaces.get(name)
        if namespace is None or self.app.store.comparison.is_outvoted:
            raise self._unavailable(name)
        return namespace

    def ready_namespace(
        self, retry_s: Callable[[float], float] = lambda lease_s: min(1.0, lease_s / 4)
    ) -> NamespaceState:
        """Return the namespace in the path, or raise `recovering` while its claim window is open.

        Its table is incomplete until then, and would make executors stop shards needlessly.
        `retry_s` turns the window's length into the error's retry delay.
        """
        name = self.path["namespace"]
        namespace = self.namespace_of(name)
        window = namespace.info.window
        if window is not None:
            raise ApiError(
                "recovering",
                f"namespace {name!r} is waiting for executors to report the shards they hold",
                retry_after_s=retry_s(window.lease_s),
            )
        return namespace

    def _unavailable(self, name: str) -> ApiError:
        # An invalid name and a node that is still catching up raise their own errors.
        namespace_name(name)
        _ = self.app.cluster_id
        if self.app.store.comparison.is_outvoted:
            return ApiError("recovering", "this node's state has diverged; retry on another node")
        return ApiError("namespace_not_found", f"no namespace {name!r}")

    @property
    def executor(self) -> str:
        """The executor name in the path."""
        return executor_id(self.path["executor"])

    @property
    def key(self) -> str:
        """The shard key, unchecked: the fast path serves only keys that exist."""
        return self.query["shard"] if self._has_key_in_query() else self.path["key"]

    def _has_key_in_query(self) -> bool:
        if "shard" not in self.query:
            return False
        if self.path["key"] != "-":
            raise invalid("shard", "requires `-` as the key in the path")
        return True

    @property
    def cursor(self) -> Cursor | None:
        """The `after` parameter."""
        text = self.query.get("after")
        if not text:
            return None
        cursor = _parse_cursor(text)
        if cursor is None:
            raise invalid("after", "is not a valid cursor")
        return cursor

    @property
    def wait_s(self) -> float:
        """The `wait` parameter in seconds."""
        return wait_s(self.query)


@dataclass(slots=True)
class RequestContext[Body](BaseContext):
    """A request on the ordinary path, with methods to build its response."""

    request: web.Request
    body: Body
    _key: str | None = field(default=None, init=False)

    @property
    def host(self) -> str:
        """The host name in the path."""
        return executor_id(self.path["host"], "host")

    @property
    def key(self) -> str:
        """The shard key in the path or the query, strictly decoded and checked."""
        if self._key is None:
            self._key = self._decode_key()
        return self._key

    def _decode_key(self) -> str:
        if self._has_key_in_query():
            query = parse_qsl(self.request.rel_url.raw_query_string, errors="surrogateescape")
            return shard_key(dict(query).get("shard", ""), "shard")
        raw_path = self.request.rel_url.raw_path
        return shard_key(raw_segment(raw_path, 4) if "%" in raw_path else self.path["key"])

    @property
    def actor(self) -> str:
        """The name to audit an action under: the credential's label, or the client's address."""
        if self.caller.label:
            return self.caller.label
        forwarded_for = self.headers.get(CALLER_HEADER)
        if forwarded_for is not None:
            with contextlib.suppress(ValueError):  # an invalid value did not come from a node
                return str(ipaddress.ip_address(forwarded_for))
        return self.request.remote or "unknown"

    def respond(
        self, record: object, status: int = 200, headers: Mapping[str, str] | None = None
    ) -> web.Response:
        """Respond with a record as JSON, or as msgpack if negotiated."""
        merged: CIMultiDict[str] = CIMultiDict(headers or ())  # aiohttp does not copy this type
        merged["Content-Type"] = MSGPACK if self.is_msgpack else JSON
        return self.respond_bytes(encode(record, as_msgpack=self.is_msgpack), status, merged)

    def respond_bytes(self, body: bytes, status: int, headers: Mapping[str, str]) -> web.Response:
        """Respond with an encoded body of any size."""
        return self.app.response_budget.make_response(self.request, body, status, headers)

    def respond_read(self, record: object, namespace: NamespaceState) -> web.Response:
        """Respond with a record and the freshness headers."""
        return self.respond(record, headers=self.freshness(namespace))

    def freshness(self, namespace: NamespaceState) -> dict[str, str]:
        """Return the headers that show how current a local read is."""
        return self.app.freshness(namespace)

    def cursor_of(self, namespace: NamespaceState) -> str:
        """Return the cursor of a namespace's current revision."""
        return self.app.cursor_of(namespace)


@lru_cache(maxsize=1024)
def timestamp(at_ms: int) -> str:
    """Format Unix milliseconds as RFC 3339 in UTC. Cached: one command stamps many shards."""
    at = datetime.fromtimestamp(at_ms / 1000, UTC)
    return at.isoformat(timespec="milliseconds").replace("+00:00", "Z")
