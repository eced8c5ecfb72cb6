"""Track member addresses: the configured ones, overridden by replicated changes ("moves").

The latest address determines which of two processes with the same name is the member. The hello
message that opens a connection lists the known moves, so a node with outdated settings can still
find its peers.

A member that has run at its moved address may change it again in `node.peers`, as every member may.
It then reports the same revision with the new address, which only nodes with the same edit accept.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

import orjson

from coordinator.consensus.base.adapter import logger
from coordinator.consensus.base.codec import Malformed
from shard_coordinator._support.parsing.hosts import split_address

Moved = Mapping[str, tuple[int, str]]
"""Member name -> (revision of the move, new address)."""

MOVED_MAX: Final = 32
"""Most moves in one message. Exceeds the size of any cluster."""
ADDRESS_CHARS_MAX: Final = 261
REVISION_MAX: Final = 1 << 62


class MemberList(NamedTuple):
    """The members as of one membership change."""

    revision: int
    """Orders the changes. Zero for the list in the settings."""
    addresses: Mapping[str, str]


class Addresses:
    """The Raft address of every member, this node included."""

    def __init__(self, own_name: str, configured: Mapping[str, str], stored: str | None) -> None:
        self._own_name = own_name
        self._listed = self._configured = configured
        self._moved: dict[str, tuple[int, str]] = {}
        if stored is not None:
            self._moved.update(decode_moved(orjson.loads(stored)))

    def claim_own_address(self) -> None:
        """Replace the address in this node's own move with the one in its settings."""
        name = self._own_name
        if name in self._moved:
            self._moved[name] = (self._moved[name][0], self._listed[name])

    def set_members(self, members: Mapping[str, str]) -> None:
        """Replace the members, and forget the moves of those that were removed."""
        for removed in self._configured.keys() - members.keys():
            self._moved.pop(removed, None)
        self._configured = members

    @property
    def moved(self) -> Moved:
        """The addresses that override the configuration."""
        return self._moved

    def lookup(self, member: str) -> str:
        """Return the member's current address."""
        moved = self._moved.get(member)
        return self._configured[member] if moved is None else moved[1]

    def alternative(self, member: str) -> str | None:
        """Return the member's address in the settings, if a move overrides it."""
        listed = self._listed.get(member)
        return listed if member in self._moved and listed != self.lookup(member) else None

    def learn(self, moves: Moved) -> list[str]:
        """Apply the newer moves and return the members whose address changed."""
        changed = []
        for member, (revision, address) in moves.items():
            known = self._moved.get(member, (0, ""))[0]
            is_listed = address == self._listed.get(member)
            if member not in self._configured or revision < known:
                continue
            # A replaced process must not store its successor's move, or it could claim it.
            if not is_listed and (revision == known or member == self._own_name):
                continue
            if address != self.lookup(member):
                changed.append(member)
                logger.info(
                    "member_moved node=%s member=%s from=%s to=%s revision=%d",
                    self._own_name,
                    member,
                    self.lookup(member),
                    address,
                    revision,
                )
            self._moved[member] = (revision, address)
        return changed

    def check(self, member: str, claimed: str) -> str | None:
        """Return an error message if `claimed` is not the member's address."""
        known = self.lookup(member)
        if claimed in ("", known):
            return None
        if member in self._moved:
            return (
                f"{member} was moved to {known}, so the process at {claimed} is obsolete; stop it, "
                "register its address with `shardctl cluster move-member`, or, if it has its "
                "journal, list that address in node.peers on every node"
            )
        return (
            f"{self._own_name} expects {member} at {known}, not {claimed}; node.peers must match "
            "on all nodes, or register the move with `shardctl cluster move-member`"
        )

    def to_json(self) -> str:
        """Return the known moves as JSON for the journal."""
        return orjson.dumps(self._moved).decode()


def decode_members(claimed: object) -> MemberList:
    """Validate a member list from a peer. Raises Malformed."""
    if type(claimed) is not tuple or tuple(map(type, claimed)) != (int, dict):
        raise Malformed("a member list must have a revision and addresses")
    revision, addresses = claimed
    if not 0 <= revision < REVISION_MAX or len(addresses) > MOVED_MAX:
        raise Malformed("a member list has an invalid revision or too many members")
    for text in (*addresses, *addresses.values()):
        if type(text) is not str or len(text) > ADDRESS_CHARS_MAX or not text.isprintable():
            raise Malformed("member names and addresses must be short, printable strings")
    try:
        for address in addresses.values():
            split_address(address)
    except ValueError as error:
        raise Malformed("a member's address must be host:port") from error
    return MemberList(revision, addresses)


def decode_moved(claimed: object) -> Moved:
    """Validate moves from a peer or the journal. Raises Malformed."""
    if type(claimed) is not dict or len(claimed) > MOVED_MAX:
        raise Malformed(f"moved members must be a map of at most {MOVED_MAX} entries")
    moved: dict[str, tuple[int, str]] = {}
    for member, move in claimed.items():
        if type(member) is not str or type(move) not in (tuple, list) or len(move) != 2:
            raise Malformed("a moved member must have a revision and an address")
        revision, address = move
        if type(revision) is not int or not 0 < revision < REVISION_MAX:
            raise Malformed("a revision must be a positive integer")
        if type(address) is not str or not 0 < len(address) <= ADDRESS_CHARS_MAX:
            raise Malformed(f"an address must be a string of 1 to {ADDRESS_CHARS_MAX} characters")
        moved[member] = (revision, address)
    return moved
