"""Finds ownership overlaps, epoch violations and moves in the executors' own records.

These are pure functions. All timestamps come from one clock on one machine.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal

import msgspec


class Activity(msgspec.Struct, frozen=True):
    """An event that an executor recorded as it happened."""

    kind: Literal["start", "stop", "lease", "epoch"]
    at: float
    executor: str
    incarnation: str
    key: str = ""
    epoch: int = 0
    until: float = 0.0
    """The lease deadline known to the executor at that time."""


@dataclass(frozen=True, slots=True)
class Tenure:
    """One executor running one shard, from start to stop."""

    key: str
    executor: str
    incarnation: str
    epoch_first: int
    epoch_last: int
    """An epoch can rise in place while the shard runs."""
    began_at: float
    ended_at: float | None
    """None if the executor crashed or still runs the shard."""
    valid_until: float
    """The last moment at which it ran the shard with a lease that it knew to be valid."""


@dataclass(frozen=True, slots=True)
class Overlap:
    """Two executors that ran a shard with valid leases at once."""

    earlier: Tenure
    later: Tenure

    @property
    def seconds(self) -> float:
        """The duration of the overlap."""
        return self.earlier.valid_until - self.later.began_at


def tenures_of(records: Iterable[Activity]) -> list[Tenure]:
    """Return every recorded tenure, ordered by key and time.

    A tenure without a stop is valid until its executor's last recorded lease deadline.
    """
    return sorted(
        (
            tenure
            for records_of_one in _by_incarnation(records).values()
            for tenure in _tenures_of_one(records_of_one)
        ),
        key=lambda tenure: (tenure.key, tenure.began_at),
    )


def _by_incarnation(records: Iterable[Activity]) -> Mapping[tuple[str, str], list[Activity]]:
    result: dict[tuple[str, str], list[Activity]] = defaultdict(list)
    for record in sorted(records, key=lambda record: record.at):
        result[record.executor, record.incarnation].append(record)
    return result


def _tenures_of_one(records: list[Activity]) -> list[Tenure]:
    """Return the tenures of one incarnation from its ordered records."""
    finished: list[Tenure] = []
    starts: dict[str, Activity] = {}
    epochs: dict[str, int] = {}
    lease_until = 0.0
    for record in records:
        # A record of an expired lease lacks the expiry time, so use the previous record's.
        is_over = record.until == record.at
        if not is_over:
            lease_until = max(lease_until, record.until)
        match record.kind:
            case "start":
                starts[record.key], epochs[record.key] = record, record.epoch
            case "epoch":
                epochs[record.key] = record.epoch
            case "stop" if record.key in starts:
                begun = starts.pop(record.key)
                epoch = max(epochs.pop(record.key), record.epoch)
                until = lease_until if is_over else record.until
                finished.append(_tenure(begun, epoch, record.at, min(record.at, until)))
            case "stop" | "lease":
                pass
    return finished + [
        _tenure(begun, epochs[key], None, lease_until) for key, begun in starts.items()
    ]


def _tenure(begun: Activity, epoch: int, ended_at: float | None, valid_until: float) -> Tenure:
    return Tenure(
        key=begun.key,
        executor=begun.executor,
        incarnation=begun.incarnation,
        epoch_first=begun.epoch,
        epoch_last=epoch,
        began_at=begun.at,
        ended_at=ended_at,
        valid_until=valid_until,
    )


def by_key(tenures: Iterable[Tenure]) -> dict[str, list[Tenure]]:
    """The tenures of each shard in the order in which they began."""
    result: dict[str, list[Tenure]] = defaultdict(list)
    for tenure in sorted(tenures, key=lambda tenure: tenure.began_at):
        result[tenure.key].append(tenure)
    return dict(result)


def overlaps(tenures: Iterable[Tenure]) -> list[Overlap]:
    """Find tenures that began while another executor's was valid."""
    result: list[Overlap] = []
    for of_key in by_key(tenures).values():
        longest: Tenure | None = None
        for tenure in of_key:
            if longest is not None:
                is_same = (longest.executor, longest.incarnation) == (
                    tenure.executor,
                    tenure.incarnation,
                )
                if tenure.began_at < longest.valid_until and not is_same:
                    result.append(Overlap(longest, tenure))
            if longest is None or tenure.valid_until > longest.valid_until:
                longest = tenure
    return result


def epoch_faults(tenures: Iterable[Tenure]) -> list[tuple[Tenure, Tenure]]:
    """Find pairs of a shard's tenures whose epochs do not increase, which breaks fencing.

    An incarnation keeps its epoch if its lease lapsed but was renewed before the shard was
    reassigned.
    """
    return [
        (earlier, later)
        for of_key in by_key(tenures).values()
        for earlier, later in pairwise(of_key)
        if later.epoch_first < earlier.epoch_last
        or (later.epoch_first == earlier.epoch_last and not _is_same_process(earlier, later))
    ]


def _is_same_process(one: Tenure, other: Tenure) -> bool:
    return (one.executor, one.incarnation) == (other.executor, other.incarnation)


def moves(tenures: Iterable[Tenure], since: float, until: float) -> int:
    """Count the owner changes in this period."""
    return sum(
        1
        for of_key in by_key(tenures).values()
        for earlier, later in pairwise(of_key)
        if since <= later.began_at < until and earlier.executor != later.executor
    )


def orphaned_s(tenures: Iterable[Tenure], executor: str, crashed_at: float) -> dict[str, float]:
    """Seconds from an executor's crash until each of its shards ran again; infinite if never."""
    result: dict[str, float] = {}
    for key, of_key in by_key(tenures).items():
        for tenure in of_key:
            if tenure.executor == executor and tenure.ended_at is None:
                later = [
                    other.began_at
                    for other in of_key
                    if other.began_at > max(crashed_at, tenure.began_at)
                ]
                result[key] = min(later, default=float("inf")) - crashed_at
    return result
