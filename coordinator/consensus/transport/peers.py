"""Decide which nodes may have a link to this one. This module has no sockets or tasks."""

from collections.abc import Mapping

from coordinator.consensus.base.interface import ConsensusConfig
from coordinator.consensus.base.membership import Membership
from coordinator.consensus.transport.addresses import Addresses, MemberList
from coordinator.consensus.transport.connection import LinkPolicy
from coordinator.consensus.transport.handshake import (
    TEXT_MAX,
    Hello,
    Rejection,
    check_formats,
    check_hello,
)
from coordinator.consensus.transport.tls import Certificates


class KnownPeers:
    """What a node knows about its cluster, and the checks of a peer against that."""

    def __init__(
        self, config: ConsensusConfig, policy: LinkPolicy, stored_moves: str | None
    ) -> None:
        self.own_name = config.name
        self.addresses = Addresses(config.name, config.peers, stored_moves)
        self.addresses.claim_own_address()
        self.members = MemberList(0, config.peers)
        self.committed = Membership(0, config.peers)
        """The list that a removed member receives when it dials."""
        self.accepted: Mapping[str, str] = config.peers
        """This node, its members, and those in the announced lists."""
        self.cluster_id: str | None = None
        self.format_in_force = 0
        self.foreign: set[str] = set()
        """Peers that were last seen in another cluster."""
        self._too_old: set[str] = set()
        """Peers whose last hello lacked the base format."""
        self._own_address = config.peers[config.name]
        self._policy = policy
        self._base_format = config.base_format
        self._announced: dict[str, MemberList] = {}
        """By peer, its member list if that is newer than this node's."""
        self._claimed_by: set[str] = set()
        """Nodes of another cluster that count this node as a member, unknown to its settings."""

    # Member lists.

    def note_announced(self, peer: str, members: MemberList | None) -> None:
        """Record a peer's member list. It applies from the next `update_accepted`."""
        self._announced[peer] = members or MemberList(0, {})

    def update_accepted(self) -> list[str]:
        """Derive `accepted` from the member lists, and return the peers that it has lost.

        It includes the members in a peer's list with a higher revision. Otherwise a node that
        missed a change could never hear from a leader that the change added.
        """
        self._announced = {
            peer: members
            for peer, members in self._announced.items()
            if members.revision > self.members.revision
        }
        accepted = {self.own_name: self._own_address, **self.members.addresses}
        for members in sorted(self._announced.values(), key=lambda members: members.revision):
            accepted.update(members.addresses)
        removed = sorted(self.accepted.keys() - accepted.keys())
        self.accepted = accepted
        self.addresses.set_members(accepted)
        self.foreign.difference_update(removed)
        return removed

    def is_known(self, name: str) -> bool:
        """Return whether the name is that of an accepted node or a removed member."""
        return name in self.accepted or name in self.committed.removed

    # The checks of a new link, in their order.

    def check_certificate(
        self, certificates: Certificates, names: frozenset[str], dialled: str | None
    ) -> Rejection | None:
        """Reject a certificate whose DNS names match no expected peer."""
        if dialled is None and len(self.accepted) == 1:
            return None  # `note_claim` needs the hello
        known = {*self.accepted, *self.committed.removed}
        expected = known - {self.own_name} if dialled is None else {dialled}
        if any(certificates.name_of(peer) in names for peer in expected):
            return None
        presented = ", ".join(sorted(names))[:TEXT_MAX] or "no DNS name"
        return Rejection(f"its certificate is for {presented}, not for {dialled or 'a peer'}")

    def check_membership(self, hello: Hello) -> Rejection | None:
        """Reject a node that is no member of this cluster. A former member is told so."""
        rejection = check_hello(
            hello, own_name=self.own_name, members=self.accepted, cluster_id=self.cluster_id
        )
        if rejection is None:
            return None
        is_ours = hello.cluster_id is not None and hello.cluster_id == self.cluster_id
        if is_ours and hello.name not in self.accepted and hello.name in self.committed.removed:
            return Rejection(f"{hello.name} was removed", members=self.committed.to_json())
        return rejection

    def check_address_and_version(self, hello: Hello) -> Rejection | None:
        """Reject a member at an outdated address, or one that cannot read the log."""
        if self._policy.checks_addresses:
            error = self.addresses.check(hello.name, hello.address)
            if error is not None:
                return Rejection(error)
        if hello.formats[1] < self._base_format:
            self._too_old.add(hello.name)
            return Rejection(self._describe_too_old(hello.name))
        self._too_old.discard(hello.name)
        return check_formats(hello, self.format_in_force)

    def version_faults(self) -> list[str]:
        """Describe each member that gets no link because of its release."""
        too_old = self._too_old.intersection(self.members.addresses)
        return [self._describe_too_old(name) for name in sorted(too_old)]

    def _describe_too_old(self, name: str) -> str:
        return (
            f"{name} is too old to work with the release of {self.own_name}; first upgrade all"
            " nodes to the release before that, as docs/upgrade.md describes"
        )

    # Signs that this node is in the wrong cluster.

    def note_claim(self, hello: Hello) -> bool:
        """Record a rejected hello. Return whether a majority of another cluster claims this node.

        This node has then lost its journal, and founded a cluster from outdated settings.
        """
        if len(self.accepted) > 1 or self.members.revision or hello.to != self.own_name:
            return False
        members = hello.members.addresses if hello.members else {}
        is_foreign = self.cluster_id and hello.cluster_id not in (None, self.cluster_id)
        if not is_foreign or self.own_name not in members:
            return False
        self._claimed_by = {*self._claimed_by, hello.name}.intersection(members)
        return len(self._claimed_by) * 2 > len(members)

    def note_foreign(self, peer: str) -> bool:
        """Record that a member is in another cluster. Return whether a majority is."""
        if self.addresses.alternative(peer):
            return False  # another cluster may use a former address of the peer, and the same names
        self.foreign.add(peer)
        return len(self.foreign) * 2 > len(self.members.addresses)
