"""Dial one peer whenever there is no link to it.

Both members of a pair dial while they have no link, because after a restart at a new address only
one of them may be able to resolve the other. The higher name dials first, and its link wins a tie.
"""

import asyncio
import itertools
import logging
import random
from collections.abc import Mapping
from typing import Final

from coordinator.consensus.transport.connection import Link, LinkOwner
from coordinator.consensus.transport.peers import KnownPeers
from shard_coordinator._support.parsing.hosts import split_address
from shard_coordinator.network.host_names import HostName

WARN_AFTER_S: Final = 10.0
"""How long a peer may be unreachable without a warning, as while all nodes start or stop."""
REFRESH_EVERY_S: Final = 10.0
"""How often a connected peer's name is looked up. The peer may have dialled from a new address
before DNS had it, and DNS may be down by the time that this node must dial."""
LOOKUP_WAIT_S: Final = 5.0
"""How long an attempt waits for a name's first address. A later attempt uses a late result."""


class Dialler:
    """Connects to one peer. `up` has the pool's established links, whichever side dialled them."""

    def __init__(
        self,
        peer: str,
        owner: LinkOwner,
        peers: KnownPeers,
        up: Mapping[str, Link],
        rng: random.Random,
    ) -> None:
        self._peer = peer
        self._owner = owner
        self._peers = peers
        self._up = up
        self._rng = rng
        self._host_names: dict[bool, HostName] = {}  # by `is_alternative`
        self._unlinked_at = owner.loop.time()

    async def run(self) -> None:
        """Connect, and reconnect with a backoff, until the task is cancelled."""
        policy, addresses = self._owner.policy, self._peers.addresses
        dials_first = self._peers.own_name > self._peer
        delay_s = shortest_s = policy.redial_min_s if dials_first else policy.redial_max_s
        if not dials_first:
            await asyncio.sleep(delay_s)
        for is_second in itertools.cycle((False, True)):
            # Without a majority, nobody may be left to report that a moved member was edited.
            is_isolated = (len(self._up) + 1) * 2 <= len(self._peers.members.addresses)
            listed = addresses.alternative(self._peer) if is_second and is_isolated else None
            host, port = split_address(listed or addresses.lookup(self._peer))
            name = self._host_name(host, is_alternative=listed is not None)
            if await self._hold_link(name, port) > policy.redial_max_s:
                delay_s = shortest_s
            await asyncio.sleep(delay_s * self._rng.uniform(0.5, 1.0))
            delay_s = min(delay_s * 2, policy.redial_max_s)

    def _host_name(self, host: str, *, is_alternative: bool) -> HostName:
        name = self._host_names.get(is_alternative)
        if name is None or name.host != host:
            # Each attempt makes a lookup, so that a peer's new address is used at once.
            name = self._host_names[is_alternative] = HostName(host, fresh_s=0.0)
        return name

    async def _hold_link(self, name: HostName, port: int) -> float:
        """Connect unless a link exists, wait until it closes, and return how long it lasted."""
        try:
            link = self._up.get(self._peer) or await self._connect(await _resolve(name), port)
        except OSError as error:
            is_recent = self._owner.loop.time() - self._unlinked_at < WARN_AFTER_S
            level = logging.INFO if is_recent else logging.WARNING
            reason = str(error) or type(error).__name__
            self._owner.warn("link_unreachable", self._peer, reason, level)
            return 0.0
        started_s = self._owner.loop.time()
        try:
            while not link.closed.done():
                # The peer's hello may have reported a move to another name.
                host, _ = split_address(self._peers.addresses.lookup(self._peer))
                self._host_name(host, is_alternative=False).refresh()
                await asyncio.wait([link.closed], timeout=REFRESH_EVERY_S)
        finally:
            link.abort()
        self._unlinked_at = self._owner.loop.time()
        return self._unlinked_at - started_s

    async def _connect(self, hosts: list[str], port: int) -> Link:
        failure = OSError()
        for host in hosts:
            if self._peer in self._up:  # the peer dialled in the meantime
                return self._up[self._peer]
            try:
                return await self._connect_to(host, port)
            except OSError as error:
                failure = error
        raise failure

    async def _connect_to(self, host: str, port: int) -> Link:
        link = Link(self._owner, self._peer)
        try:
            async with asyncio.timeout(self._owner.policy.connect_s):
                await self._owner.loop.create_connection(lambda: link, host, port)
        except OSError:
            # On a busy node the timeout can fire after `connection_made`. uvloop then closes the
            # transport without `connection_lost`, and every write to the link would raise.
            link.abort()
            raise
        return link


async def _resolve(name: HostName) -> list[str]:
    """Return the IP addresses to try. Raises OSError."""
    try:
        async with asyncio.timeout(LOOKUP_WAIT_S):
            addresses = await name.resolve()
    except OSError:  # which includes the timeout
        cause = name.error or "the lookup timed out"
        raise OSError(f"cannot resolve {name.host}: {cause}") from None
    return list(dict.fromkeys(address.ip for address in addresses))
