"""Rules that record crashes and failed starts (strikes), and park the shards that cause them.

The leader decides which crashes count and which shards to park; see `state.poison`.
"""

from dataclasses import dataclass, replace
from typing import Final

from coordinator.core.commands import (
    Applied,
    ForgetStrikes,
    Outcome,
    ParkPoison,
    Reason,
    Refused,
)
from coordinator.core.model.events import EventKind
from coordinator.core.model.shard import (
    UNMARKED,
    Cause,
    Fate,
    Marks,
    Shard,
    ShardState,
    Strike,
    StrikeKind,
)
from coordinator.core.model.types import PendingRemoval
from coordinator.core.state.strike_index import crashes_of
from coordinator.core.state.transaction import Transaction

STRIKES_MAX: Final = 32
"""Strikes kept per shard. Halving the suspects 21 times isolates one shard in a million."""


@dataclass(frozen=True, slots=True)
class CrashStrikes:
    """The strikes of one executor crash, shared between its shards to save memory."""

    fresh: Strike
    again: Strike
    withhold_at: int
    first: dict[bool, Marks]
    """Shared marks for previously unmarked shards, by `Strike.is_fresh`."""

    @classmethod
    def of(cls, executor: str, removal: PendingRemoval) -> CrashStrikes | None:
        """Return the crash, or None if the removal does not count as one."""
        if not removal.is_crash:
            return None
        fresh = Strike(kind=StrikeKind.CRASH, executor=executor, at_ms=removal.at_ms)
        again = replace(fresh, is_fresh=False)
        first = {strike.is_fresh: Marks(strikes=(strike,)) for strike in (fresh, again)}
        return cls(fresh, again, removal.withhold_at, first)

    def add_strike(self, shard: Shard) -> Shard:
        """Return the shard with a strike for this crash."""
        strike = self.again if shard.cause is Cause.RESTART else self.fresh
        if shard.marks is UNMARKED:
            return shard.with_marks(self.first[strike.is_fresh])
        return add_strike(shard, strike)

    def withholds(self, shard: Shard) -> bool:
        """Whether the shard has so many crashes that the leader must choose its next owner."""
        return 0 < self.withhold_at <= crashes_of(shard)


def add_strike(shard: Shard, strike: Strike) -> Shard:
    """Return the shard with another strike, dropping the oldest beyond the limit."""
    return shard.replace(strikes=(*shard.strikes[1 - STRIKES_MAX :], strike))


def park(txn: Transaction, command: ParkPoison) -> Outcome:
    """Park an unassigned poison shard."""
    shard = txn.shard(command.key)
    if shard is None:
        return Refused(Reason.SHARD_NOT_FOUND, f"no shard {command.key!r}")
    if shard.state is not ShardState.VACANT or len(shard.strikes) != command.strikes:
        return Refused(
            Reason.CONFLICT, f"shard {command.key!r} changed after it was identified as poison"
        )
    txn.free(shard.replace(fate=Fate.PARKED, note=command.note), shard.cause)
    txn.emit(
        EventKind.SHARD_PARKED,
        command.at_ms,
        shard=shard,
        executor=shard.previous,
        cause="poison",
        detail=command.note,
    )
    return Applied(resource=command.key, count=1)


def forget_strikes(txn: Transaction, command: ForgetStrikes) -> Outcome:
    """Clear strikes, except those of parked or retired shards."""
    count = 0
    for key in command.keys:
        shard = txn.shard(key)
        if shard is not None and shard.strikes and shard.fate is None:
            txn.put(shard.replace(strikes=()))
            count += 1
    if count:
        txn.emit(EventKind.STRIKES_FORGOTTEN, command.at_ms, reason=command.reason, count=count)
    return Applied(count=count)
