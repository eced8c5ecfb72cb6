"""The pool of connections to the nodes.

A TLS handshake costs a node more than a heartbeat, so a failover must cause few of them:

- When a request gives up on connecting, its handshake continues, and a retry takes it over.
- An executor keeps a spare connection to each follower, so the next leader needs no handshake.
"""

import asyncio
import contextlib
import math
import socket
import ssl
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.connector import Connection
from yarl import URL

from shard_coordinator._support.contexts import shared_context
from shard_coordinator._support.outcomes import outcome_of
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.network.address_choice import AddressChoice
from shard_coordinator.network.endpoints import MEMBERS_MAX
from shard_coordinator.network.host_names import host_name, ip_of
from shard_coordinator.network.strict_connector import StrictConnector

KEEPALIVE_S: Final = 55.0  # nodes close an idle connection after 75 s, and many proxies after 60 s
HANDSHAKE_MAX_S: Final = 5.0  # nodes allow no more by default
# The connections of a burst are closed after this long. aiohttp uses idle connections in turn, so
# they would not reach `KEEPALIVE_S`.
BURST_S: Final = 15.0
_IDLE_MAX: Final = 2  # per server, outside a burst
_NAMES_REFRESH_S: Final = 60.0
# The new connections in a row that may look for a node with a leader behind one address. A limit is
# needed, because every retry would otherwise cost a handshake while no node has one.
RECONNECTS_MAX: Final = 4
RECONNECT_EVERY_S: Final = 15.0  # beyond those, since an outage may end without the present node

_Origin = tuple[str | None, int | None]  # a host and a port

CONNECTED_IP: Final[ContextVar[str | None]] = ContextVar("connected_ip", default=None)
"""Where this task's request has got a connection. aiohttp's responses and timeouts do not tell."""


@dataclass(slots=True)
class _Server:
    """The connections to one origin that no request uses, and where to open the next one."""

    addresses: AddressChoice = field(default_factory=AddressChoice)
    idle: set[asyncio.Transport] = field(default_factory=set)
    abandoned: list[asyncio.Task[Connection | Exception]] = field(default_factory=list)
    """Running handshakes whose request has given up."""
    opened_at: float = -math.inf
    reconnects: int = 0
    """How often they were closed since a node with a leader responded."""

    def close_idle(self) -> None:
        while self.idle:
            _discard(self.idle.pop())


class NodeConnector(StrictConnector):
    """Resolves names ahead of their use, and completes the TLS handshakes that it starts."""

    def __init__(self, tls: ssl.SSLContext | aiohttp.Fingerprint, endpoints: Sequence[str]) -> None:
        options: dict[str, Any] = {}
        is_uvloop = not isinstance(asyncio.get_running_loop(), asyncio.BaseEventLoop)
        if is_uvloop and hasattr(socket, "AF_UNIX"):
            options["socket_factory"] = _make_socket
        self._servers: Final[defaultdict[_Origin, _Server]] = defaultdict(_Server)
        super().__init__(
            tls,
            limit=100,
            keepalive_timeout=KEEPALIVE_S,
            resolver=_Resolver(self._servers),
            use_dns_cache=False,
            **options,
        )
        self._endpoints: Final = _origins(endpoints)
        self._advertised = ""
        self._members: set[_Origin] = set()
        self._names_due_at = -math.inf
        self._timed_out: Final[set[_Origin]] = set()  # since the last response

    def observe_response(self, advertised: str) -> None:
        """Record a response with this `X-Members` header, which may be empty."""
        self._timed_out.clear()
        now = time.monotonic()
        if advertised and advertised != self._advertised:
            self._advertised, self._names_due_at = advertised, now
            self._members = _origins(advertised.split(", ")[:MEMBERS_MAX])
        if now >= self._names_due_at:  # DNS may be down by the time that another node is needed
            self._names_due_at = now + _NAMES_REFRESH_S
            for host, _ in self._endpoints | self._members:
                if host:
                    host_name(host).refresh()

    def observe_node(self, url: URL, ip: str, *, is_leaderless: bool) -> None:
        """Disconnect from a node without a leader, unless the members can be reached directly.

        Behind one DNS name or a TCP load balancer, only a new connection reaches another node.
        """
        server = self._servers[_origin(url)]
        server.addresses.observe_node(ip)
        if not is_leaderless:
            server.reconnects = 0
            return
        reaches_members = any(self._servers[member].idle for member in self._members)
        is_due = time.monotonic() >= server.opened_at + RECONNECT_EVERY_S
        if not reaches_members and (is_due or server.reconnects < RECONNECTS_MAX):
            server.reconnects += 1
            server.addresses.observe_failure(ip, time.monotonic())
            server.close_idle()

    def observe_proxy_error(self, url: URL, ip: str, *, sent_at: float, timeout_s: float) -> None:
        """Disconnect from a proxy that reaches no node, if its name has another address."""
        server, name = self._servers[_origin(url)], host_name(url.raw_host or "")
        name.refresh()
        if server.addresses.should_leave(
            ip, name.ips, sent_at=sent_at, timeout_s=timeout_s, now=time.monotonic()
        ):
            for transport in server.idle:
                if _peer_ip(transport) == ip:
                    _discard(transport)

    def observe_no_response(self, url: URL, ip: str | None) -> None:
        """Record a request that failed at this address, or before it had a connection."""
        addresses = self._servers[_origin(url)].addresses
        if ip is None:
            addresses.observe_no_connection()
        else:
            addresses.observe_failure(ip, time.monotonic())

    def observe_timeout(self, url: URL) -> None:
        """Record a timeout. Close all idle connections if a second server has timed out.

        A firewall may have dropped all of them, and trying each would take longer than a lease.
        """
        self._timed_out.add(_origin(url))
        if len(self._timed_out) > 1:
            for server in self._servers.values():
                server.close_idle()

    def close_outdated(self, url: URL, is_outdated: Callable[[ssl.SSLContext], bool]) -> None:
        """Close the server's idle connections whose TLS context is outdated."""
        for transport in self._servers[_origin(url)].idle:
            session = None if transport.is_closing() else transport.get_extra_info("ssl_object")
            if session is not None and is_outdated(session.context):
                transport.close()

    async def connect(
        self,
        req: aiohttp.ClientRequest,
        traces: list[Any],  # noqa: ARG002 - the session has none
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109 - aiohttp's signature
    ) -> Connection:
        """Return an idle connection or a new one. aiohttp calls this for each request."""
        server, now = self._servers[_origin(req.url)], time.monotonic()
        server.idle -= {transport for transport in server.idle if transport.is_closing()}
        while len(server.idle) > _IDLE_MAX and now > server.opened_at + BURST_S:
            _discard(server.idle.pop())
        if not server.idle:
            server.opened_at = now
        if server.idle or not req.is_ssl():
            connection = await self._acquire(server, req, timeout)
        else:
            connection = await self._shake_hands(server, req, timeout.sock_connect)
        CONNECTED_IP.set(_peer_ip(connection.transport))
        return connection

    async def cancel_handshakes(self) -> None:
        """End the handshakes that no request waits for."""
        await cancel_tasks([task for server in self._servers.values() for task in server.abandoned])

    async def _acquire(
        self, server: _Server, request: aiohttp.ClientRequest, limits: aiohttp.ClientTimeout
    ) -> Connection:
        connection = await super().connect(request, [], limits)
        if (transport := connection.transport) is not None:
            server.idle.discard(transport)
            connection.add_callback(partial(server.idle.add, transport))
        return connection

    async def _shake_hands(
        self, server: _Server, request: aiohttp.ClientRequest, wait_s: float | None
    ) -> Connection:
        """Wait for a new TLS connection. After a timeout, its handshake continues."""
        # At a load balancer's address, a retry needs a new connection to reach another node.
        if server.abandoned and _origin(request.url) in self._members:
            handshake = server.abandoned.pop(0)
        else:
            limits = aiohttp.ClientTimeout(connect=HANDSHAKE_MAX_S, ceil_threshold=math.inf)
            handshake = asyncio.create_task(
                outcome_of(self._acquire, server, request, limits), context=shared_context()
            )
        try:
            async with asyncio.timeout(wait_s):
                await asyncio.wait([handshake])
        except TimeoutError, asyncio.CancelledError:
            server.abandoned.append(handshake)
            handshake.add_done_callback(partial(_release_if_abandoned, server))
            raise
        if isinstance(outcome := handshake.result(), Exception):
            raise outcome
        return outcome


def _release_if_abandoned(server: _Server, handshake: asyncio.Task[Connection | Exception]) -> None:
    if handshake in server.abandoned:
        server.abandoned.remove(handshake)
        if not handshake.cancelled() and isinstance(outcome := handshake.result(), Connection):
            outcome.release()


def _discard(transport: asyncio.Transport) -> None:
    if not transport.is_closing():
        transport.close()


def _peer_ip(transport: asyncio.Transport | None) -> str:
    """Return the address of the other end, or "" if the connection has closed."""
    if transport is None or transport.is_closing():
        return ""
    return ip_of(transport.get_extra_info("peername") or ("",))


def _origin(url: URL) -> _Origin:
    return url.raw_host, url.port


def _origins(urls: Iterable[str]) -> set[_Origin]:
    origins = set()
    for url in urls:
        with contextlib.suppress(ValueError):
            origins.add(_origin(URL(url)))
    return origins


class _ResolvedSocket(socket.socket):
    """A socket that uvloop connects without resolving its IP address again.

    uvloop does that for every family but AF_UNIX, in threads that the application's own lookups
    fill while DNS is down.
    """

    _has_begun = False

    @property
    def family(self) -> socket.AddressFamily:
        return super().family if self._has_begun else socket.AF_UNIX

    def connect(self, address: Any) -> None:
        self._has_begun = True
        super().connect(address)


def _make_socket(entry: tuple[int, int, int, str, tuple[Any, ...]]) -> socket.socket:
    family, kind, protocol, _, (ip, *_) = entry
    has_interface = "%" in ip  # which only a lookup converts
    return (socket.socket if has_interface else _ResolvedSocket)(family, kind, protocol)


class _Resolver(AbstractResolver):
    """Gives aiohttp a host's addresses in the order of its `AddressChoice`."""

    def __init__(self, servers: Mapping[_Origin, _Server]) -> None:
        self._servers: Final = servers

    async def resolve(
        self,
        host: str,
        port: int = 0,
        family: socket.AddressFamily = socket.AF_UNSPEC,  # noqa: ARG002 - the connector allows any
    ) -> list[ResolveResult]:
        families = {address.ip: address.family for address in await host_name(host).resolve()}
        return [
            ResolveResult(hostname=host, host=ip, port=port, family=families[ip], proto=0, flags=0)
            for ip in self._servers[host, port].addresses.order(list(families), time.monotonic())
        ]

    async def close(self) -> None:
        """Do nothing: the addresses belong to the process."""
