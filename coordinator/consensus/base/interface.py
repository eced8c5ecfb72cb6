"""Public types of the consensus package: configuration, status and errors."""

from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Protocol, runtime_checkable

ENTRY_BYTES_MAX = 1 << 20
"""Largest entry payload. Half a batch, so PySyncObj never splits an entry."""

IN_FLIGHT_MAX = 20_000
"""Most pending proposals: ten times the design load of 2,000."""

COMPACTION_ENTRIES_MAX = 100_000
"""Upper limit for `compaction_min_entries`. The `snapshot-cap` patch lets the log grow four times
as long, and that many one-byte entries still fit in one frame."""


class StateMachine(Protocol):
    """The replicated state. Every node applies the same entries in the same order."""

    def apply(self, index: int, payload: bytes) -> object:
        """Apply a committed entry. Report a rejection in the result, never by raising."""

    def snapshot(self) -> bytes:
        """Serialize the whole state. Called between entries."""

    def restore(self, data: bytes) -> None:
        """Replace the whole state. Raise and change nothing if `data` is invalid."""


@runtime_checkable
class SlicedMachine(Protocol):
    """A state machine that writes and reads snapshots incrementally.

    Each `next` call is one slice of a few milliseconds. Entries are applied between slices.
    """

    def apply(self, index: int, payload: bytes) -> object:
        """See `StateMachine.apply`."""

    def parts(self) -> Iterator[bytes]:
        """Serialize the state as of this call, unaffected by entries applied later."""

    def prepare(self, parts: Iterator[bytes]) -> Generator[None, None, Callable[[], None]]:
        """Read a snapshot into a separate state and return a function that installs it.

        Raises if the parts are not a valid snapshot.
        """


@dataclass(frozen=True, slots=True)
class PeerCertificates:
    """Paths of the PEM files for mutual TLS 1.3 on the Raft port."""

    ca: str
    """The CA that signs member certificates. May hold several during a CA rotation."""
    certificate: str
    private_key: str
    names: Mapping[str, str] = field(default_factory=dict)
    """Member name -> DNS name in its certificate, where the two differ."""


@dataclass(frozen=True, slots=True)
class ConsensusConfig:
    """Settings of one node. `peers` lists every member, including this one."""

    name: str
    peers: Mapping[str, str]
    """Member name -> "host:port" of its Raft port."""
    api_url: str
    """This node's API URL. It is sent in the handshake, so that every node knows the leader's API
    URL."""
    raft_bind: str = ""
    """Listen address, if it differs from the one in `peers` (a wildcard in a container)."""
    listens: bool = True
    """Whether to open the Raft port. A node that will never have peers needs none."""
    formats: tuple[int, int] = (1, 1)
    """Oldest and newest format of entries and snapshots that the state machine reads."""
    base_format: int = 1
    """A peer that cannot read this format gets no link, so it can always be proposed."""
    bootstrap: bool = False
    """Allow a majority of empty members to bootstrap the cluster, instead of requiring all."""
    election_timeout_s: tuple[float, float] = (0.5, 1.0)
    """Range of the random election timeout. It is at least four times the longest event loop stall
    (125 ms), so stalls cause no election."""
    fallback_timeout_s: float = 0.45
    """How long a leader keeps leading without responses from a majority. It is below the shortest
    election timeout, so an isolated leader steps down first."""
    ping_interval_s: float = 0.12
    """Interval of leader heartbeats: four per shortest election timeout."""
    link_dead_after_s: float = 1.0
    """Silence after which a link is replaced. `AdaptiveTimeout` adds to it."""
    tick_interval_s: float = 0.03
    """Timer resolution while the node is not idle. Incoming work triggers a step immediately."""
    compaction_min_entries: int = 100_000
    """Log length that triggers a snapshot: over a second at the peak rate, about 40 MB."""
    compaction_min_bytes: int = 64 << 20
    """Log size that triggers a snapshot."""
    storage_dir: str | None = None
    """Journal directory. With None, state is kept in memory and lost on restart."""
    certificates: PeerCertificates | None = None
    """Mutual TLS on the Raft port; None is plaintext."""
    insecure: bool = False
    """Allow a plaintext Raft port off loopback. Anyone who can reach it controls the cluster."""


def check_config(config: ConsensusConfig) -> list[str]:
    """Return every problem with `config`, or an empty list if it is valid."""
    shortest, longest = config.election_timeout_s
    checks = {
        f"peers: {config.name} is not among its peers": config.name in config.peers,
        "election_timeout_s: the maximum must be above the minimum": longest > shortest,
        "fallback_timeout_s: must be below the shortest election timeout, so that an isolated "
        "leader steps down before another is elected": config.fallback_timeout_s < shortest,
        "ping_interval_s: must be above zero and at most a quarter of the shortest election "
        "timeout": (0 < config.ping_interval_s * 4 <= shortest),
        "fallback_timeout_s: must exceed two ping intervals": (
            config.fallback_timeout_s > config.ping_interval_s * 2
        ),
        "link_dead_after_s: must exceed three ping intervals": (
            config.link_dead_after_s > config.ping_interval_s * 3
        ),
        "tick_interval_s: must be above zero and at most the ping interval": (
            0 < config.tick_interval_s <= config.ping_interval_s
        ),
        "compaction_min_entries: must be 2 to 100000, so that an append fits in a frame": (
            2 <= config.compaction_min_entries <= COMPACTION_ENTRIES_MAX
        ),
    }
    return [problem for problem, holds in checks.items() if not holds]


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """A node's view of another member."""

    name: str
    address: str
    connected: bool
    api_url: str | None
    match_index: int | None
    """Highest index known to be replicated on the peer. Set only on the leader."""
    last_heard_age_s: float | None
    quarantined: bool
    formats: tuple[int, int] | None = None
    """Oldest and newest entry format that the peer reads. None if it is disconnected."""
    is_learner: bool = False
    lag_s: float = 0.0
    """How long the peer has trailed the majority within the last minute. Set only on the leader."""
    reconnects: int = 0
    """Its new links within the last minute. Set only on the leader."""


@dataclass(frozen=True, slots=True)
class Status:
    """One node's view of itself and its cluster at one moment."""

    name: str
    role: str
    """leader, follower, candidate, learner or quarantined."""
    term: int
    leader: str | None
    has_quorum: bool
    """A majority of the voters is connected and not quarantined."""
    cluster_id: str | None
    commit_index: int
    applied_index: int
    log_entries: int
    log_bytes: int
    snapshot_index: int
    snapshot_bytes: int
    snapshot_age_s: float | None
    leader_contact_age_s: float | None
    """See `RaftMember.leader_contact_age_s`. None before the first contact."""
    peers: tuple[PeerStatus, ...]
    storage: str = "memory"
    """memory or journal."""
    disk_fault: str | None = None
    """Why the journal cannot be written. While set, the node does not take part in Raft."""
    file_fault: str | None = None
    """Why a restart would not find the journal. The node keeps working, as one without would."""
    stepped_age_s: float = 0.0
    """Time since the last step. A value far above the ping interval means consensus is stuck."""
    certificate_left_s: float | None = None
    """Time until this node's certificate expires. None without peer TLS."""
    formats: tuple[int, int] = (1, 1)
    """Oldest and newest entry format that this node reads."""
    format_in_force: int = 0
    """The newest format that was used; 0 before the first entry."""
    missing_links: tuple[str, ...] = ()
    """Members that this node cannot reach, although one of its peers may."""


@dataclass(frozen=True, slots=True)
class ApplyFailed:
    """The result of an entry for which `apply` raised, in violation of its contract."""

    index: int
    error: str


class ConsensusError(Exception):
    """Base class of this package's errors."""


class NotLeader(ConsensusError):  # noqa: N818
    """The node is not the leader. Nothing was or will be applied; retry on `leader`."""

    def __init__(self, leader: str | None) -> None:
        super().__init__(f"not the leader (leader: {leader or 'unknown'})")
        self.leader = leader


class Overloaded(ConsensusError):  # noqa: N818
    """Too much work is pending. Nothing was appended."""


class TooLarge(ConsensusError):  # noqa: N818
    """The payload exceeds `ENTRY_BYTES_MAX`. Nothing was appended."""


class OutcomeUnknown(ConsensusError):  # noqa: N818
    """The proposal may have been applied, may be applied later, or may never be."""


class ProbeTimeout(ConsensusError):  # noqa: N818
    """No majority confirmed the leadership in time."""


class UnknownEntry(ConsensusError):  # noqa: N818
    """Raised by `apply` or `prepare` for data in a format that this version cannot read.

    This is fatal: other nodes apply the data, so skipping it would make the states diverge.
    """


class ChangeRefused(ConsensusError):  # noqa: N818
    """The members cannot be changed in this way now. Nothing was appended."""


class TransferFailed(ConsensusError):  # noqa: N818
    """The leadership transfer failed, or its result is not known yet."""
