"""Ends the claim window: the period in which executors report the shards they already run.

The window lasts one lease from when this node saw it open, or from the first arrival if that may be
from another cluster. Until then, an unclaimed shard may still be running under an earlier lease.
"""

from collections.abc import Mapping
from dataclasses import replace
from itertools import starmap
from math import inf
from typing import Final

from coordinator.core.commands import (
    AdoptClaims,
    CloseWindow,
    Command,
    RaiseEpochFloor,
    ReissueEpochs,
)
from coordinator.core.model.shard import ShardState
from coordinator.core.model.types import Claim
from coordinator.core.ownership.trackers.claims import chunk_claims
from coordinator.core.ownership.trackers.first_arrival import was_restored
from coordinator.core.state.claims import EPOCH_MARGIN, clock_epoch, epoch_ceiling
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

REISSUED_PER_STEP: Final = 2_000
"""A step takes no further executor once it has this many shards, so that it stays short."""


def plan_window(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """When the window is over, return stopped shards to their last owners, then close it.

    These are separate steps, so that the window closes only after the claims are applied.
    """
    ends_at = window_ends_at(namespace, soft, now)
    info = namespace.info
    if info.window is None or ends_at is None or now < ends_at:
        return []
    close = CloseWindow(namespace=info.name, created_revision=info.created_revision, at_ms=at_ms)
    if info.window.is_sealed:
        return [close]
    if not soft.claims.has_raised_floor and (
        floor := _floor(namespace, soft, info.window.epoch_floor, at_ms)
    ):
        soft.claims.has_raised_floor = True
        return [floor]
    if not soft.claims.to_reissue and (claims := _final_claims(namespace, soft, at_ms)):
        return claims
    reissues = _next_reissues(namespace, soft, info.window.epoch_floor - 1, at_ms)
    return reissues or [replace(close, only_seals=info.window.needs_seal)]


def plan_arrival_floor(soft: SoftState, at_ms: int) -> list[Command]:
    """Raise the counter to the clock for executors that came too late to claim their epochs."""
    if not soft.arrival.needs_floor:
        return []
    soft.arrival.needs_floor = False
    reason = "executors came from another cluster"
    return [RaiseEpochFloor(above=clock_epoch(at_ms), at_ms=at_ms, reason=reason)]


def _floor(
    namespace: NamespaceState, soft: SoftState, counter: int, at_ms: int
) -> RaiseEpochFloor | None:
    """Raise the counter if unclaimed shards may have had higher epochs."""
    # The saved cluster kept issuing epochs after the backup, but stayed behind the clock.
    above = clock_epoch(at_ms) if was_restored(namespace) else 0
    reason = "the restored cluster may have issued more epochs"
    if soft.claims.highest >= counter:
        above = max(above, min(soft.claims.highest + EPOCH_MARGIN, epoch_ceiling(at_ms)))
        reason = "claims are ahead of the clock"
    return RaiseEpochFloor(above=above, at_ms=at_ms, reason=reason) if above else None


def _final_claims(namespace: NamespaceState, soft: SoftState, at_ms: int) -> list[Command]:
    return [
        AdoptClaims(
            namespace=namespace.info.name,
            executor=executor,
            incarnation=namespace.executors[executor].incarnation,
            claims=chunk,
            is_held=False,
            at_ms=at_ms,
        )
        for waiting in (
            soft.claims.waiting(namespace),
            _claims_for_released(namespace, soft, at_ms),
        )
        for executor, batch in waiting.items()
        for chunk in chunk_claims(batch)
    ]


def _next_reissues(
    namespace: NamespaceState, soft: SoftState, above: int, at_ms: int
) -> list[Command]:
    """Replace the epochs from before the window: routers may have seen higher ones that were lost.

    Each executor gets one attempt.
    """
    if soft.claims.to_reissue is None:
        soft.claims.to_reissue = sorted(namespace.executors)
    old: dict[str, int] = {}
    while soft.claims.to_reissue and len(old) < REISSUED_PER_STEP:
        owned = namespace.owned(soft.claims.to_reissue.pop())
        old |= {key: epoch for key, epoch in owned.items() if epoch <= above}
    return reissue_commands(namespace.info.name, old, above, at_ms)


def reissue_commands(
    namespace: str, epochs: Mapping[str, int], above: int, at_ms: int
) -> list[Command]:
    """The commands that give these shards new epochs, on the same executors."""
    return [
        ReissueEpochs(
            namespace=namespace, keys=tuple(claim.key for claim in chunk), above=above, at_ms=at_ms
        )
        for chunk in chunk_claims(starmap(Claim, sorted(epochs.items())))
    ]


def _claims_for_released(
    namespace: NamespaceState, soft: SoftState, at_ms: int
) -> dict[str, list[Claim]]:
    """Claims for shards that a recovered state assigns to executors that do not keep running them.

    The executor may have released them in log entries that were lost, so they need new epochs. That
    cancels a handoff. A shard that is being parked or retired is not routed, and needs none.
    """
    window = namespace.info.window
    newest = 0 if window is None else min(window.epoch_floor - 1, epoch_ceiling(at_ms))
    in_flight = map(namespace.shards.__getitem__, namespace.in_flight)
    releasing = {shard.key for shard in in_flight if shard.state is ShardState.RELEASING}
    result: dict[str, list[Claim]] = {}
    for name, record in sorted(namespace.executors.items()):
        held = frozenset(soft.reports.keys.get(name, ())) - releasing
        shards = (namespace.shards[key] for key in sorted(namespace.owned(name)) if key not in held)
        own = [
            Claim(shard.key, shard.epoch)
            for shard in shards
            if shard.epoch <= newest and shard.fate is None
        ]
        if own and record.predecessor is None and not record.evicted:
            result[name] = own
    return result


def window_ends_at(namespace: NamespaceState, soft: SoftState, now: float) -> float | None:
    """When all earlier leases have expired; None if no window is open."""
    window = namespace.info.window
    if window is None:
        soft.claims.close()
        return None
    soft.claims.open(window, now)
    soft.arrival.observe(namespace, now)
    if namespace.info.is_restoring:  # Parks may still be missing.
        return inf
    since, joined_at = soft.claims.open_since(now), soft.arrival.joined_at
    if not namespace.has_executors and was_restored(namespace):
        return inf
    if joined_at is not None and (soft.claims.highest or was_restored(namespace)):
        since = max(since, joined_at)
    lease_s = max(window.lease_s, soft.claims.longest_lease_s)
    ends_at = soft.leases.lease_end(since, lease_s)
    if now >= ends_at and _routes_to_ended_run(namespace, window.epoch_floor):
        return soft.leases.lease_end(ends_at, 2 * lease_s)
    return ends_at


def _routes_to_ended_run(namespace: NamespaceState, epoch_floor: int) -> bool:
    """Whether a handoff from before the window waits for a replaced or evicted owner's lease.

    No command can give it a new epoch before that, and routers may have seen a higher one.
    """
    for shard in map(namespace.shards.__getitem__, namespace.in_flight):
        owner = namespace.executors.get(shard.executor or "")
        is_old = shard.state is ShardState.RELEASING and shard.epoch < epoch_floor
        if is_old and shard.fate is None and owner and (owner.predecessor or owner.evicted):
            return True
    return False
