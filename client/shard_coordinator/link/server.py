"""The private port, on which a worker accepts links. `peers` describes the handshake."""

import abc
import asyncio
import contextlib
import logging
import socket
from collections.abc import Awaitable
from functools import partial
from typing import TYPE_CHECKING, Final

from shard_coordinator._support.forks import close_in_children
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.link import unix
from shard_coordinator.link.addresses import is_any_ipv6
from shard_coordinator.link.base import BaseLink
from shard_coordinator.link.health import PeerHealth
from shard_coordinator.link.wire import CONNECT_TIMEOUT_S, Wire

if TYPE_CHECKING:  # it needs `cryptography`
    from shard_coordinator.link.identity import Credentials

_log: Final = logging.getLogger("shard_coordinator.asgi")

_GOODBYE_TIMEOUT_S: Final = 2.0
_TLS_HANDSHAKE_S: Final = 5.0  # a caller has given up by then


class LinkServer(abc.ABC):
    """Accepts links. A subclass decides from whom, and serves their requests."""

    protocols: tuple[str, ...]  # the preferred one first
    has_unix_socket: bool
    _credentials: Credentials

    def __init__(self, health: PeerHealth) -> None:
        self._health: Final = health
        self._loop: Final = asyncio.get_running_loop()
        self._servers: Final[list[asyncio.Server]] = []
        self._links: Final[dict[BaseLink, asyncio.Future[None]]] = {}  # done at the link's end
        self._connections: Final[set[asyncio.Task[None]]] = set()
        self._is_closing = False

    async def listen(
        self, host: str, port: int, advertise_host: str | None = None, advertise_port: int = 0
    ) -> str:
        """Open the port and the Unix socket, and return the address to register."""
        context = self._credentials.server_context()
        context.set_alpn_protocols(self.protocols)

        def create_wire() -> Wire:
            return Wire(self._connected)

        create_server = partial(
            self._loop.create_server,
            create_wire,
            ssl=context,
            ssl_handshake_timeout=_TLS_HANDSHAKE_S,
        )
        if is_any_ipv6(host) and socket.has_dualstack_ipv6():  # asyncio would refuse IPv4
            both = socket.create_server((host, port), family=socket.AF_INET6, dualstack_ipv6=True)
            self._servers.append(await create_server(sock=both))
        else:
            self._servers.append(await create_server(host, port))
        host, port = self._servers[0].sockets[0].getsockname()[:2]
        address = self._credentials.address(advertise_host or host, advertise_port or port)
        if self.has_unix_socket and unix.HAS_UNIX_LINKS:
            try:
                self._servers.append(
                    await self._loop.create_unix_server(create_wire, unix.socket_name(address))
                )
            except OSError as error:  # a sandbox may forbid it, and the port is enough
                _log.debug("peer_socket_unavailable error=%s", error)
        close_in_children(self, (s.fileno() for server in self._servers for s in server.sockets))
        return address

    async def close(self) -> None:
        """Close the port, after the other workers have learned which requests to retry."""
        self._is_closing = True
        await self._end_requests()
        for link in self._links:
            link.say_goodbye()
        if self._links:
            await asyncio.wait(self._links.values(), timeout=_GOODBYE_TIMEOUT_S)
        for server in self._servers:
            server.close()
        await cancel_tasks(self._connections)

    def _connected(self, wire: Wire) -> None:
        if self._is_closing or wire.has_other_protocol(self.protocols):
            wire.transport.abort()
        else:
            task = asyncio.create_task(self._accept(wire))
            self._connections.add(task)
            task.add_done_callback(self._connections.discard)
            task.add_done_callback(lambda _: wire.abort())

    async def _accept(self, wire: Wire) -> None:
        with contextlib.suppress(OSError):  # the caller reports it
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                name, proof = await wire.read_handshake()
            own_proof, refusal = await self._check_caller(wire, name, proof)
            if refusal := refusal or ("this worker is exiting" if self._is_closing else ""):
                wire.write_handshake(refusal, "")
                await wire.close()
                return
            wire.write_handshake("", own_proof)
            await self._keep(self._open_link(wire, proof), self._health.watch_incoming(wire))

    @abc.abstractmethod
    async def _check_caller(self, wire: Wire, name: str, proof: str) -> tuple[str, str]:
        """Return this side's proof, and why the caller gets no link, or nothing."""

    async def _keep(self, link: BaseLink, until_ended: Awaitable[None]) -> None:
        self._links[link] = self._loop.create_future()
        try:
            await until_ended
        finally:
            self._links.pop(link).set_result(None)

    @abc.abstractmethod
    def _open_link(self, wire: Wire, proof: str) -> BaseLink:
        """Attach a link to the connection of a caller that has passed the check."""

    @abc.abstractmethod
    async def _end_requests(self) -> None:
        """End the requests in progress, because the port closes."""
