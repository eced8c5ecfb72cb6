"""Classifies router lookups as correct, lost or misdirected, using the executors' records.

These are pure functions. A handoff takes a commit and two messages, so a result is correct if the
executor ran the shard within that window of the lookup.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec

from coordinator.demo.ownership import Tenure

HANDOFF_S: Final = 1.0
"""Timing tolerance. A stop, acknowledgement, commit, router update and start take milliseconds; the
rest allows for a busy machine."""
LEASE_SLACK_S: Final = 1.0
"""The target: a crashed executor's shards are reassigned within one lease plus 1 s."""


class Lookup(msgspec.Struct, frozen=True):
    """A lookup result, or a run of identical table results from `since` to `until`."""

    since: float
    until: float
    key: str
    executor: str = ""
    """Empty when there was no owner."""
    epoch: int = 0
    way: str = ""
    """"table" or "http"."""
    count: int = 1
    """The number of lookups in that period."""
    error: str = ""


@dataclass(frozen=True, slots=True)
class Crash:
    """An executor that was killed."""

    executor: str
    at: float
    lease_s: float

    @property
    def over_at(self) -> float:
        """The deadline for reassigning its shards."""
        return self.at + self.lease_s + LEASE_SLACK_S


@dataclass(frozen=True, slots=True)
class Outage:
    """A period without a leader, which delays handoffs in progress."""

    since: float
    until: float


@dataclass(slots=True)
class LookupCounts:
    """Lookup counts by outcome."""

    lookups: int = 0
    lost: int = 0
    """No owner, although no crash explains it."""
    misdirected: int = 0
    """The named executor did not run the shard, although no handoff or crash explains it."""
    excused: int = 0
    """No owner, or a dead one, within a crashed executor's lease."""
    examples: list[str] = field(default_factory=list)
    ways: Counter[str] = field(default_factory=Counter)


def classify(
    lookups: Iterable[Lookup],
    tenures: Mapping[str, Sequence[Tenure]],
    crashes: Sequence[Crash] = (),
    outages: Sequence[Outage] = (),
) -> LookupCounts:
    """Check every lookup against `tenures`, which is indexed by shard key."""
    counts = LookupCounts()
    for lookup in lookups:
        counts.lookups += lookup.count
        counts.ways[lookup.way] += lookup.count
        of_key = tenures.get(lookup.key, ())
        if lookup.executor and _is_correct(lookup, of_key, outages):
            continue
        if _is_excused(lookup, of_key, crashes):
            counts.excused += lookup.count
            continue
        if lookup.executor:
            counts.misdirected += lookup.count
        else:
            counts.lost += lookup.count
        if len(counts.examples) < 5:
            counts.examples.append(_describe(lookup, of_key))
    return counts


def _is_correct(lookup: Lookup, of_key: Sequence[Tenure], outages: Sequence[Outage]) -> bool:
    """Whether the named executor ran the shard under that epoch, give or take a handoff."""
    slack_s = HANDOFF_S + sum(
        outage.until - outage.since
        for outage in outages
        if lookup.since <= outage.until + HANDOFF_S and lookup.until >= outage.since - HANDOFF_S
    )
    return any(
        tenure.executor == lookup.executor
        and tenure.epoch_first <= lookup.epoch <= tenure.epoch_last
        and tenure.began_at - slack_s <= lookup.since
        and lookup.until <= _end_of(tenure) + slack_s
        for tenure in of_key
    )


def _end_of(tenure: Tenure) -> float:
    return tenure.valid_until if tenure.ended_at is None else tenure.ended_at


def _is_excused(lookup: Lookup, of_key: Sequence[Tenure], crashes: Sequence[Crash]) -> bool:
    """Return whether a crash with a current or recently expired lease explains the result.

    The crashed executor may be returned for a shard that it was assigned but never started. A
    missing owner is accepted only for a shard that it ran.
    """
    return any(
        lookup.until >= crash.at
        and lookup.until <= crash.over_at
        and (
            lookup.executor == crash.executor
            or (not lookup.executor and _ran_at_the_end(of_key, crash.executor))
        )
        for crash in crashes
    )


def _ran_at_the_end(of_key: Sequence[Tenure], executor: str) -> bool:
    return any(one.executor == executor and one.ended_at is None for one in of_key)


def _describe(lookup: Lookup, of_key: Sequence[Tenure]) -> str:
    result = f"{lookup.executor} epoch {lookup.epoch}" if lookup.executor else "no owner"
    ran = "; ".join(
        f"{one.executor} {one.epoch_first}-{one.epoch_last} {one.began_at:.3f}-"
        f"{'' if one.ended_at is None else f'{one.ended_at:.3f}'}"
        for one in of_key[-4:]
    )
    return (
        f"{lookup.way} {lookup.key} {lookup.since:.3f}-{lookup.until:.3f}: {result}"
        f" {lookup.error}; ran: {ran}"
    )
