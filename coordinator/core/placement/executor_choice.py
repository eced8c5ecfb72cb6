"""Chooses executors for shards that are unassigned or must move.

Pins, imported owners and the former owners of a dry run come first, then load. The newest version
is preferred and new executors stay within their ramp-up limits, unless no other executor can take
the shard. Likewise, an executor whose load has vanished gets at most its share by count.

An executor that has been silent for half a lease gets nothing, because it may be dead. A failed
start goes to an untried executor, or two broken ones would trade the shard for ever. A ramp-up is
ignored if no other executor has room, because an unassigned shard is worse than a cold cache.
"""

from collections.abc import Collection, Iterator
from dataclasses import replace
from itertools import chain
from math import fsum, inf
from typing import NamedTuple

from coordinator.core.model.shard import UNMARKED, Shard
from coordinator.core.model.types import Placement
from coordinator.core.placement.bundles import bundle_size, place_bundles
from coordinator.core.placement.fleet_summary import Fleet, to_plan_shards
from coordinator.core.placement.ramp_up import FairShare, FillLimit
from coordinator.core.planner import PlanExecutor, PlanShard, RampAllowance, place
from coordinator.core.state.strike_index import crashes_of
from coordinator.core.tracking.soft_state import SoftState

COMMAND_BYTES_MAX = 64 * 1024
"""Size limit of a command: about 1,500 short keys. Shards that do not fit in a closing command
become unassigned, and later commands place them."""

PLANNED_MAX = 1_000
"""Shards placed per step: up to 15 ms to plan, 8 to apply. Without a bound, placing 100,000
shards would block the leader past the election timeout."""

BACKLOG_STEPS = 16
BACKLOG_PLANNED_MAX = 4_000
"""A backlog that would take more steps raises the limit up to this, because each step also reads
every executor and waits for a commit."""

TRIES_MAX = 12_000
"""Executors tried for one group of shards, in up to 30 ms. Later steps place the rest."""

_RECORD_BYTES = 16
"""The size of a placement without its names."""

PREFERRED_SHARE_MAX = 1.2
"""The most that a version or ramp-up preference puts on one executor, in fair shares."""


class _Round(NamedTuple):
    """One attempt to place the shards that are left."""

    executors: list[PlanExecutor]
    ramps: dict[str, RampAllowance]
    above: float
    """The load that a shard must exceed."""
    is_rationed: bool = True
    """Whether an executor whose load has vanished is offered only its share."""


def step_size(backlog: int) -> int:
    """Return how many of the waiting shards one step may place."""
    return max(PLANNED_MAX, min(backlog // BACKLOG_STEPS, BACKLOG_PLANNED_MAX))


def choose_executors(
    soft: SoftState, fleet: Fleet, shards: list[Shard], without: str = "", backlog: int = 0
) -> list[Placement]:
    """Choose an open executor other than `without` for each shard, heaviest first.

    A shard whose pinned executor is unavailable or at a ceiling runs elsewhere until later.
    Shards that no executor may take are left out, and so are those beyond `TRIES_MAX`. `backlog` is
    the number of shards without a running owner that later steps will place.
    """
    soft.vanished.restore_means(shard.key for shard in shards)
    size = 1 if soft.vanished.confirmed else bundle_size(fleet, backlog)
    if size > 1 and not soft.failures and without not in fleet.open_executors:
        plain: list[Shard] = []
        special: list[Shard] = []
        for shard in shards:
            is_plain = shard.marks is UNMARKED and not (shard.previous and shard.imported_owner)
            is_plain = is_plain and shard.key not in fleet.unlisted
            (plain if is_plain else special).append(shard)
        first = choose_executors(soft, fleet, special) if special else []
        return first + place_bundles(soft, fleet, plain, size)
    chosen: dict[str, Placement] = {}
    for group, part in fleet.groups(shards, chosen):
        chosen |= {choice.key: choice for choice in _choose_in_pool(soft, part, group, without)}
    return [*chosen.values()]


def former_owner(soft: SoftState, shard: Shard, among: Collection[str]) -> str | None:
    """The executor to which a dry run gives a displaced shard back, if it is among these.

    A shard that is suspected of crashes stays apart from the shards that it ran with.
    """
    restart = soft.rollout.restart
    if restart is None or not restart.gives_back or shard.pin or crashes_of(shard) > 1:
        return None
    owner = restart.displaced.first_owner(shard.key, among)
    return None if owner in soft.failures.bans(shard.key, among) else owner


def _choose_in_pool(
    soft: SoftState, fleet: Fleet, shards: list[Shard], without: str
) -> list[Placement]:
    names = fleet.open_executors.copy()
    names.pop(without, None)
    open_executors = [*names.values()]
    free: list[Shard] = []
    placements: list[Placement] = []
    for shard in shards:
        if (
            (preferred := shard.preferred or former_owner(soft, shard, names)) is not None
            and preferred in names
            and fleet.admit(shard.key, preferred)
        ):
            placements.append(Placement(shard.key, preferred))
            fleet.place(shard, preferred, soft.load_of(shard, fleet.mean))
        else:
            free.append(shard)
    candidates = to_plan_shards(fleet, soft, free)
    by_key = {shard.key: shard for shard in free}
    ownerless = [
        candidate.load for candidate in candidates if by_key[candidate.key].executor is None
    ]
    rationed = _ration_vanished(soft, open_executors, candidates)
    unlimited = _Round(open_executors, {}, -inf)
    last_resort = unlimited._replace(is_rationed=False)
    final_rounds = [unlimited, last_resort] if rationed else [last_resort]
    rounds = chain(_rounds(fleet, open_executors, ownerless), final_rounds)
    for executors, ramps, above, is_rationed in rounds:
        offered = [candidate for candidate in candidates if candidate.load > above]
        if is_rationed:
            offered = [rationed.get(candidate.key, candidate) for candidate in offered]
        result = place(
            offered,
            executors,
            fleet.loads,
            fleet.counts,
            ramps,
            room=fleet.room,
            tries_max=TRIES_MAX,
        )
        for placed in result.placed:
            placements.append(Placement(placed.key, placed.target))
            fleet.place(
                by_key[placed.key], placed.target, soft.load_of(by_key[placed.key], fleet.mean)
            )
        pending = frozenset(result.unplaced)
        candidates = [
            candidate
            for candidate in candidates
            if candidate.key in pending or candidate.load <= above
        ]
        if not candidates:
            break
    return placements


def _ration_vanished(
    soft: SoftState, executors: list[PlanExecutor], shards: list[PlanShard]
) -> dict[str, PlanShard]:
    """Ban the shards from the executors whose load has vanished, except for their share.

    As one of n executors, such an executor is offered every n-th shard. With only a limit on its
    count, it would get the heaviest ones, because they are placed first.
    """
    vanished = soft.vanished
    limited = vanished.confirmed.intersection(one.name for one in executors)
    if not limited:
        return {}
    turns = [one.name for one in executors if one.name not in limited] + sorted(limited)
    pool = executors[0].pool
    rationed = {}
    for shard in sorted(shards, key=lambda shard: (-shard.load, shard.key)):
        banned = limited - {turns[vanished.offered[pool] % len(turns)]}
        rationed[shard.key] = replace(shard, banned=shard.banned | banned)
        vanished.offered[pool] += 1
    return rationed


def _rounds(
    fleet: Fleet, executors: list[PlanExecutor], ownerless: list[float]
) -> Iterator[_Round]:
    """Yield the placement attempts that prefer the newest version or respect ramp-up limits.

    No preference fills an executor beyond `PREFERRED_SHARE_MAX` or its declared capacity.
    """
    if not fleet.newest and not fleet.ramping:
        return
    fair = FairShare.of(
        fsum([*(fleet.loads[executor.name] for executor in fleet.executors), *ownerless]),
        sum(fleet.counts[executor.name] for executor in fleet.executors) + len(ownerless),
        executors,
    )
    is_by_load = fair.load > 0.0 and not fleet.is_by_count
    share = PREFERRED_SHARE_MAX
    if is_by_load and fleet.caps_preferences:
        share = min(share, max(1.0, 1.0 / fair.load))
    whole_share = FillLimit(share, shards=1)

    def up_to(limit: FillLimit, executor: PlanExecutor) -> RampAllowance:
        ramp = fair.ramp(executor, limit, fleet.loads[executor.name], fleet.counts[executor.name])
        if not is_by_load:
            return replace(ramp, load=None)
        return replace(ramp, count=None) if limit is whole_share else ramp

    newest = [executor for executor in executors if executor.name in fleet.newest]
    if newest:
        # Ignore ramp-up: a shard placed on the old version would soon have to move again.
        yield _Round(newest, {one.name: up_to(whole_share, one) for one in newest}, -inf)
    if any(executor.name in fleet.ramping for executor in executors):
        limits = {executor.name: whole_share for executor in executors} | fleet.ramping
        # Shards too heavy for every limit go first, or they would land on top of the light ones.
        yield _Round(
            executors,
            {},
            max(0.0, *(up_to(limits[s.name], s).load or 0.0 for s in executors)),
        )
        yield _Round(
            executors,
            {executor.name: up_to(limits[executor.name], executor) for executor in executors},
            -inf,
        )


def first_chunk(placements: list[Placement]) -> list[Placement]:
    """The first placements, as many as fit in one command."""
    total = 0
    for count, placement in enumerate(placements):
        total += len(placement.key) * 4 + len(placement.executor) + _RECORD_BYTES
        if total > COMMAND_BYTES_MAX:
            return placements[:count]
    return placements


def chunk_placements(placements: list[Placement]) -> Iterator[list[Placement]]:
    """Split placements into groups that each fit one command."""
    while placements:
        head = first_chunk(placements)
        yield head
        placements = placements[len(head) :]
