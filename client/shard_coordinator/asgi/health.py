"""Notices other workers that do not respond, and repairs the links to them.

A link is *silent* when a ping has had no response for a while. New requests then wait instead of
entering it, and a second connection finds the cause. If that connection works while the link stays
silent, a firewall has dropped the link, which is replaced. Otherwise the other worker is busy, lost
or behind a firewall. Only the coordinator can tell which, so heartbeats report it.
"""

import asyncio
import logging
import math
from typing import Final
from urllib.parse import urlsplit

from shard_coordinator._support.callbacks import cancel_tasks
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.link import Kind, Link
from shard_coordinator.asgi.peers import Failure, PeerClient
from shard_coordinator.asgi.sessions import EXISTING, NEW
from shard_coordinator.asgi.wire import Wire
from shard_coordinator.router import Router

_log: Final = logging.getLogger("client.asgi")

# Silence is counted in ticks, so that a pause of this process is not blamed on another.
TICK_S: Final = 0.25
_TICKS_UNTIL_PING: Final = 4
_TICKS_UNTIL_SILENT: Final = 10
_TICKS_PER_PROBE: Final = 4
_SILENT_S: Final = _TICKS_UNTIL_SILENT * TICK_S
_LAST_CHANCE_S: Final = 0.5  # for a worker that was busy to respond on its link too
_REFRESH_S: Final = 12.0  # longer than the default lease, after which a lost worker is not listed
_WATCHED_MAX: Final = 32
_NO_RESPONSE: Final = "no response on an open link"


class PeerHealth:
    """Checks one worker's links. The worker calls `tick` every `TICK_S`."""

    def __init__(self, router: Router, peers: PeerClient) -> None:
        self._router: Final = router
        self._peers: Final = peers
        self._probes: Final[dict[str, asyncio.Task[None]]] = {}
        self._ticks = 0
        self._refreshed_at = -math.inf

    async def close(self) -> None:
        """Stop the probes."""
        await cancel_tasks(list(self._probes.values()))

    def unreachable(self) -> dict[str, float]:
        """Return the workers that do not respond, by name, and for how many seconds."""
        failures, now = self._peers.failures, lease_now_s()
        if not failures:
            return {}
        return {
            name: round(now - failure.since, 2)
            for name, row in self._router.executors().items()
            if (failure := failures.get(row.address)) and now - failure.since >= _SILENT_S
        }

    def tick(self, own_name: str, *, is_member: bool, is_cut_off: bool) -> None:
        """Check the open links, and once a second try the missing ones."""
        for address, wire in list(self._peers.wires.items()):
            if (link := wire.link) is not None and link.is_open:
                self._check(address, wire, link, own_name)
                if link.is_silent:
                    self._end_futile_requests(address, link, is_cut_off=is_cut_off)
        self._ticks += 1
        if is_member and self._ticks % _TICKS_PER_PROBE == 0:
            names = {row.address: name for name, row in self._router.executors().items()}
            self._peers.forget_all_but(names)
            for address in {*self._peers.failures, *self._watched(own_name)}:
                self._peers.connect(address, own_name)
            self._report(names)

    def _check(self, address: str, wire: Wire, link: Link, own_name: str) -> None:
        # No firewall affects a Unix socket, so an idle one needs no pings.
        if wire.quiet_ticks or wire.tls is not None or link.channels:
            wire.quiet_ticks += 1
        if wire.quiet_ticks == _TICKS_UNTIL_PING:
            wire.ping()
        link.is_silent = wire.quiet_ticks >= _TICKS_UNTIL_SILENT
        if not link.is_silent:
            self._peers.note_response(address)
            return
        self._peers.failures.setdefault(address, Failure(lease_now_s() - _SILENT_S, _NO_RESPONSE))
        if address not in self._probes and wire.tls is not None:
            probe = asyncio.create_task(self._replace_if_dropped(address, wire, own_name))
            probe.add_done_callback(lambda _: self._probes.pop(address))
            self._probes[address] = probe

    def _end_futile_requests(self, address: str, link: Link, *, is_cut_off: bool) -> None:
        is_listed = any(row.address == address for row in self._router.executors().values())
        for channel in list(link.channels.values()):
            owner = self._router.owner(channel.key)
            is_there = owner is not None and owner.address == address
            if not (is_listed if channel.key in {NEW, EXISTING} else is_there):
                channel.close(Kind.ABORT, "the owner does not respond, and has lost the shard")
            elif is_cut_off:  # the shard will stay there
                channel.close(Kind.ABORT, "the owner does not respond, and this worker is cut off")

    async def _replace_if_dropped(self, address: str, wire: Wire, own_name: str) -> None:
        is_reachable = await self._peers.probe(address, own_name)
        await asyncio.sleep(_LAST_CHANCE_S)
        if is_reachable and wire.quiet_ticks >= _TICKS_UNTIL_SILENT:
            _log.warning(
                "peer_link_replaced address=%s hint=%s",
                urlsplit(address).netloc,
                "a new connection works, so a firewall or NAT has probably dropped the old one",
            )
            self._peers.failures.pop(address, None)
            wire.abort()

    def _watched(self, own_name: str) -> list[str]:
        """Return some workers of other machines, so that a fault shows before requests need it."""
        rows = self._router.executors()
        if own_name not in rows:
            return []
        own_host = rows[own_name].address.rpartition(":")[0]
        # Each worker takes those after its own name, so that all are watched.
        names = sorted(rows, key=lambda name: (name < own_name, name))
        addresses = (rows[name].address for name in names)
        return [
            address
            for address in addresses
            if address.startswith("wss://")
            and address.rpartition(":")[0] != own_host
            and address not in self._peers.departed
        ][:_WATCHED_MAX]

    def _report(self, names: dict[str, str]) -> None:
        now = lease_now_s()
        for address, failure in self._peers.failures.items():
            # A probe that succeeds has its own log line.
            is_certain = failure.reason != _NO_RESPONSE or now - failure.since >= 2 * _SILENT_S
            if not failure.is_logged and is_certain and now - failure.since >= _SILENT_S:
                failure.is_logged = True
                _log.warning(
                    "peer_unreachable executor=%s address=%s error=%s",
                    names[address],
                    urlsplit(address).netloc,
                    failure.reason,
                )
            # Only a whole table drops departed workers. Each interval doubles the last one.
            if now - failure.since >= max(_REFRESH_S, 2 * (self._refreshed_at - failure.since)):
                self._refreshed_at = now
                self._router.refresh()
