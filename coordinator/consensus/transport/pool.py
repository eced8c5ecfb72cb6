"""Maintain one TCP link to each peer: listen, ping, and pass messages on.

`peers` decides which nodes get a link, and `dialler` opens the outgoing ones.

A new link is *unidentified* until the peer's hello has passed `check`. It is then *up*, and only
then are its messages delivered. A hello that was valid can become invalid when the members, their
addresses, the cluster id or the format change, so each such change checks all links again.

The pool knows nothing of Raft. It reaches its node through `NodeCallbacks`, and each `Link` reaches
the pool through the `LinkOwner` interface.
"""

import asyncio
import logging
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from coordinator.consensus.base.adapter import logger
from coordinator.consensus.base.codec import Malformed, Message, pack
from coordinator.consensus.base.interface import ConsensusConfig, ConsensusError
from coordinator.consensus.transport.addresses import (
    MemberList,
    Moved,
    decode_members,
    decode_moved,
)
from coordinator.consensus.transport.connection import Link, LinkPolicy
from coordinator.consensus.transport.dialler import Dialler
from coordinator.consensus.transport.handshake import Hello, Rejection
from coordinator.consensus.transport.peers import KnownPeers
from coordinator.consensus.transport.streams import Multiplexer, Services
from coordinator.consensus.transport.tls import RELOAD_INTERVAL_S, Certificates, TlsSession
from coordinator.runtime.addresses import listen_host
from coordinator.runtime.expiry import Expiry
from shard_coordinator._support.parsing.hosts import is_loopback, split_address

PING: Final = pack({"type": "ping"})

REMOVAL_LINGER_S: Final = 1.0
"""Time for a removed member to read the message that tells it so."""


@dataclass(slots=True, kw_only=True)
class NodeCallbacks:
    """What the pool tells its node, and asks it."""

    on_opened: Callable[[str], None]
    """The link to this peer is up."""
    on_closed: Callable[[str], None]
    """The link to this peer was up, and has closed."""
    on_message: Callable[[str, Message], None]
    """This peer has sent a message for which `LinkPool.handlers` has no entry."""
    needs_step: Callable[[str, Message], bool]
    """Whether a message that is about to be delivered must be followed by `step`."""
    step: Callable[[], None]
    """Called once after all the messages of a read, if any of them needs it."""
    step_probes: Callable[[], None]
    """Called in place of `step` if none of them needs it."""
    on_moved: Callable[[str, list[str]], None]
    """Members have new addresses. Gets the next start's `stored_moves`, and their names."""
    on_refusal: Callable[[], None]
    """A member is running, but one side refuses the link."""
    on_foreign_majority: Callable[[], None]
    """A majority of the members is in another cluster."""
    is_restarting: Callable[[], bool]
    """The value of `Hello.is_restarting`."""


class LinkPool:
    """All links of one node."""

    def __init__(
        self,
        config: ConsensusConfig,
        policy: LinkPolicy,
        *,
        rng: random.Random,
        stored_moves: str | None,
        node: NodeCallbacks,
    ) -> None:
        self.config = config
        self.peers = KnownPeers(config, policy, stored_moves)
        self.addresses = self.peers.addresses
        self.policy = policy
        self.loop = asyncio.get_running_loop()
        self.api_urls: dict[str, str] = {}
        self.up: dict[str, Link] = {}
        self.streams: dict[str, Multiplexer] = {}
        """The streams to each connected peer."""
        self.services: Services = {}
        self.handlers: dict[str, Callable[[str, Message], None]] = {"streams": self._on_streams}
        """By type, the handlers of messages that do not go to `on_message`."""
        self._node = node
        self._rng = rng
        self._is_step_needed = False
        self._checked_at_s = self._excused_until_s = self._next_reload_s = self.loop.time()
        self._certificates: Certificates | None = None
        self._unidentified: list[Link] = []
        self._server: asyncio.Server | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._diallers: dict[str, asyncio.Task[None]] = {}
        self._warned_at: dict[tuple[str, str], float] = {}
        self._heard_at: dict[str, float] = {}

    async def start(self) -> None:
        """Listen and start dialling. Raises ConsensusError if the port is unsafe or unusable."""
        if not self.config.listens:
            return
        address = self.config.raft_bind or self.config.peers[self.config.name]
        host, port = split_address(address)
        if self.policy.certificates is not None:
            self._certificates = Certificates(self.policy.certificates, self.config.name)
        elif self.policy.is_loopback_only and not is_loopback(host):
            raise ConsensusError(
                f"the Raft port {address} is not on loopback and has no TLS, so anyone who can "
                "reach it controls the cluster; configure peer certificates, or set insecure = "
                "true"
            )
        try:
            self._server = await self.loop.create_server(
                lambda: Link(self, None), listen_host(host), port, backlog=self.policy.backlog
            )
        except OSError as error:
            raise ConsensusError(f"cannot bind the Raft port {address}: {error}") from error
        self._update_peers()

    async def stop(self) -> None:
        """Cancel all tasks and close all sockets."""
        server, self._server = self._server, None
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if server is not None:
            await self._stop_accepting(server)
        for link in [*self.up.values(), *self._unidentified]:
            link.close()
        await asyncio.sleep(0)  # lets the transports call connection_lost

    async def _stop_accepting(self, server: asyncio.Server) -> None:
        """Close the port, and wait until every accepted connection has registered its link."""
        for listener in server.sockets:
            self.loop.remove_reader(listener)
        # asyncio leaks an accepted socket if the server closes before it has a transport.
        await asyncio.sleep(0)
        server.close()
        await asyncio.sleep(0)  # lets the transports call connection_made

    # Membership.

    def set_members(self, members: Mapping[str, str], revision: int) -> None:
        """Replace the member list, open and close links to match, and inform the peers."""
        if (revision, members) == self.peers.members:
            return
        self.peers.members = MemberList(revision, dict(members))
        self._update_peers()
        self._recheck_links()
        self._announce()

    def _announce(self) -> None:
        """Send the peers this node's links and, if they ever changed, its members."""
        members = {"members": self.peers.members} if self.peers.members.revision else {}
        ping = pack({"type": "ping", "links": list(self.up), **members})
        self.send({peer: [ping] for peer in self.up})

    def _learn_members(self, peer: str, members: MemberList | None) -> None:
        self.peers.note_announced(peer, members)
        self._update_peers()

    def _update_peers(self) -> None:
        for peer in self.peers.update_accepted():
            self._remove_peer(peer)
        if self._server is None:
            return
        self._tasks = [task for task in self._tasks if not task.done()]
        for peer in sorted(self.peers.accepted.keys() - self._diallers.keys() - {self.config.name}):
            dialler = Dialler(peer, self, self.peers, self.up, self._rng)
            self._diallers[peer] = self.loop.create_task(dialler.run(), name=f"dial {peer}")
            self._tasks.append(self._diallers[peer])

    def _remove_peer(self, peer: str) -> None:
        if peer in self._diallers:
            self._diallers.pop(peer).cancel()
        if peer in self.up:
            self._tasks.append(self.loop.create_task(asyncio.sleep(REMOVAL_LINGER_S)))
            self.up[peer].close_when(self._tasks[-1])
        self.api_urls.pop(peer, None)
        self._heard_at.pop(peer, None)

    # The LinkOwner interface.

    def hello_to(self, peer: str) -> Hello:
        """Build this node's hello for `peer`."""
        config = self.config
        return Hello(
            config.name,
            peer,
            self.peers.cluster_id,
            config.api_url,
            address=config.peers[config.name],
            moved=self.addresses.moved,
            formats=config.formats,
            is_restarting=self._node.is_restarting(),
            members=self.peers.members if self.peers.members.revision else None,
        )

    def create_session(self, *, is_server: bool) -> TlsSession | None:
        """Return a TLS session for a new connection, or None on a plaintext port."""
        certificates = self._certificates
        return None if certificates is None else certificates.session(is_server=is_server)

    def check_names(self, names: frozenset[str], dialled: str | None) -> Rejection | None:
        """Reject a certificate whose DNS names match no expected peer."""
        if self._certificates is None:
            return Rejection("this node has no certificates")
        return self.peers.check_certificate(self._certificates, names, dialled)

    def _is_named(self, peer: str, names: frozenset[str]) -> bool:
        return self._certificates is not None and self._certificates.name_of(peer) in names

    def check(
        self, hello: Hello, dialled: str | None, names: frozenset[str] | None
    ) -> Rejection | None:
        """Return why the hello is rejected, or None. `names` come from the peer's certificate."""
        if names is not None and not self._is_named(hello.name, names):
            return Rejection("the certificate does not match the name in the hello")
        if dialled is not None and hello.name != dialled:
            return Rejection(f"{hello.name} answers at the address of {dialled}")
        if not self.policy.checks_cluster and hello.name in self.peers.accepted:
            return None
        rejection = self.peers.check_membership(hello)
        if rejection is not None:
            if self.peers.note_claim(hello):
                self._node.on_foreign_majority()
            return rejection
        self.learn_moves(hello.moved)  # learn moves first: the peer may report its own
        return self.peers.check_address_and_version(hello)

    def is_redundant(self, link: Link, peer: str) -> bool:
        """Return whether `link` must be closed, instead of replacing the established one.

        If both nodes dial at once and each kept its newest link, each could close the one that the
        other has kept. So both prefer the link that the node with the higher name has dialled.
        """
        established = self.up.get(peer)
        if established is None:
            return False
        return self._is_preferred(established, peer) and not self._is_preferred(link, peer)

    def _is_preferred(self, link: Link, peer: str) -> bool:
        return link.is_outbound if self.config.name > peer else not link.is_outbound

    def on_rejected(self, peer: str, rejection: Rejection) -> None:
        """Log the rejection, learn of a removal, and track which peers are in another cluster."""
        self.warn("link_refused", peer, rejection.reason)
        if peer not in self.peers.members.addresses:
            return
        self._node.on_refusal()
        if rejection.members is not None:
            self._node.on_message(peer, {"type": "members", "members": rejection.members})
        if rejection.is_foreign and peer not in self.up and self.peers.note_foreign(peer):
            self._node.on_foreign_majority()

    def add_unidentified(self, link: Link) -> None:
        """Register an inbound connection, closing the oldest unidentified one at the limit."""
        self._unidentified.append(link)
        while len(self._unidentified) > self.policy.unidentified_max:
            self._unidentified[0].abort()

    def link_up(self, link: Link, hello: Hello) -> None:
        """Register an identified link, replacing any older link to the same peer."""
        peer = hello.name
        if link in self._unidentified:
            self._unidentified.remove(link)
        previous = self.up.get(peer)
        if previous is not None:
            previous.abort()
        self.up[peer] = link
        self.peers.foreign.discard(peer)
        self.api_urls[peer] = hello.api_url
        logger.info("link_up node=%s peer=%s", self.config.name, peer)
        self.streams[peer] = Multiplexer(link, self.services)
        self._node.on_opened(peer)
        self._learn_members(peer, hello.members)
        self._announce()

    def link_down(self, link: Link, *, was_up: bool) -> None:
        """Unregister a closed link."""
        if link in self._unidentified:
            self._unidentified.remove(link)
        if was_up and link.hello is not None and self.up.get(link.hello.name) is link:
            peer = link.hello.name
            del self.up[peer]
            self._heard_at[peer] = link.heard_at_s
            logger.info("link_down node=%s peer=%s", self.config.name, peer)
            if peer in self.streams:
                self.streams.pop(peer).close()
            self._node.on_closed(peer)
            self._announce()

    def deliver(self, link: Link, message: Message) -> None:
        """Pass a message on. Pings, which may carry members and their moves, are handled here."""
        if link.hello is None:
            return
        if message["type"] == "ping":
            link.peer_links = message.get("links", link.peer_links)
            if "members" in message:
                self._learn_members(link.hello.name, decode_members(message["members"]))
            if "moved" in message:
                self.learn_moves(decode_moved(message["moved"]))
            return
        if self._node.needs_step(link.hello.name, message):
            self._is_step_needed = True
        try:
            self.handlers.get(message["type"], self._node.on_message)(link.hello.name, message)
        except Malformed:
            raise
        except Exception:  # noqa: BLE001 - a bad message closes only its link
            logger.exception("message_failed node=%s peer=%s", self.config.name, link.hello.name)
            link.abort()

    def after_read(self) -> None:
        """Let the node act on the delivered messages."""
        if self._is_step_needed:
            self._is_step_needed = False
            self._node.step()
        else:
            self._node.step_probes()

    def _on_streams(self, peer: str, message: Message) -> None:
        if peer not in self.streams:
            raise Malformed("streams were not announced in the hello")
        self.streams[peer].receive(message)

    # Operations for the node.

    def missing_links(self) -> tuple[str, ...]:
        """Return the unconnected members, except those that all peers report as unconnected too."""
        reports = [link.peer_links for link in self.up.values()]
        return tuple(
            member
            for member in self.peers.members.addresses
            if member != self.config.name
            and member not in self.up
            and any(links is None or member in links for links in reports)
        )

    @property
    def certificate_left_s(self) -> float | None:
        """Time until this node's certificate expires. None without TLS."""
        return None if self._certificates is None else self._certificates.left_s

    @property
    def faults(self) -> tuple[str, ...]:
        """A refused reload of the certificates, their expiry, and members that are too old."""
        of_certificates = () if self._certificates is None else self._certificates.faults
        return (*of_certificates, *self.peers.version_faults())

    @property
    def certificate_expiries(self) -> list[Expiry]:
        """When the certificate in use and its CAs end."""
        return [] if self._certificates is None else self._certificates.expiries

    def refresh_certificates(self) -> None:
        """Reload the certificates. Established links are not affected."""
        if self._certificates is not None:
            self._certificates.refresh(force=True)

    def send(self, outbox: Mapping[str, list[bytes]]) -> None:
        """Send a step's messages with one write per peer."""
        for peer, frames in outbox.items():
            link = self.up.get(peer)
            if link is not None:
                link.write(frames)

    def set_cluster_id(self, cluster_id: str) -> None:
        """Set the cluster id and close links to other clusters."""
        self.peers.cluster_id = cluster_id
        self._recheck_links()

    def _recheck_links(self) -> None:
        for link in list(self.up.values()):
            rejection = self.check(link.hello, None, None) if link.hello else None
            if rejection is not None:
                link.abort()
                self.on_rejected(link.hello.name if link.hello else "", rejection)

    def set_format(self, in_force: int) -> None:
        """Raise the entry format in use and close links to peers that cannot read it."""
        if in_force > self.peers.format_in_force:
            self.peers.format_in_force = in_force
            self._recheck_links()

    def learn_moves(self, moved: Moved) -> None:
        """Apply member moves, close links to the old addresses and inform the other peers."""
        before = dict(self.addresses.moved)
        changed = self.addresses.learn(moved)
        if self.addresses.moved == before:
            return
        self._node.on_moved(self.addresses.to_json(), changed)
        self._recheck_links()
        ping = pack({"type": "ping", "moved": dict(self.addresses.moved)})
        for link in list(self.up.values()):
            link.write((ping,))

    def abort_all(self) -> None:
        """Abort every established link. Reconnection is automatic."""
        for link in list(self.up.values()):
            link.abort()

    def hello_of(self, peer: str) -> Hello | None:
        """Return the peer's hello, or None if it is not connected."""
        link = self.up.get(peer)
        return None if link is None else link.hello

    def last_heard_age_s(self, peer: str) -> float | None:
        """Return the time since any data arrived from `peer`."""
        link = self.up.get(peer)
        at = link.heard_at_s if link is not None else self._heard_at.get(peer)
        return None if at is None else max(0.0, self.loop.time() - at)

    def is_congested(self, peer: str) -> bool:
        """Return whether the write buffer for `peer` is over the congestion limit."""
        link = self.up.get(peer)
        return link is not None and link.buffered_bytes() > self.policy.congested_bytes

    def warn(self, event: str, peer: str, reason: str, level: int = logging.WARNING) -> None:
        """Log a warning, at most once in five seconds per event and peer."""
        if not self.peers.is_known(peer):
            peer = "unidentified"  # do not log or store an untrusted name
        now = self.loop.time()
        if now - self._warned_at.get((event, peer), -5.0) >= 5.0:
            self._warned_at[(event, peer)] = now
            logger.log(level, "%s node=%s peer=%s why=%r", event, self.config.name, peer, reason)

    def keep_alive(self) -> None:
        """Ping unused links, abort silent ones, and reload changed certificates.

        The node calls this after its steps, because a separate timer would wake it more often.
        """
        policy, now = self.policy, self.loop.time()
        if self._certificates is not None and now >= self._next_reload_s:
            self._next_reload_s = now + RELOAD_INTERVAL_S
            self._certificates.refresh()
        if now - self._checked_at_s > policy.dead_after_s / 2:
            # After an event loop stall, messages may be waiting unread.
            self._excused_until_s = now + policy.ping_after_s
        self._checked_at_s = now
        timeout_s = policy.dead_after_s + policy.extra_timeout_s()
        for link in list(self.up.values()):
            if now >= self._excused_until_s and now - link.heard_at_s > timeout_s:
                link.abort()
            elif now - link.written_at_s >= policy.ping_after_s:
                link.write((PING,))
