"""Acts on the links that `health` finds silent or missing.

A second connection finds the cause of a silent link. If that connection works while the link stays
silent, a firewall has dropped the link, which is replaced. Otherwise the other worker is busy, lost
or behind a firewall. Only the coordinator can tell which, so heartbeats report it.
"""

import asyncio
import math
from collections.abc import Mapping
from typing import Any, Final, Protocol

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.link.addresses import endpoint_of, host_of
from shard_coordinator.link.base import BaseLink
from shard_coordinator.link.channels import Kind
from shard_coordinator.link.control import Control
from shard_coordinator.link.peers import LinkClient
from shard_coordinator.link.wire import Wire
from shard_coordinator.wire.protocol import RoutedExecutor

_TICKS_PER_ATTEMPT: Final = 4
_LAST_CHANCE_S: Final = 0.5  # for a worker that was busy to respond on its link too
_REFRESH_S: Final = 12.0  # longer than the default lease, after which a lost worker is not listed
_WATCHED_MAX: Final = 32


class Table(Protocol):
    """The part of a `Router` that a repair uses."""

    def owner(self, key: str, /) -> Any:
        """Return the `Owner`, or None."""

    def executors(self) -> Mapping[str, RoutedExecutor]:
        """Return the executors by name."""

    def refresh(self) -> object:
        """Request the whole table."""


class LinkRepair:
    """Repairs one worker's links. The worker calls `tick` after each `PeerHealth.tick`."""

    def __init__(self, router: Table, peers: LinkClient[Any]) -> None:
        self._router: Final = router
        self._peers: Final = peers
        self._health: Final = peers.health
        self._probes: Final[dict[str, asyncio.Task[None]]] = {}
        self._ticks = 0
        self._refreshed_at = -math.inf

    async def close(self) -> None:
        """Stop the probes."""
        await cancel_tasks(list(self._probes.values()))

    def unreachable(self) -> dict[str, float]:
        """Return the workers that do not respond, by name, and for how many seconds."""
        seconds = self._health.unreachable_s()
        if not seconds:
            return {}
        return {
            name: round(seconds[row.address], 2)
            for name, row in self._router.executors().items()
            if row.address in seconds
        }

    def tick(self, own_name: str, *, is_member: bool, is_cut_off: bool) -> None:
        """Attend to the silent links, and once a second try to open the missing ones."""
        for address in self._health.failing_since():
            wire = self._health.silent_wire(address)
            if wire is not None and wire.link is not None:
                self._begin_probe(address, wire, own_name)
                self._end_futile_requests(address, wire.link, is_cut_off=is_cut_off)
        self._ticks += 1
        if is_member and self._ticks % _TICKS_PER_ATTEMPT == 0:
            names = {row.address: name for name, row in self._router.executors().items()}
            self._peers.forget_all_but(names)
            for address in {*self._health.failing_since(), *self._watched(own_name)}:
                self._peers.connect(address, own_name)
            self._health.log_new_failures(names)
            self._refresh_after_long_failures()

    def _end_futile_requests(self, address: str, link: BaseLink, *, is_cut_off: bool) -> None:
        is_listed = any(row.address == address for row in self._router.executors().values())
        for channel in list(link.channels.values()):
            if isinstance(channel.key, Control):
                belongs_there = is_listed
            else:
                owner = self._router.owner(channel.key)
                belongs_there = owner is not None and owner.address == address
            if not belongs_there:
                channel.close(Kind.ABORT, "the owner does not respond, and has lost the shard")
            elif is_cut_off:  # the shard will stay there
                channel.close(Kind.ABORT, "the owner does not respond, and this worker is cut off")

    def _begin_probe(self, address: str, wire: Wire, own_name: str) -> None:
        if address not in self._probes and wire.tls is not None:
            probe = asyncio.create_task(self._replace_if_dropped(address, wire, own_name))
            probe.add_done_callback(lambda _: self._probes.pop(address))
            self._probes[address] = probe

    async def _replace_if_dropped(self, address: str, wire: Wire, own_name: str) -> None:
        is_reachable = await self._peers.probe(address, own_name)
        await asyncio.sleep(_LAST_CHANCE_S)
        if is_reachable and self._health.silent_wire(address) is wire:
            self._health.log.warning(
                "peer_link_replaced address=%s hint=%s",
                endpoint_of(address),
                "a new connection works, so a firewall or NAT has probably dropped the old one",
            )
            self._health.forget(address)
            wire.abort()

    def _watched(self, own_name: str) -> list[str]:
        """Return some workers of other machines, so that a fault shows before requests need it."""
        rows = self._router.executors()
        if own_name not in rows:
            return []
        own_host = host_of(rows[own_name].address)
        watched: list[str] = []
        # Each worker takes those after its own name, so that all are watched.
        for name in sorted(rows, key=lambda name: (name < own_name, name)):
            address = rows[name].address
            is_remote_worker = host_of(address) not in {None, own_host}
            if is_remote_worker and address not in self._peers.departed:
                watched.append(address)
            if len(watched) == _WATCHED_MAX:
                break
        return watched

    def _refresh_after_long_failures(self) -> None:
        """Only a whole table drops departed workers. Each interval doubles the last one."""
        now = lease_now_s()
        for since in self._health.failing_since().values():
            if now - since >= max(_REFRESH_S, 2 * (self._refreshed_at - since)):
                self._refreshed_at = now
                self._router.refresh()
