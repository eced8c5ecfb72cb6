"""Commands that import shards and restore a namespace from a backup. All can be repeated."""

from dataclasses import dataclass, field

from coordinator.core.model.actions import PARK_OPTIONS_FORMAT, Cordon, Drain
from coordinator.core.model.formats import STANDBY_FORMAT, WAKES_FORMAT, since_format
from coordinator.core.model.jobs import JOBS_FORMAT, JobRecord
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import NamespaceKind, Pause
from coordinator.core.model.wakes import Wake


@dataclass(frozen=True, slots=True, kw_only=True)
class ImportedShard:
    """What a file says about one shard. None leaves an attribute unchanged."""

    key: str
    executor: str | None = None
    """The preferred owner, which applies only if the shard is unassigned."""
    pin: str | None = None
    """The executor to pin the shard to, or "" to remove its pin."""
    pin_note: str = ""
    pin_until_ms: int | None = None
    park_note: str | None = None
    is_temporary: bool | None = None
    """Whether the shard can time out. A new shard cannot, unless this is true."""
    park_until_ms: int | None = field(default=None, metadata=since_format(PARK_OPTIONS_FORMAT))


@dataclass(frozen=True, slots=True, kw_only=True)
class ImportShards:
    """Create missing shards, and set preferred owners, pins and parks."""

    namespace: str
    shards: tuple[ImportedShard, ...]
    wait_until_ms: int
    """Until when all imported shards of the namespace wait for their preferred owners to join."""
    by: str
    at_ms: int
    wakes: tuple[tuple[str, Wake], ...] = field(default=(), metadata=since_format(WAKES_FORMAT))


@dataclass(frozen=True, slots=True, kw_only=True)
class BeginRestore:
    """Create a namespace if needed and set its policy.

    Unless the namespace is in service, its claim window stays open until `EndRestore`.
    """

    namespace: str
    kind: NamespaceKind
    shard_count: int
    policy: Policy
    pause: Pause | None
    by: str
    at_ms: int
    makes_standby: bool = field(default=False, metadata=since_format(STANDBY_FORMAT))
    """Set if no executor is responsive. See `rules.standby`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreRecords:
    """Add one part of a backup to a namespace."""

    namespace: str
    shards: tuple[ImportedShard, ...]
    drains: tuple[Drain, ...]
    cordons: tuple[Cordon, ...]
    by: str
    at_ms: int
    jobs: tuple[tuple[str, JobRecord], ...] = field(default=(), metadata=since_format(JOBS_FORMAT))
    """Pairs of shard key and record. The shards are in this part or an earlier one."""
    saved_at_ms: int = field(default=0, metadata=since_format(STANDBY_FORMAT))
    """When the backup was saved. In a standby, its jobs' records replace those from before then."""
    wakes: tuple[tuple[str, Wake], ...] = field(default=(), metadata=since_format(WAKES_FORMAT))
    """By key. The records of a sleeping key's jobs follow in `jobs`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EndRestore:
    """Let the claim window close."""

    namespace: str
    by: str
    at_ms: int
