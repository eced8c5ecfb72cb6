"""Schemas for backups and for shard import and export.

Backup files store `SavedNamespace` and `SavedRecords`, so later versions must accept their fields.
"""

from typing import Annotated, Final

from msgspec import Meta, Struct

from coordinator.api.schemas.actions import Reason
from coordinator.api.schemas.data_plane import ExecutorName
from coordinator.api.schemas.jobs import JobProgress, UnixMs
from coordinator.config.policy import PolicyFields
from coordinator.core.model.policy import Policy, ShardCount
from coordinator.core.model.reports import HostName, Measurement, ShardKey, ShortText
from coordinator.core.model.types import NamespaceKind, TargetKind

RECORDS_MAX: Final = 500
"""Records per page and per request, which bounds how long each blocks a node."""

_BATCH: Final = Meta(max_length=RECORDS_MAX)


class ShardRecord(
    Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """A shard in a backup, export or import. An omitted field changes nothing.

    A reason or an expiry has no effect without its `pin` or `parked`.
    """

    key: ShardKey  #: Shard key.
    executor: ExecutorName | None = None  #: The owner; on input, a preference if it has none.
    load: Measurement | None = None  #: Smoothed load in capacity units.
    load_weight: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """How much history the load represents. With 0, the first measurement replaces it."""
    pin: HostName | None = None  #: The executor that it is pinned to. Empty removes the pin.
    pin_reason: Reason = ""
    pin_until_ms: UnixMs | None = None  #: The pin's expiry in Unix milliseconds.
    parked: Reason | None = None  #: The reason, if the shard is parked.
    parked_until_ms: UnixMs | None = None  #: The park's expiry in Unix milliseconds.
    temporary: bool | None = None
    """Whether `idle_shard_ttl_s` applies. If omitted, a new or restored shard is declared."""
    asleep_until_ms: UnixMs | None = None
    """Only in an import: when the key must run, in Unix milliseconds. The row then creates no
    shard, unless it has an executor, a pin or a park."""


class SavedWake(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A key that must run again, if its shard has ended by then."""

    key: ShardKey  #: Shard key.
    at_ms: UnixMs  #: When it must run, in Unix milliseconds.
    used_ms: Annotated[int, Meta(ge=0, le=2**53)] = 0  #: Its last use, or 0 if that is unknown.


class SavedPause(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A balancer pause in a backup."""

    reason: Reason
    by: ShortText  #: Who requested it.
    since_ms: UnixMs  #: Its start in Unix milliseconds.
    until_ms: UnixMs | None = None  #: Its expiry in Unix milliseconds.


class SavedAction(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A drain or cordon in a backup."""

    id: ShortText = ""  #: The ID of a drain.
    kind: TargetKind  #: What it applies to.
    target: ShortText  #: The name of the target.
    reason: Reason
    by: ShortText  #: Who requested it.
    since_ms: UnixMs  #: Its start in Unix milliseconds.
    until_ms: UnixMs | None = None  #: Its expiry in Unix milliseconds.


class SavedNamespace(Struct, frozen=True, kw_only=True):
    """The settings of a namespace in a backup."""

    kind: NamespaceKind  #: `fixed` or `open`.
    shard_count: int | None  #: Size of a fixed namespace; null for an open one.
    policy: Policy  #: The whole policy.
    pause: SavedPause | None  #: The balancer pause, if any.


class RestoreRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The `settings` of a backup page."""

    kind: NamespaceKind  #: `fixed` or `open`.
    shard_count: ShardCount | None = None  #: Number of shards. Required for `fixed` only.
    policy: PolicyFields = PolicyFields()  #: The policy. Omitted fields get their defaults.
    pause: SavedPause | None = None  #: The balancer pause, if any.


class SavedRecords(
    Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """Some records of one namespace."""

    saved_at_ms: UnixMs  #: When they were saved, in Unix milliseconds. Older loads count less.
    shards: Annotated[tuple[ShardRecord, ...], _BATCH] = ()  #: Shards.
    drains: Annotated[tuple[SavedAction, ...], _BATCH] = ()  #: Drains.
    cordons: Annotated[tuple[SavedAction, ...], _BATCH] = ()  #: Cordons.
    wakes: Annotated[tuple[SavedWake, ...], _BATCH] = ()  #: Wakes, before their keys' jobs.
    jobs: Annotated[tuple[JobProgress, ...], _BATCH] = ()  #: Scheduled jobs, after their shards.


class BackupPart(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The settings of a namespace, or some of its records."""

    namespace: str  #: Namespace name.
    settings: SavedNamespace | None = None  #: Set in the first part of a namespace.
    records: SavedRecords | None = None  #: Set in its other parts.


class BackupPage(Struct, frozen=True, kw_only=True):
    """One page of the state as it was when the first page was requested."""

    cluster_id: str  #: The cluster's ID.
    saved_at: str  #: When the first page was requested.
    next_epoch: int  #: All epochs issued until then are below this.
    part: BackupPart | None  #: The content; null on the last page.
    next_page: str | None  #: Pass this as `page` within a minute; null on the last page.


class PinnedTotal(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What the pins of an import add to an executor."""

    shards: Annotated[int, Meta(ge=0, le=2**62)]  #: Number of shards.
    memory: Annotated[int, Meta(ge=0, le=2**62)]  #: Their total memory.


class ImportRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A batch of shards to import."""

    shards: Annotated[tuple[ShardRecord, ...], _BATCH]  #: The shards.
    join_timeout_s: Annotated[float, Meta(ge=0, le=7 * 86_400)] = 600.0
    """How long the namespace's imported shards wait from now for their executors to join."""
    pinned: Annotated[dict[str, PinnedTotal], _BATCH] = {}
    """For a preview, the latest `pinned` totals of earlier batches, by this batch's pin targets."""


class ImportResponse(Struct, frozen=True, kw_only=True):
    """The effect of importing a batch."""

    created: int  #: Number of new shards.
    preferred: int  #: Number of unassigned shards that get a preferred owner.
    owned_elsewhere: int  #: Number of shards that stay on another executor than the imported one.
    absent_executors: list[str]  #: Imported owners and pin targets that have not joined.
    room: int  #: How many new shards `max_shards` allowed before this batch.
    expired_pins: int = 0  #: Number of pins that are skipped because they have expired.
    pinned: dict[str, PinnedTotal] = {}
    """In a preview with ceilings, the totals by pin target, including the earlier batches."""
    expired_parks: int = 0  #: Number of parks that are skipped because they have expired.
    earlier_wakes: int = 0  #: Number of keys that keep their own, earlier wake.
