"""The base class of patches, which change PySyncObj's behaviour, and their view of a member.

Message hooks run in patch order. A hook that returns None drops the message.
"""

import random
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, Protocol

from coordinator.consensus.base.adapter import Member
from coordinator.consensus.base.codec import Message
from coordinator.consensus.base.interface import ConsensusConfig
from coordinator.consensus.base.membership import Membership
from coordinator.consensus.patches.engine import Engine
from coordinator.consensus.patches.quorum import Quorum
from coordinator.consensus.storage.memory_log import MemoryLog
from coordinator.consensus.storage.snapshots import SnapshotStore
from coordinator.consensus.transport.connection import LinkPolicy

MessageFilter = Callable[[str, Message], Message | None]
"""Takes (peer, message) and returns the message to pass on, or None to drop it."""
MessageObserver = Callable[[str, Message], None]


@dataclass(slots=True)
class MemberOptions:
    """The components and limits of a member, which patches adjust before it is built."""

    config: ConsensusConfig
    settings: dict[str, Any]
    log: MemoryLog
    snapshots: SnapshotStore
    apply: Callable[[int, bytes], object]
    entry_bytes_max: int | None = None
    in_flight_max: int | None = None
    log_bytes_max: int | None = None
    links: LinkPolicy = field(default_factory=LinkPolicy)


class MemberContext(Protocol):
    """The part of `RaftMember` that patches and the leadership probe use."""

    config: ConsensusConfig
    name: str
    quorum: Quorum
    members: dict[str, Member]
    links: set[str]
    """Connected nodes. Around a membership change, some may not be members."""
    links_changed_s: float
    """When a link was last opened, closed or refused."""
    distrusted: set[str]
    """Peers whose messages are ignored because their journal is outdated."""
    engine: Engine
    snapshots: SnapshotStore
    rng: random.Random
    now: float
    is_quarantined: bool
    is_outvoted: bool
    outvoted_peers: frozenset[str]
    has_unsent_entries: bool
    is_congested: Callable[[str], bool]
    recovery_payload: Callable[[], bytes] | None

    @property
    def peers(self) -> tuple[str, ...]:
        """The other members, including a learner."""

    @property
    def leader(self) -> str | None:
        """The presumed leader."""

    @property
    def is_ready_leader(self) -> bool:
        """Whether this node leads and has applied an entry of its own term."""

    @property
    def sync_wait_s(self) -> float:
        """How long a change may currently have to wait for the disk."""

    def send_keepalive(self, peer: str) -> None:
        """Respond to a leader's append without acknowledging or rejecting it."""

    def offer_leadership(self, peer: str) -> bool:
        """Ask `peer` to start an election now. Return False unless it has the whole log."""

    def available(self) -> set[str]:
        """Return the nodes, this one included, that are connected and not quarantined."""

    def set_members(self, committed: Membership, latest: Membership) -> None:
        """Store the committed member list, and count majorities in the latest."""

    def send(self, peer: str, message: Message) -> bool:
        """Queue a message. Return False if `peer` is not connected."""

    def fail(self, reason: str) -> None:
        """Record a fatal error, after which the process must exit."""


class RaftPatch:
    """A set of hooks that do nothing by default. The simulator's `--without` takes `name`."""

    name: ClassVar[str] = ""
    raft: MemberContext

    def prepare(self, options: MemberOptions) -> None:
        """Adjust the options before the member is built."""

    def attach(self, raft: MemberContext) -> None:
        """Bind to the member, before its first message or step."""
        self.raft = raft

    def incoming(self) -> Mapping[str, MessageFilter]:
        """Return hooks, by message type, that run before PySyncObj receives a message."""
        return {}

    def delivered(self) -> Mapping[str, MessageObserver]:
        """Return hooks, by message type, that run after PySyncObj handled a message."""
        return {}

    def outgoing(self) -> Mapping[str, MessageFilter]:
        """Return hooks, by message type, for what PySyncObj sends. "*" matches every message."""
        return {}

    def may_campaign(self) -> bool:
        """Return False to veto an election after the election deadline has passed."""
        return True

    def link_opened(self, peer: str) -> None:
        """Handle a new link to `peer`."""

    def link_closed(self, peer: str) -> None:
        """Handle the loss of the link to `peer` and of the messages in transit on it."""

    def members_moved(self, moved: Iterable[str]) -> None:
        """Handle members that were replaced by new processes at new addresses."""

    def members_changed(self, previous: Membership) -> None:
        """Handle a change of the member lists. `previous` was the latest one."""

    def peer_is_quarantined(self, peer: str) -> bool:  # noqa: ARG002 - a hook
        """Return whether this patch knows that `peer` is quarantined."""
        return False

    def before_step(self) -> None:
        """Run in each step before PySyncObj's tick."""

    def after_step(self) -> None:
        """Run in each step after PySyncObj's tick, before anything is synced or sent."""


def overrides(patch: RaftPatch, hook: str) -> bool:
    """Return whether `patch` overrides the method named `hook`."""
    return getattr(type(patch), hook) is not getattr(RaftPatch, hook)


def group_hooks[Hook](tables: Iterable[Mapping[str, Hook]]) -> dict[str, tuple[Hook, ...]]:
    """Group the hooks of several patches by message type, preserving their order."""
    hooks: dict[str, tuple[Hook, ...]] = {}
    for table in tables:
        for kind, hook in table.items():
            hooks[kind] = (*hooks.get(kind, ()), hook)
    return hooks
