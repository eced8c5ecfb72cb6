"""Keeps authenticated links to other workers."""

import abc
import asyncio
import contextlib
import logging
from collections.abc import Collection
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.errors import Misdirected
from shard_coordinator.link.addresses import endpoint_of, host_of
from shard_coordinator.link.base import BaseLink
from shard_coordinator.link.dialer import Dialer
from shard_coordinator.link.health import PeerHealth
from shard_coordinator.link.wire import CONNECT_TIMEOUT_S, Wire
from shard_coordinator.network.host_names import host_name


class LinkRefusedError(ConnectionRefusedError):
    """The worker has answered, so the network is not at fault. The text says what to check."""


class LinkClient[L: BaseLink](abc.ABC):
    """Keeps one link to each worker that this process sends requests to."""

    protocols: tuple[str, ...]
    advice: str
    """What to check if a worker does not answer."""

    def __init__(self, log: logging.Logger) -> None:
        self._dialer: Final = Dialer(self.protocols)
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
                wire = await self._dialer.connect(address)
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
            is_refusal = isinstance(error, LinkRefusedError)
            failure = cause if is_refusal else f"{type(error).__name__}: {cause}; {self.advice}"
            self.health.log.debug(
                "peer_link_failed address=%s error=%s", endpoint_of(address), failure
            )
            if address not in self.departed:
                since = max(began_at, lease_now_s() - CONNECT_TIMEOUT_S)
                self.health.note_failure(address, since, failure, is_refusal=is_refusal)
        finally:
            del self._links[address]
            ended = self._open.pop(address, None)
            if ended is not None and ended.has_got_goodbye:
                self.departed.add(address)
                self.health.forget(address)
            if not pending.done():
                pending.set_result(failure)

    @abc.abstractmethod
    async def _shake_hands(self, wire: Wire, address: str, name: str) -> None:
        """Prove that this process may open the link. Raises OSError."""

    @abc.abstractmethod
    async def _connect(self, address: str) -> Wire:
        """Return a connection, from `_dialer` unless there is a cheaper way."""

    @abc.abstractmethod
    def _open_link(self, wire: Wire, address: str) -> L:
        """Attach a link to a connection whose handshake has succeeded."""
