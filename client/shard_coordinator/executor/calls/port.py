"""The private port on which an executor accepts routers. See `wire.call_tickets` for who may."""

import asyncio
import contextlib
import logging
import os
from collections.abc import Callable, Collection
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.contexts import shared_context
from shard_coordinator._support.extras import install_advice
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.errors import TimedOut
from shard_coordinator.executor.calls.incoming import Incoming
from shard_coordinator.executor.calls.owner_link import NO_TICKET, OwnerLink, digests_of
from shard_coordinator.executor.calls.stages import Stages
from shard_coordinator.executor.calls.unread import SharedMemory
from shard_coordinator.executor.calls.witness import Witness
from shard_coordinator.executor.components import Components
from shard_coordinator.link.addresses import PeerAddress, WorkerAddress, read_address
from shard_coordinator.link.call_frames import CALLS_PROTOCOLS
from shard_coordinator.link.health import TICK_S, PeerHealth
from shard_coordinator.link.in_process import Listener
from shard_coordinator.link.own_ip import wait_for_host
from shard_coordinator.link.server import LinkServer
from shard_coordinator.link.wire import CONNECT_TIMEOUT_S, Wire
from shard_coordinator.wire.ports import PortsReport

_log: Final = logging.getLogger("shard_coordinator.executor")


class CallPort(LinkServer):
    """One executor's port, and the links on it."""

    protocols = CALLS_PROTOCOLS
    has_unix_socket = False

    def __init__(
        self, components: Components, stages: Stages, begin: Callable[[Incoming], object]
    ) -> None:
        """`begin` takes each call to `stages`."""
        super().__init__(PeerHealth(_log))
        self._components: Final = components
        self._heartbeats: Final = components.heartbeats
        self._stages: Final = stages
        self._begin: Final = begin
        self._unread_memory: Final = SharedMemory()
        self._resources: Final = contextlib.ExitStack()
        self._expired: set[OwnerLink] = set()  # the idle links without a ticket at the last tick
        self._witness: Final = Witness(self._heartbeats.send_now)
        self._heard_at = lease_now_s()  # a router of another machine
        self._heartbeats.body.ports = self._report

    async def open(self, join_timeout_s: float, *, is_simulated: bool) -> str:
        """Wait for the network, begin to accept links, and return the address to register."""
        if is_simulated:  # its routers are in this process
            address = str(WorkerAddress("localhost", 0, os.urandom(32)))
        else:
            address = await self._open_socket(join_timeout_s)
        self._resources.callback(shared_context().run(Listener, address, self._connected).close)
        return address

    async def _open_socket(self, timeout_s: float) -> str:
        try:
            from shard_coordinator.link.identity import Credentials, claim_port  # noqa: PLC0415
        except ImportError as error:
            raise ImportError(f"{error}. Executor.serve {install_advice('calls')}") from error
        self._credentials = Credentials()
        name, given = self._components.profile.name, read_address(PeerAddress(), os.environ)
        try:
            host = await wait_for_host(
                given.peer_host,
                self._components.connection.endpoints,
                lambda error: _log.warning("join_failed executor=%s error=%s", name, error),
                timeout_s,
            )
        except OSError as error:
            raise TimedOut(f"{name!r} has not joined within {timeout_s:g} s: {error}") from error
        port = advertise_port = 0
        if given.peer_port:
            claimed = claim_port(host, given.peer_port)
            self._resources.callback(claimed.close)
            port, advertise_port = given.ports(claimed.value - given.peer_port)
        try:
            return await self.listen(host, port, given.advertise_host, advertise_port)
        except OSError as error:
            raise OSError(
                f"executor {name} cannot open its port {port} for calls on {host} ({error}); check"
                " SHARDCTL_PEER_HOST and SHARDCTL_PEER_PORT. Each further executor or web worker"
                " of a machine takes the next higher port"
            ) from error

    async def watch_links(self) -> None:
        """Close the links of routers that have vanished, or have lost the right to call.

        Also try the ports that the leader has asked about.
        """
        while True:
            await asyncio.sleep(TICK_S)
            self._stages.tracers.find()
            self._health.tick()
            if self._health.hears_other_machine():
                self._heard_at = lease_now_s()
            self._witness.follow(self._heartbeats.response.check_ports or ())
            links = (link for link in self._links if isinstance(link, OwnerLink))
            expired = {link for link in links if not (link.has_ticket or link.has_calls)}
            for link in expired & self._expired:
                link.dismiss()
            self._expired = expired

    def _report(self) -> PortsReport | None:
        if self._heartbeats.response.check_ports is None:
            return None
        alone_s = round(lease_now_s() - self._heard_at, 2)
        return PortsReport(alone_s, self._witness.reached(), self._witness.unreachable_s())

    async def close(self, *, is_killed: bool = False) -> None:
        """Close the port. An executor that a test has killed says nothing more."""
        with self._resources:
            await self._witness.close()
            if is_killed:
                await cancel_tasks(self._connections)
            await super().close()

    async def _end_requests(self) -> None:
        await self._stages.close()

    def _valid_digests(self) -> Collection[str]:
        return self._heartbeats.response.ticket_digests

    async def _check_caller(self, _wire: Wire, _name: str, proof: str) -> tuple[str, str]:
        # A router can learn of the executor before the response to its join has arrived.
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            await self._heartbeats.joined.wait()
        return "", NO_TICKET if digests_of(proof).isdisjoint(self._valid_digests()) else ""

    def _open_link(self, wire: Wire, proof: str) -> OwnerLink:
        link = OwnerLink(
            wire,
            proof,
            self._valid_digests,
            self._begin,
            self._unread_memory,
            count_error=self._stages.counts.count_reported,
        )
        return wire.attach(link)
