"""The private port, and authenticated connections to other workers.

A worker listens on a TLS port and, on Linux, on an abstract Unix socket that is named after its
key. A caller tries the Unix socket first, because it costs less. On both, it sends its executor
name and a proof of its identity. The owner responds with a refusal or nothing, and with its own
proof, which takes the place of the TLS certificate on the Unix socket.
"""

import asyncio
import contextlib
import hashlib
import logging
import os
import socket
import ssl
import struct
import sys
from collections.abc import Awaitable, Callable, Container, Coroutine
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import urlsplit

from shard_coordinator._support.callbacks import cancel_tasks
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.forks import close_in_children
from shard_coordinator.asgi.identity import Credentials, Purpose, fingerprint_of
from shard_coordinator.asgi.link import Channel, Kind, Link
from shard_coordinator.asgi.old_link import OldLinkServer, run_old_link
from shard_coordinator.asgi.wire import Wire
from shard_coordinator.errors import Misdirected
from shard_coordinator.router import Router

_log: Final = logging.getLogger("client.asgi")

HAS_UNIX_LINKS: Final = sys.platform == "linux"
_PROTOCOL: Final = "shard-link/2"  # for ALPN; workers before 0.4.0 name none
_CONNECT_TIMEOUT_S: Final = 3.0
_GOODBYE_TIMEOUT_S: Final = 2.0
_ADVICE: Final = "check firewalls, and `peer_host` or `advertise_host` of that worker"


class PeerServer:
    """Accepts links from the workers that are registered in the namespace."""

    def __init__(
        self,
        credentials: Credentials,
        router: Router,
        serve: Callable[[Channel, Any], Coroutine[Any, Any, None]],
    ) -> None:
        self._credentials: Final = credentials
        self._router: Final = router
        self._serve: Final = serve
        self._loop: Final = asyncio.get_running_loop()
        self._servers: Final[list[asyncio.Server]] = []
        self._links: Final[dict[Link, asyncio.Future[None]]] = {}  # done when the link has ended
        self._connections: Final[set[asyncio.Task[None]]] = set()
        self._requests: Final[set[asyncio.Task[None]]] = set()
        self._is_closing = False
        self._old: Final = OldLinkServer(self._refusal, self._open, self._keep)

    async def listen(
        self, host: str, port: int, advertise_host: str | None = None, advertise_port: int = 0
    ) -> str:
        """Open the port and the Unix socket, and return the address to register."""
        await self._old.runner.setup()
        context = self._credentials.server_context()
        context.set_alpn_protocols([_PROTOCOL])

        def create_wire() -> Wire:
            return Wire(self._connected)

        self._servers.append(await self._loop.create_server(create_wire, host, port, ssl=context))
        host, port = self._servers[0].sockets[0].getsockname()[:2]
        address = self._credentials.address(advertise_host or host, advertise_port or port)
        if HAS_UNIX_LINKS:
            try:
                self._servers.append(
                    await self._loop.create_unix_server(create_wire, _socket_name(address))
                )
            except OSError as error:  # a sandbox may forbid it, and the port is enough
                _log.debug("peer_socket_unavailable error=%s", error)
        close_in_children(self, (s.fileno() for server in self._servers for s in server.sockets))
        return address

    async def close(self) -> None:
        """Close the port, after the other workers have learned which requests to retry."""
        self._is_closing = True
        await asyncio.sleep(0)  # a task that is cancelled before it starts would reject nothing
        await cancel_tasks(self._requests)
        for link in self._links:
            link.say_goodbye()
        if self._links:
            await asyncio.wait(self._links.values(), timeout=_GOODBYE_TIMEOUT_S)
        for server in self._servers:
            server.close()
        await cancel_tasks(self._connections)
        await self._old.runner.cleanup()

    def _connected(self, wire: Wire) -> None:
        if self._is_closing:
            wire.transport.abort()
        elif wire.tls is not None and wire.tls.selected_alpn_protocol() != _PROTOCOL:
            self._old.take_over(wire.transport)
        else:
            task = asyncio.create_task(self._accept(wire))
            self._connections.add(task)
            task.add_done_callback(self._connections.discard)
            task.add_done_callback(lambda _: wire.abort())

    async def _accept(self, wire: Wire) -> None:
        with contextlib.suppress(OSError):  # the caller reports it
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                name, proof = await wire.read_handshake()
            purpose = Purpose.TLS_CALL if wire.tls else Purpose.UNIX_CALL
            if refusal := self._refusal(name, proof, purpose):
                wire.write_handshake(refusal, "")
                await wire.close()
                return
            caller = self._router.executors()[name].address
            wire.write_handshake("", self._credentials.proof_for(caller, Purpose.RESPONSE))
            await self._keep(wire.open_link(self._open), wire.wait_closed())

    def _refusal(self, name: str, proof: str, purpose: Purpose = Purpose.TLS_CALL) -> str:
        """Return why the caller gets no link, or nothing."""
        caller = self._router.executors().get(name)
        if caller is None or not self._credentials.accepts(proof, caller.address, purpose):
            return "not a registered worker of this namespace"
        return "this worker is exiting" if self._is_closing else ""

    async def _keep(self, link: Link, until_ended: Awaitable[None]) -> None:
        self._links[link] = self._loop.create_future()
        try:
            await until_ended
        finally:
            self._links.pop(link).set_result(None)

    def _open(self, channel: Channel, request: object) -> None:
        if self._is_closing:
            channel.close(Kind.REJECT, "the worker is exiting")
            return
        task = self._loop.create_task(self._serve(channel, request))
        self._requests.add(task)
        task.add_done_callback(self._requests.discard)


@dataclass(slots=True)
class Failure:
    """Since when and why another worker has not responded."""

    since: float
    reason: str
    is_logged: bool = False


class PeerClient:
    """Keeps one link to each worker that this one forwards to."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials: Final = credentials
        self._context: Final = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # The certificate is compared with the fingerprint in the address instead.
        self._context.check_hostname, self._context.verify_mode = False, ssl.CERT_NONE
        self._context.minimum_version = ssl.TLSVersion.TLSv1_3
        self._context.set_alpn_protocols([_PROTOCOL])
        self._links: Final[dict[str, asyncio.Future[Link | str]]] = {}  # or why there is none
        self._open: Final[dict[str, Link]] = {}
        self._tasks: Final[set[asyncio.Task[None]]] = set()
        # All by address:
        self.wires: Final[dict[str, Wire]] = {}  # of the open links, except to older workers
        self.failures: Final[dict[str, Failure]] = {}
        self.departed: Final[set[str]] = set()  # the workers that have said goodbye

    def open_link(self, address: str) -> Link | None:
        """Return the link to this address if it can take a request now."""
        link = self._open.get(address)
        return link if link is not None and link.is_open and not link.is_silent else None

    def is_silent(self, address: str) -> bool:
        """Whether the link is open but has no responses, as when the other worker is busy."""
        return address in self._open and self._open[address].is_silent

    def connect(self, address: str, own_name: str) -> asyncio.Future[Link | str]:
        """Begin to open a link, unless there is one. The result is the link or an error."""
        if address not in self._links:
            pending = self._links[address] = asyncio.get_running_loop().create_future()
            task = asyncio.create_task(self._keep_link(address, own_name, pending))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return self._links[address]

    async def link(self, address: str, own_name: str) -> Link:
        """Return a link that can take a request. Raises `Misdirected`, as nothing was sent yet."""
        pending = self.connect(address, own_name)
        link = pending.result() if pending.done() else await asyncio.shield(pending)
        if isinstance(link, str):
            raise Misdirected(link)
        if not link.is_open:
            raise Misdirected("the connection was closed")
        if link.is_silent:
            raise Misdirected("the worker does not respond")
        return link

    async def ask(self, address: str, own_name: str, question: str, timeout_s: float) -> Any:
        """Send a request that is for the worker itself. Return its response, or None."""
        with contextlib.suppress(Misdirected, TimeoutError):
            async with asyncio.timeout(timeout_s):
                link = await self.link(address, own_name)
                channel = link.open((question, {"headers": []}, None))
                try:
                    kind, response = await channel.get()
                finally:
                    channel.close(Kind.ABORT)
                return response if kind is Kind.END else None
        return None

    async def probe(self, address: str, own_name: str) -> bool:
        """Return whether the worker accepts a new connection to its port."""
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                wire = await self._connect_by_tls(address)
                stack.callback(wire.abort)
                await self._shake_hands(wire, address, own_name)
                return True
        return False

    def note_response(self, address: str) -> None:
        """Record that the worker has responded."""
        if (failure := self.failures.pop(address, None)) is not None and failure.is_logged:
            _log.info("peer_reachable address=%s", urlsplit(address).netloc)

    def forget_all_but(self, addresses: Container[str]) -> None:
        """Drop what is known about the workers that are no longer in the routing table."""
        for address in [one for one in {*self.failures, *self.departed} if one not in addresses]:
            self.failures.pop(address, None)
            self.departed.discard(address)

    async def close(self) -> None:
        """Close all links."""
        await cancel_tasks(self._tasks)

    async def _keep_link(
        self, address: str, name: str, pending: asyncio.Future[Link | str]
    ) -> None:
        """Connect, set `pending`, and wait until the connection ends."""
        failure, began_at = "this worker is exiting", lease_now_s()
        try:
            async with contextlib.AsyncExitStack() as stack:
                connecting = await stack.enter_async_context(asyncio.timeout(_CONNECT_TIMEOUT_S))

                def set_link(link: Link) -> None:
                    connecting.reschedule(None)
                    self._open[address] = link
                    self.note_response(address)
                    pending.set_result(link)

                wire = await _connect_locally(address) or await self._connect_by_tls(address)
                stack.push_async_callback(wire.close)
                if wire.tls is not None and wire.tls.selected_alpn_protocol() != _PROTOCOL:
                    wire.abort()
                    await run_old_link(
                        address, name, self._credentials.proof_for(address), set_link
                    )
                else:
                    await self._shake_hands(wire, address, name)
                    set_link(wire.open_link())
                    self.wires[address] = wire
                    await wire.wait_closed()
        except (OSError, ValueError) as error:
            cause = str(error) or f"no connection within {_CONNECT_TIMEOUT_S:g} s"
            failure = f"{type(error).__name__}: {cause}; {_ADVICE}"
            _log.debug("peer_link_failed address=%s error=%s", address, failure)
            if address not in self.departed:
                since = max(began_at, lease_now_s() - _CONNECT_TIMEOUT_S)
                self.failures.setdefault(address, Failure(since, failure)).reason = failure
        finally:
            del self._links[address]
            self.wires.pop(address, None)
            if (link := self._open.pop(address, None)) is not None and link.has_got_goodbye:
                self.departed.add(address)
                self.failures.pop(address, None)
            if not pending.done():
                pending.set_result(failure)

    async def _connect_by_tls(self, address: str) -> Wire:
        fingerprint, url = fingerprint_of(address), urlsplit(address)
        _, wire = await asyncio.get_running_loop().create_connection(
            Wire, url.hostname or "", url.port or 0, ssl=self._context
        )
        certificate = wire.tls and wire.tls.getpeercert(binary_form=True)
        if hashlib.sha256(certificate or b"").digest() != fingerprint:
            wire.abort()
            raise ConnectionRefusedError("another process has the worker's port")
        return wire

    async def _shake_hands(self, wire: Wire, address: str, name: str) -> None:
        purpose = Purpose.TLS_CALL if wire.tls else Purpose.UNIX_CALL
        wire.write_handshake(name, self._credentials.proof_for(address, purpose))
        refusal, proof = await wire.read_handshake()
        if refusal or not self._credentials.accepts(proof, address, Purpose.RESPONSE):
            raise ConnectionRefusedError(refusal or "another process has the worker's socket")


async def _connect_locally(address: str) -> Wire | None:
    """Return a connection to the worker's Unix socket, if it runs here as the same user."""
    name = _socket_name(address)
    if not HAS_UNIX_LINKS:
        return None
    with contextlib.suppress(OSError), contextlib.ExitStack() as unless_used:
        connection = unless_used.enter_context(socket.socket(socket.AF_UNIX))
        connection.setblocking(False)
        connection.connect(name)
        # Any user can bind such a name, and could pass the handshake on to another machine.
        peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("iII"))
        if struct.unpack("iII", peer)[1] == os.geteuid():
            unless_used.pop_all()
            loop = asyncio.get_running_loop()
            return (await loop.create_unix_connection(Wire, sock=connection))[1]
    return None


def _socket_name(address: str) -> str:
    return f"\0shard-coordinator-link-{fingerprint_of(address).hex()}"
