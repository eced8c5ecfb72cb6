"""The records of backups, imports and exports."""

from collections.abc import Iterator
from typing import Any

from msgspec import Raw, Struct

from shard_coordinator.wire.protocol import decoded


class ShardRecord(Struct, frozen=True, gc=False, omit_defaults=True):
    """A shard to import, or an exported one. On import, None changes nothing."""

    key: str
    executor: str | None = None  # the owner; on import, a preference for an unassigned shard
    load: float | None = None
    pin: str | None = None  # the executor that it is pinned to; "" removes the pin
    pin_reason: str = ""  # on import, "" changes nothing
    pin_until_ms: int | None = None
    parked: str | None = None  # the reason, if it is parked
    temporary: bool | None = None  # whether it can time out; by default a new shard cannot
    parked_until_ms: int | None = None
    asleep_until_ms: int | None = None  # the time of its wake; alone, it creates no shard


class ImportReport(Struct, frozen=True):
    """What an import did, or would do."""

    created: int
    preferred: int  # unassigned shards that have a preferred owner now
    owned_elsewhere: int  # shards that stay on another executor than the imported one
    absent_executors: list[str]  # named in the import, but not joined
    room: int  # how many new shards `max_shards` allowed before the import
    expired_pins: int = 0  # pins that were skipped
    expired_parks: int = 0  # parks that were skipped
    earlier_wakes: int = 0  # keys that keep their own, earlier wake


class Progress(Struct, frozen=True):
    """How many shards an import or a restore has written."""

    applied: int
    pending: int  # sent but not confirmed, so possibly applied
    total: int


class Difference(Struct, frozen=True):
    """One kind of change that a restore makes to a namespace."""

    namespace: str  # "*" for the whole cluster
    change: str  # such as "delete pools"
    count: int
    items: list[str]  # the first 1,000
    is_destructive: bool  # it overwrites or removes something, or stops or moves shards
    is_in_service: bool = False  # executors run the namespace, and it does not become a standby


class BackupSummary(Struct, frozen=True):
    """What a backup contains."""

    cluster_id: str
    saved_at: str
    namespaces: list[str]
    shards: int
    pinned: int
    parked: int
    drains: int
    cordons: int
    differences: list[Difference] = []  # after a restore, what it changed or would change
    wakes: int = 0


class SavedWake(Struct, frozen=True, gc=False):
    """When a key must run again, if its shard has ended by then."""

    key: str
    at_ms: int


class Records(Struct, frozen=True):
    """The decoded `records` of a part."""

    shards: list[ShardRecord] = []
    drains: list[Any] = []
    cordons: list[Any] = []
    wakes: list[SavedWake] = []


class Part(Struct, frozen=True, omit_defaults=True):
    """The settings of a namespace, or some of its records.

    Both stay encoded, so that a backup keeps fields that this kit does not know.
    """

    namespace: str
    settings: Raw = Raw()
    records: Raw = Raw()


class Page(Struct, frozen=True):
    """One response of a backup or export."""

    cluster_id: str
    saved_at: str
    next_epoch: int
    part: Part | None
    next_page: str | None


class Backup(Struct, frozen=True):
    """The state of a cluster or a namespace at one point in time."""

    cluster_id: str
    saved_at: str
    next_epoch: int
    parts: list[Part]

    def records(self) -> Iterator[Records]:
        """Decode the parts that hold records."""
        return (decoded(bytes(part.records), Records) for part in self.parts if part.records)

    def by_namespace(self) -> dict[str, Backup]:
        """Split it into one backup per namespace."""
        copies: dict[str, Backup] = {}
        for part in self.parts:
            empty = Backup(self.cluster_id, self.saved_at, self.next_epoch, [])
            copies.setdefault(part.namespace, empty).parts.append(part)
        return copies

    def summary(self) -> BackupSummary:
        """Count the contents."""
        counts = dict.fromkeys(("shards", "pinned", "parked", "drains", "cordons", "wakes"), 0)
        for records in self.records():
            counts["shards"] += len(records.shards)
            counts["pinned"] += sum(shard.pin is not None for shard in records.shards)
            counts["parked"] += sum(shard.parked is not None for shard in records.shards)
            counts["drains"] += len(records.drains)
            counts["cordons"] += len(records.cordons)
            counts["wakes"] += len(records.wakes)
        names = [part.namespace for part in self.parts if part.settings]
        return BackupSummary(self.cluster_id, self.saved_at, names, differences=[], **counts)
