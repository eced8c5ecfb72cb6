"""Serves the API port, with connection limits and throttling."""

import asyncio
import logging
import math
import socket
import ssl
from collections import Counter, OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from aiohttp import web

from coordinator.api.auth.proxies import TrustedProxies
from coordinator.api.auth.rate_limit import RateLimiter, network_of
from coordinator.api.dispatch.router import RawHandler
from coordinator.api.http import peer_http
from coordinator.api.server import relay
from coordinator.api.server.acceptor import Acceptor, OnAccept, send_and_close
from coordinator.api.server.aiohttp_internals import FastConnection, check_internals
from coordinator.api.server.connection import HttpConnection, install_hooks
from coordinator.api.server.fast_path import FastPath
from coordinator.api.server.slot import ConnectionEvents, ConnectionSlot
from coordinator.api.server.throttle import AddressThrottle, HandshakeQueue
from coordinator.config.settings import LimitSettings
from coordinator.core.tracking.admission.connection_budget import UNUSED_MIN_S, ConnectionBudget
from coordinator.runtime.fd_limits import max_connections

log = logging.getLogger("coordinator.api")

TLS_RECEIVE_BYTES: Final = 32 << 10
"""The receive buffer of a TLS socket. The TLS layer reads all of it and never shrinks, so with the
default size 2,000 clients can use 1 GB. The largest body still arrives in 10 s at 20 ms latency."""
LOG_LINES_PER_S: Final = 0.2
"""Rate limit for log lines about throttled addresses, of which there may be thousands."""
FIRST_REQUEST_S: Final = 1.0
"""How long a new connection to a full node is safe from the next ones."""
_LOG: Final = "log"
_PROXY: Final = "proxy"
"""The network of connections from trusted proxies. Limiting it would affect all their clients."""
_FULL: Final = (
    b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\n"
    b"Connection: close\r\nContent-Length: 0\r\n\r\n"
)

HandlerWrapper = Callable[[RawHandler], RawHandler]


class Listener:
    """Serves an application on one address."""

    def __init__(
        self,
        app: web.Application,
        limits: LimitSettings,
        wrap_handler: HandlerWrapper | None = None,
        fast_path: FastPath | None = None,
        acceptor_type: Callable[[OnAccept], Acceptor] = Acceptor,
        *,
        trusted_proxies: tuple[str, ...] = (),
        budget: ConnectionBudget | None = None,
        unused_after_s: Callable[[], float] = lambda: UNUSED_MIN_S,
    ) -> None:
        """Requests go to `fast_path`, then to `wrap_handler`, then to the application's router."""
        self._limits = limits
        self._proxies = TrustedProxies(trusted_proxies)
        self._wrap_handler = wrap_handler
        self._fast_path = fast_path
        self._runner = web.AppRunner(
            app,
            handler_cancellation=True,  # a disconnect frees the client's long-poll slot
            access_log=None,
            shutdown_timeout=limits.shutdown_timeout_s,
        )
        self._acceptor = acceptor_type(self._on_accept)
        self._acceptor.should_wait = self._will_have_room_soon
        self._accepted_at = -math.inf
        self._tls: ssl.SSLContext | None = None
        self._budget = budget or ConnectionBudget(limits.connections, limits.watch_waiters)
        self._unused_after_s = unused_after_s
        self._slots: set[ConnectionSlot] = set()
        self._by_network: Counter[str] = Counter()
        self._throttle: AddressThrottle[ConnectionSlot] = AddressThrottle(limits.suspects_per_s)
        self._handshakes: HandshakeQueue[ConnectionSlot] = HandshakeQueue()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._log_limiter = RateLimiter()
        self._silent: dict[ConnectionSlot, float] = {}
        """Connections that have not sent a request yet, with their arrival times, oldest first."""
        self._lingering: dict[ConnectionSlot, None] = {}
        """Connections that have been sent their last response, oldest first."""
        self._kept: set[ConnectionSlot] = set()
        self._idle_since: OrderedDict[ConnectionSlot, float] = OrderedDict()
        """Kept connections that are between requests, oldest first."""

    async def start(self, host: str, port: int, tls: ssl.SSLContext | None = None) -> None:
        """Start serving, or raise `OSError` if the address cannot be bound."""
        self._budget.total = max_connections(self._limits.connections)
        self._tls = tls
        await self._runner.setup()
        server = self._server
        if self._wrap_handler is not None:
            server.request_handler = self._wrap_handler(server.request_handler)
        install_hooks(server, self._proxies)
        if self._fast_path is not None and not check_internals(server):
            self._fast_path = None
        await self._acceptor.open(host, port, TLS_RECEIVE_BYTES if tls else None)

    def peer_services(self) -> dict[str, Callable[[], asyncio.Protocol]]:
        """Return the services for requests that followers forward. Valid from `start` to `stop`."""
        services: dict[str, Callable[[], asyncio.Protocol]] = {
            peer_http.SERVICE: partial(
                HttpConnection, self._server, ConnectionEvents(), self._limits
            )
        }
        if self._fast_path is not None:
            services[relay.SERVICE] = partial(relay.RelayServer, self._fast_path.serve_relayed)
        return services

    def renew(self, tls: ssl.SSLContext) -> None:
        """Use another TLS context for new connections. Existing ones stay open."""
        self._tls = tls

    async def stop(self) -> None:
        """Stop accepting, wait up to the shutdown timeout for running requests, then close."""
        self._acceptor.close()
        if self._timer is not None:
            self._timer.cancel()
        for slot in [*self._silent, *self._lingering]:
            self._abort(slot)
        await self._runner.cleanup()

    @property
    def has_fast_path(self) -> bool:
        """False if the installed aiohttp is untested."""
        return self._fast_path is not None

    @property
    def count(self) -> int:
        """The number of open connections, including queued ones."""
        return len(self._slots)

    @property
    def held_back(self) -> int:
        """The number of connections queued because their address is throttled."""
        return len(self._throttle)

    def _on_accept(self, connection: socket.socket, peer: Any) -> None:
        """Give a new connection a slot, or reject it."""
        host = peer[0] if isinstance(peer, tuple) else ""
        network = _PROXY if host in self._proxies else network_of(host)
        is_over_limit = self._by_network[network] >= self._limits.connections_per_address
        if (is_over_limit and network != _PROXY) or not self._make_room():
            send_and_close(connection, b"" if self._tls else _FULL)
            return
        slot = ConnectionSlot(connection, network, self._limits.header_timeout_s, self)
        self._slots.add(slot)
        self._by_network[network] += 1
        self._silent[slot] = self._accepted_at = _now()
        if self._throttle.admit(network, _now(), slot):
            self._start_or_queue(slot)
        self._schedule_timer()

    def _will_have_room_soon(self) -> bool:
        """Whether the node's last slots hold new connections, which a burst would displace.

        If few connections are kept, the node is flooded, and waiting would fill the listen queue.
        """
        budget = self._budget
        if self.count < budget.total or not budget.total / 2 < budget.kept < budget.total:
            return False
        if self._lingering or self._unused():
            return False
        return _now() < next(iter(self._silent.values()), self._accepted_at) + FIRST_REQUEST_S

    def _make_room(self) -> bool:
        """Return whether a slot is free, closing a finished or unused connection if necessary.

        Real clients send a request at once, so idle connections cannot lock them out.
        """
        if self.count < self._budget.total:
            return True
        oldest = (
            next(iter(self._lingering), None) or self._unused() or next(iter(self._silent), None)
        )
        if oldest is None:
            return False
        self._abort(oldest)
        return True

    def _unused(self) -> ConnectionSlot | None:
        """Return the longest idle connection, unless it may be waiting for its next heartbeat."""
        now = _now()
        while self._idle_since:
            slot, since = next(iter(self._idle_since.items()))
            if now - since < self._unused_after_s():
                break
            if not slot.has_unsent_data:
                return slot
            self.on_idle(slot)
        return None

    @property
    def _server(self) -> web.Server:
        server = self._runner.server
        if server is None:
            raise RuntimeError("connections are served between start and stop only")
        return server

    def _make_connection(self, slot: ConnectionSlot) -> HttpConnection:
        if self._fast_path is None:
            return HttpConnection(self._server, slot, self._limits)
        return FastConnection(self._server, slot, self._limits, self._fast_path)

    def _start_or_queue(self, slot: ConnectionSlot) -> None:
        """Serve a connection now, or queue it for a TLS handshake."""
        if self._tls is None or self._handshakes.admit(slot, _now()):
            slot.begin(self._make_connection, self._tls)

    def _schedule_timer(self) -> None:
        times = (self._throttle.next_at, self._handshakes.overdue_at)
        at = min((at for at in times if at is not None), default=None)
        if at is None or self._timer_at <= at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        self._timer = asyncio.get_running_loop().call_at(at, self._on_timer)

    def _on_timer(self) -> None:
        self._timer, self._timer_at = None, math.inf
        due = self._throttle.due(_now())
        if due is not None:
            self._start_or_queue(due)
        for slot in self._handshakes.overdue(_now()):
            self.on_strike(slot)
            self._abort(slot)
        self._schedule_timer()

    def _abort(self, slot: ConnectionSlot) -> None:
        slot.abort()
        self.on_closed(slot)

    def on_strike(self, slot: ConnectionSlot) -> None:
        """Count a rejection or timeout against the connection's address."""
        if slot not in self._slots or slot.network == _PROXY:
            return
        if not self._throttle.strike(slot.network, _now()):
            return
        if self._log_limiter.take(_LOG, LOG_LINES_PER_S, _now()) == 0.0:
            log.warning("address_suspect address=%s", slot.network)

    def on_handshake_done(self, slot: ConnectionSlot) -> None:
        """Start the next queued handshake."""
        self._handshakes.remove(slot)
        next_slot = self._handshakes.next(_now())
        if next_slot is not None:
            next_slot.begin(self._make_connection, self._tls)

    def on_request(self, slot: ConnectionSlot) -> None:
        """Protect a connection during a request. At its first one, decide whether to keep it."""
        self._idle_since.pop(slot, None)
        if slot not in self._silent:
            return
        del self._silent[slot]
        if not self._budget.can_keep and (unused := self._unused()):
            self._abort(unused)
        if self._budget.can_keep:
            self._kept.add(slot)
            self._budget.kept = len(self._kept)
        else:
            slot.is_in_reserve = True

    def on_idle(self, slot: ConnectionSlot) -> None:
        """Start a kept connection's idle time. One in the reserve is being closed."""
        if slot in self._kept:
            self._idle_since[slot] = _now()
            self._idle_since.move_to_end(slot)

    def _stop_keeping(self, slot: ConnectionSlot) -> None:
        self._kept.discard(slot)
        self._budget.kept = len(self._kept)
        self._idle_since.pop(slot, None)

    def on_linger(self, slot: ConnectionSlot) -> None:
        """Mark a connection that has sent its last response as the first to close for room."""
        if slot in self._slots:
            self._lingering[slot] = None
            self._stop_keeping(slot)

    def on_closed(self, slot: ConnectionSlot) -> None:
        """Free the slot. Idempotent."""
        if slot not in self._slots:
            return
        self._slots.remove(slot)
        self._silent.pop(slot, None)
        self._lingering.pop(slot, None)
        self._stop_keeping(slot)
        self._throttle.remove(slot)
        self.on_handshake_done(slot)
        self._by_network[slot.network] -= 1
        if not self._by_network[slot.network]:
            del self._by_network[slot.network]


def _now() -> float:
    return asyncio.get_running_loop().time()
