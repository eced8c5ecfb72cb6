"""The member list of a cluster, its valid changes and its encoding."""

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from coordinator.consensus.base.codec import NUMBER_MAX, TEXT_MAX, Malformed

MEMBERS_MAX: Final = 9
"""Size limit for growing a cluster. Every further member slows down each write."""
REMOVED_MAX: Final = 64
MEMBERSHIP_ENTRY: Final = 4
"""First byte of a log entry that changes the members. PySyncObj uses 0 to 3."""

_Text = Annotated[str, msgspec.Meta(min_length=1, max_length=TEXT_MAX)]


class Membership(msgspec.Struct, frozen=True):
    """The members after `version` changes. Consecutive versions differ by at most one voter."""

    version: Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]
    addresses: Annotated[Mapping[_Text, _Text], msgspec.Meta(min_length=1)]
    """Member name -> Raft address, including the learner."""
    learner: str | None = None
    """The member that receives the log but does not count toward a majority yet."""
    is_learner_ready: bool = False
    """The learner has caught up, and the next change may make it a voter."""
    removed: tuple[_Text, ...] = ()
    """Names of former members, which outdated settings may still list."""

    @property
    def voters(self) -> frozenset[str]:
        """The members that count toward a majority."""
        return frozenset(name for name in self.addresses if name != self.learner)

    @property
    def candidates(self) -> frozenset[str]:
        """The members that may campaign under this version or the next."""
        return frozenset(self.addresses) if self.is_learner_ready else self.voters

    def at(self, configured: Mapping[str, str]) -> Membership:
        """Return the same list with the configured addresses, which may have been edited."""
        addresses = {name: configured.get(name, stored) for name, stored in self.addresses.items()}
        return replace(self, addresses=addresses)

    def with_learner(self, name: str, address: str) -> Membership:
        """Return the next version, which adds a learner."""
        addresses = {**self.addresses, name: address}
        return replace(self, version=self.version + 1, addresses=addresses, learner=name)

    def promoted(self) -> Membership:
        """Return the next version, in which the learner is ready or, if it was ready, a voter."""
        if self.is_learner_ready:
            return replace(self, version=self.version + 1, learner=None, is_learner_ready=False)
        return replace(self, version=self.version + 1, is_learner_ready=True)

    def without(self, name: str) -> Membership:
        """Return the next version, which removes a member."""
        keeps_learner = self.learner != name
        return Membership(
            self.version + 1,
            {other: address for other, address in self.addresses.items() if other != name},
            self.learner if keeps_learner else None,
            self.is_learner_ready and keeps_learner,
            (*(other for other in self.removed if other != name), name)[-REMOVED_MAX:],
        )

    def to_json(self) -> str:
        """Encode for a message or the journal."""
        return msgspec.json.encode(self).decode()

    def to_entry(self, payload: bytes) -> bytes:
        """Encode as a log entry that also applies `payload`, if any, to the state machine."""
        return bytes([MEMBERSHIP_ENTRY]) + msgspec.msgpack.encode((self, payload))


def decode_membership(text: str) -> Membership:
    """Decode the result of `to_json`. Raises Malformed."""
    try:
        return msgspec.json.decode(text, type=Membership)
    except (msgspec.DecodeError, RecursionError) as error:
        raise Malformed(f"invalid member list: {error}") from error


def decode_entry(command: bytes) -> tuple[Membership | None, bytes]:
    """Decode the result of `to_entry`. Any other entry gives (None, b"") on every node."""
    if command[0] != MEMBERSHIP_ENTRY:
        return None, b""
    try:
        return msgspec.msgpack.decode(command[1:], type=tuple[Membership, bytes])
    except ValueError, msgspec.DecodeError, RecursionError:
        return None, b""
