"""Opens authenticated connections to other workers.

A worker listens on a TLS port, and its address has the fingerprint of its certificate. A process
that has taken over the port is therefore sent nothing.
"""

import abc
import asyncio
import contextlib
import hashlib
import logging
import ssl
from collections.abc import Collection
from functools import partial
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.errors import Misdirected
from shard_coordinator.link.addresses import WorkerAddress, endpoint_of, host_of
from shard_coordinator.link.base import BaseLink
from shard_coordinator.link.health import PeerHealth
from shard_coordinator.link.wire import CONNECT_TIMEOUT_S, Wire
from shard_coordinator.network.host_names import Address, host_name
from shard_coordinator.network.race import first_result
from shard_coordinator.network.tls_contexts import StandardContext


class LinkClient[L: BaseLink](abc.ABC):
    """Keeps one link to each worker that this process sends requests to."""

    protocols: tuple[str, ...]
    advice: str
    """What to check if no link opens."""

    def __init__(self, log: logging.Logger) -> None:
        self._context: Final = StandardContext(ssl.PROTOCOL_TLS_CLIENT)
        # The certificate is compared with the fingerprint in the address instead.
        self._context.check_hostname, self._context.verify_mode = False, ssl.CERT_NONE
        self._context.minimum_version = ssl.TLSVersion.TLSv1_3
        self._context.set_alpn_protocols(self.protocols)
        self._links: Final[dict[str, asyncio.Future[L | str]]] = {}  # or why there is none
        self._open: Final[dict[str, L]] = {}
        self._tasks: Final[set[asyncio.Task[None]]] = set()
        self.health: Final = PeerHealth(log)
        self.departed: Final[set[str]] = set()
        """The addresses of the workers that have said goodbye."""

    def open_link(self, address: str) -> L | None:
        """Return the link to this address if it can take a request now."""
        link = self._open.get(address)
        if link is None or not link.is_open or self.health.is_silent(address):
            return None
        return link

    def connect(self, address: str, own_name: str) -> asyncio.Future[L | str]:
        """Begin to open a link, unless there is one. The result is the link or an error."""
        pending = self._links.get(address)
        if pending is None:
            pending = self._links[address] = asyncio.get_running_loop().create_future()
            task = asyncio.create_task(self._keep_link(address, own_name, pending))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return pending

    async def link(self, address: str, own_name: str) -> L:
        """Return a link that can take a request. Raises `Misdirected`, as nothing was sent yet."""
        pending = self.connect(address, own_name)
        link = pending.result() if pending.done() else await asyncio.shield(pending)
        if isinstance(link, str):
            raise Misdirected(link)
        if not link.is_open:
            raise Misdirected("the connection was closed")
        if self.health.is_silent(address):
            raise Misdirected("the worker does not respond")
        return link

    async def probe(self, address: str, own_name: str) -> bool:
        """Return whether the worker accepts a new connection to its port."""
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                wire = await self._connect_by_tls(address)
                stack.callback(wire.abort)
                await self._shake_hands(wire, address, own_name)
                return True
        return False

    def forget_all_but(self, addresses: Collection[str]) -> None:
        """Drop what is known about the workers that are no longer in the routing table."""
        self.departed.intersection_update(addresses)
        self.health.forget_all_but(addresses)

    async def close(self) -> None:
        """Close all links."""
        await cancel_tasks(self._tasks)

    async def _keep_link(self, address: str, name: str, pending: asyncio.Future[L | str]) -> None:
        """Connect, set `pending`, and wait until the connection ends."""
        failure, began_at = "this worker is exiting", lease_now_s()
        try:
            async with contextlib.AsyncExitStack() as stack:
                connecting = await stack.enter_async_context(asyncio.timeout(CONNECT_TIMEOUT_S))
                wire = await self._connect(address)
                stack.push_async_callback(wire.close)
                await self._shake_hands(wire, address, name)
                connecting.reschedule(None)
                self._open[address] = link = self._open_link(wire, address)
                self.health.note_response(address)
                pending.set_result(link)
                await self.health.watch_outgoing(address, wire)
        except (OSError, ValueError) as error:
            cause = str(error) or host_name(host_of(address) or "").explain_timeout(
                f"no connection within {CONNECT_TIMEOUT_S:g} s"
            )
            failure = f"{type(error).__name__}: {cause}; {self.advice}"
            self.health.log.debug(
                "peer_link_failed address=%s error=%s", endpoint_of(address), failure
            )
            if address not in self.departed:
                since = max(began_at, lease_now_s() - CONNECT_TIMEOUT_S)
                self.health.note_failure(address, since, failure)
        finally:
            del self._links[address]
            ended = self._open.pop(address, None)
            if ended is not None and ended.has_got_goodbye:
                self.departed.add(address)
                self.health.forget(address)
            if not pending.done():
                pending.set_result(failure)

    async def _connect_by_tls(self, address: str) -> Wire:
        target = WorkerAddress.parse(address)
        found = await host_name(target.host).resolve()
        wire = await first_result(found, partial(self._connect_at, target), discard=Wire.abort)
        if wire is None:
            raise ConnectionRefusedError("another process has the worker's port")
        return wire

    async def _connect_at(self, target: WorkerAddress, address: Address) -> Wire | None:
        """Connect to one address of the worker's host. Return None if another process is there."""
        _, wire = await asyncio.get_running_loop().create_connection(
            Wire, address.ip, target.port, ssl=self._context, server_hostname=target.host
        )
        certificate = wire.tls and wire.tls.getpeercert(binary_form=True)
        if hashlib.sha256(certificate or b"").digest() != target.fingerprint:
            wire.abort()
            return None
        return wire

    @abc.abstractmethod
    async def _shake_hands(self, wire: Wire, address: str, name: str) -> None:
        """Prove that this process may open the link. Raises OSError."""

    @abc.abstractmethod
    async def _connect(self, address: str) -> Wire:
        """Return a connection, from `_connect_by_tls` unless there is a cheaper way."""

    @abc.abstractmethod
    def _open_link(self, wire: Wire, address: str) -> L:
        """Attach a link to a connection whose handshake has succeeded."""
