"""Assigns unassigned shards, and moves shards for drains, shutdowns, pins and limits.

These moves do not use the balancer's budget. `drain_in_flight` limits them instead.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from itertools import chain, filterfalse, islice
from math import inf
from typing import Final, NamedTuple

from coordinator.core import messages
from coordinator.core.balancing.decisions.quiet import quiet_mark
from coordinator.core.commands import AssignShards, Command, StartHandoffs
from coordinator.core.drains.decisions.pace import (
    awaits_reports,
    failing_in_flight,
    record_drain_moves,
)
from coordinator.core.drains.trackers.drain_order import BiggestFirst, sort_further
from coordinator.core.failures.decisions.cut_offs import (
    describe_cut_off,
    gives_up_busy_shards,
    must_be_emptied,
)
from coordinator.core.failures.decisions.suspects import place_suspects, suspects_among
from coordinator.core.model.eligibility import Room
from coordinator.core.model.policy import BalanceBy, InitialPlacement
from coordinator.core.model.shard import Cause, Shard, ShardState
from coordinator.core.model.types import Executor, ExecutorStatus, HandoffStart, Placement
from coordinator.core.moves.decisions.spare_capacity import without_capacity
from coordinator.core.ownership.decisions.mass_failure import is_withheld
from coordinator.core.placement.backoffs import open_names
from coordinator.core.placement.executor_choice import (
    PLANNED_MAX,
    choose_executors,
    chunk_placements,
    first_chunk,
    step_size,
)
from coordinator.core.placement.fleet_summary import Fleet, build_fleet
from coordinator.core.placement.imported_shards import imported_batches
from coordinator.core.placement.last_resort import find_last_resort
from coordinator.core.placement.pools_and_ceilings import (
    has_violations,
    keys_that_fit,
    shards_to_evict,
)
from coordinator.core.planner import hash_place
from coordinator.core.planner.placement import LARGE_RATIO
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import current_room, live_limits
from coordinator.core.tracking.in_flight import active_handoffs, moves_in_flight
from coordinator.core.tracking.roster import is_expected
from coordinator.core.tracking.soft_state import SoftState

REQUIRED_CAUSES = (Cause.DRAIN, Cause.LEAVING, Cause.PIN, Cause.LIMIT)

SEARCH_INTERVAL_S: Final = 1.0
"""The least time after a search for limit violations that started no move."""

SEARCHED_SHARDS_PER_S: Final = 50_000
"""How fast shards that must move, but found no room, are examined again."""

_PINS: Final = "/pins"
"""Stands for the misplaced pins among the sources of moves. No executor has a slash in its name."""

START_UP_S: Final = 60.0
"""For this long after the first join, the loads of tasks mostly show the cost of starting them."""

HOLDS_MAX: Final = 6.0
"""The longest initial hold in multiples of `initial_hold_s`: 30 s by default. It keeps an executor
in a restart loop from delaying assignment forever."""


def hold_until(namespace: NamespaceState, soft: SoftState) -> float:
    """When the first assignment may start: `initial_hold_s` after the last join.

    There is no hold once any shard has an owner, or once a restarted fleet is complete and healthy.
    """
    if namespace.has_owners:
        return soft.began_at
    policy = namespace.info.policy
    # Imported owners and hashing depend on which executors join, not only on how many.
    needs_names = namespace.imported or policy.initial_placement is InitialPlacement.HASH
    is_ready = not needs_names and not soft.health_checks.never_passed
    if is_ready and soft.rollout.has_returned(namespace):
        return soft.began_at
    hold_s = policy.initial_hold_s
    return min(soft.rollout.last_join_at + hold_s, soft.rollout.first_join_at + HOLDS_MAX * hold_s)


def plan_assignments(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Assign the next batch of unassigned shards."""
    if not (namespace.placeable or namespace.imported):
        return []
    batches = _unassigned_batches(namespace, soft, now, at_ms)
    return _assign(namespace, _place_one_batch(namespace, soft, batches, now), at_ms)


def place_new_shards(
    namespace: NamespaceState, soft: SoftState, keys: Collection[str], now: float
) -> list[Placement]:
    """Choose the executors that `plan_assignments` would, for shards that do not exist yet.

    Returns nothing unless all of them get one. Under ceilings, the shards that have waited longest
    get the free places, and only `plan_assignments` knows that order.
    """
    if namespace.has_limits and namespace.unassigned_count:
        return []
    shards = [Shard(key=key) for key in soft.failures.ready(iter(sorted(keys)), now)]
    placements = _place_one_batch(namespace, soft, [shards], now)
    return placements if len(placements) == len(keys) else []


def _place_one_batch(
    namespace: NamespaceState, soft: SoftState, batches: Iterable[list[Shard]], now: float
) -> list[Placement]:
    """Choose executors for the first batch of which any shard can be placed."""
    if not namespace.executors or now < hold_until(namespace, soft):
        return []
    fleet = None
    for batch in batches:
        fleet = fleet or build_fleet(namespace, soft, now, is_placing=True)
        if not fleet.open_executors:
            break
        chosen: dict[str, Placement] = {}
        for group, part in fleet.groups(batch, chosen):
            chosen |= {choice.key: choice for choice in _place(namespace, soft, part, group, now)}
        if chosen:
            return [*chosen.values()]
    return []


def plan_last_resort(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Give backed-off executors the unassigned shards that no other one may take."""
    if not (namespace.placeable or namespace.imported):
        return []
    if (resort := find_last_resort(namespace, soft, now)) is None:
        return []
    for batch in _unassigned_batches(namespace, soft, now, at_ms, resort.fleet.open_executors):
        shards = [shard for shard in batch if resort.is_needed_for(shard.key)]
        if placements := choose_executors(soft, resort.fleet, shards):
            return _assign(namespace, placements, at_ms)
    return []


def _assign(namespace: NamespaceState, placements: list[Placement], at_ms: int) -> list[Command]:
    name = namespace.info.name
    return [
        AssignShards(namespace=name, placements=tuple(chunk), cause=Cause.PLACED, at_ms=at_ms)
        for chunk in chunk_placements(placements)
    ]


def _unassigned_batches(
    namespace: NamespaceState,
    soft: SoftState,
    now: float,
    at_ms: int,
    targets: Collection[str] = (),
) -> Iterator[list[Shard]]:
    """Yield the unassigned shards in batches, except those that await a retry or fit on no target.

    The default targets are the open executors.
    """
    shards, vacant = namespace.shards, namespace.placeable
    index, room = soft.limits.index, current_room(namespace)
    keys: Iterator[str]
    size = PLANNED_MAX
    if index is not None and room is not None:
        targets = targets or open_names(namespace, soft, now)
        groups = keys_that_fit(namespace, index, room, targets, at_ms)
        if first := _first_in_line(soft, room, targets, groups, now):
            yield shards.get_all(first)
        groups = keys_that_fit(namespace, index, room, targets, at_ms)
        keys = chain.from_iterable(group for _, group in groups)
    else:
        for batch in imported_batches(namespace, at_ms, PLANNED_MAX):
            yield shards.get_all(soft.failures.ready((shard.key for shard in batch), now))
        keys = iter(sorted(vacant) if len(vacant) <= PLANNED_MAX else vacant)
        size = PLANNED_MAX if soft.failures else step_size(len(vacant))
    keys = soft.failures.ready(keys, now)
    while batch := shards.get_all(islice(keys, size)):
        yield batch


def _first_in_line(
    soft: SoftState,
    room: Room,
    targets: Collection[str],
    groups: Iterable[tuple[str, Iterator[str]]],
    now: float,
) -> list[str]:
    """Return the shards that have waited longest, for each pool as many as it has free places.

    A plan orders its shards by load and key. In a larger batch, newer shards would take every place
    that becomes free, and some shards would wait for ever.
    """
    first: list[str] = []
    free: dict[str, float] = {}
    for pool, keys in groups:
        if pool not in free:
            free[pool] = room.free_places(name for name in targets if room.serves(name, pool))
        count = int(min(free[pool], PLANNED_MAX - len(first)))
        chosen = [*islice(soft.failures.ready(keys, now), count)]
        first += chosen
        free[pool] -= len(chosen)
    return first


def _place(
    namespace: NamespaceState, soft: SoftState, fleet: Fleet, vacant: list[Shard], now: float
) -> list[Placement]:
    """Choose executors for the unassigned shards of one pool."""
    suspects = suspects_among(vacant) if namespace.strikes else []
    apart = place_suspects(namespace, soft, fleet, suspects, now) if suspects else []
    withheld = {shard.key for shard in suspects}
    vacant = [shard for shard in vacant if shard.key not in withheld]
    by_hash: list[Placement] = []
    if namespace.info.policy.initial_placement is InitialPlacement.HASH:
        fresh = [shard.key for shard in vacant if shard.epoch == 0 and shard.preferred is None]
        by_hash = [
            Placement(k, e)
            for k, e in sorted(hash_place(fresh, fleet.open_executors).items())
            if fleet.admit(k, e)
        ]
    hashed = {placement.key for placement in by_hash}
    vacant = [shard for shard in vacant if shard.key not in hashed]
    if _places_by_count(namespace, soft, fleet, vacant, now):
        fleet = replace(fleet, is_by_count=True)
    by_load = choose_executors(soft, fleet, vacant, backlog=len(namespace.placeable) - PLANNED_MAX)
    return apart + by_hash + by_load


def _places_by_count(
    namespace: NamespaceState, soft: SoftState, fleet: Fleet, shards: list[Shard], now: float
) -> bool:
    """Whether these are unmeasured tasks, and no executor is known to be too busy for its share."""
    balancer = namespace.info.policy.balancer
    if not soft.reports.task_runners or balancer.by is BalanceBy.LOAD:
        return False
    if any(soft.loads.smoothed(shard.key) is not None for shard in shards):
        return False
    if now < soft.rollout.first_join_at + START_UP_S:
        return True
    mark = quiet_mark(namespace, soft, balancer, by_count=False) or 0.0
    return all(fleet.loads[one.name] <= mark * one.capacity for one in fleet.executors)


def plan_required_moves(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Handoffs away from drained, leaving and cut-off executors, and towards pins."""
    commands = _plan_within_limit(namespace, soft, now, at_ms)
    record_drain_moves(namespace, soft, commands, now, at_ms)
    return commands


def _plan_within_limit(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    search, sources = soft.limits.move_search, sources_of_moves(namespace, soft)
    # A new leader knows neither the sizes of the shards nor which of them fail.
    is_informed = not (namespace.drain_targets and awaits_reports(namespace, soft, now))
    _follow_drained(namespace, soft, sources)
    is_sorting = is_informed and not sort_further(search.orders.values())
    search.next_at = now if is_sorting else inf
    if not (sources or namespace.misplaced):
        return []
    room = _room_for_moves(namespace, soft, at_ms)
    if room.drains <= 0 or is_sorting or not is_informed:
        sources = {name: record for name, record in sources.items() if name not in search.orders}
    moves = room.exits if any(map(_is_leaving, sources.values())) else room.others
    if moves <= 0 or not (sources or namespace.misplaced):
        return []
    by_room: dict[int, list[tuple[Shard, Cause]]] = {}
    for shard, cause in _shards_to_move(namespace, soft, sources, moves, now):
        count = room.exits if cause is Cause.LEAVING else room.others
        if shard.executor in search.orders and shard.pin is None:
            count = room.drains
        if count > 0:
            by_room.setdefault(count, []).append((shard, cause))
    for count in sorted(by_room, reverse=True):
        fleet = build_fleet(namespace, soft, now)
        pending = _with_a_target(fleet, by_room[count])
        if soft.verdicts.unhealthy:
            staying = without_capacity(namespace, soft, fleet, (shard for shard, _ in pending))
            pending = [(shard, cause) for shard, cause in pending if shard.key not in staying]
        if commands := _start_handoffs(namespace, soft, fleet, pending, count=count, at_ms=at_ms):
            return commands
    if not is_sorting:
        search.advance(now)
    return []


class _Room(NamedTuple):
    """How many more moves of each kind may start."""

    exits: int
    """A leaving executor waits only for open handoffs."""
    others: int
    """Pins and cut-off workers also wait for slow starts."""
    drains: int
    """A drain also waits for the moved shards that fail."""


def _room_for_moves(namespace: NamespaceState, soft: SoftState, at_ms: int) -> _Room:
    limit = namespace.info.policy.drain_in_flight
    exits = limit - active_handoffs(namespace, soft, *REQUIRED_CAUSES)
    retried = soft.starts.count_among(namespace.failure_marks, *REQUIRED_CAUSES)
    others = exits - (soft.starts.count(*REQUIRED_CAUSES) - retried)
    failing = failing_in_flight(namespace, soft, at_ms)
    return _Room(exits, others, drains=others - len(failing))


def _follow_drained(
    namespace: NamespaceState, soft: SoftState, sources: dict[str, Executor]
) -> None:
    """Keep an order of keys for each source that only a drain empties."""
    search, loads = soft.limits.move_search, soft.loads
    known, search.orders = search.orders, {}
    for name, record in sources.items():
        if _is_leaving(record) or name in soft.cut_off:
            continue
        if name not in known:
            sizes = (live_limits(namespace).memory_of, lambda key: loads.smoothed(key) or 0.0)
            known[name] = BiggestFirst(namespace, name, sizes)
        search.orders[name] = known[name]


def _with_a_target(fleet: Fleet, pending: list[tuple[Shard, Cause]]) -> list[tuple[Shard, Cause]]:
    # If the pinned executor is silent or full, leave the shard where it is.
    pending = [
        (shard, cause)
        for shard, cause in pending
        if cause is not Cause.PIN
        or (shard.pin in fleet.open_executors and fleet.allows(shard.key, shard.pin))
    ]
    if fleet.room is not None:
        fits, limits = fleet.room.largest_fits(fleet.open_executors), fleet.room.limits
        pending = [
            (shard, cause)
            for shard, cause in pending
            if limits.memory_of(shard.key) <= fits[limits.pools.of_key(shard.key)]
        ]
    return pending


def plan_limit_moves(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Handoffs of shards that are outside their pool, or on an executor above a ceiling."""
    index = soft.limits.index
    if index is None or now < soft.limits.next_search_at:
        return []
    count = namespace.info.policy.drain_in_flight - moves_in_flight(
        namespace, soft, *REQUIRED_CAUSES
    )
    room = current_room(namespace)
    if count <= 0 or room is None:
        return []
    soft.limits.next_search_at = now + SEARCH_INTERVAL_S
    if not has_violations(namespace, index, room):
        return []
    fleet = build_fleet(namespace, soft, now)
    shards = shards_to_evict(namespace, index, fleet, room, min(count, PLANNED_MAX))
    pending = [(shard, Cause.LIMIT) for shard in shards]
    commands = _start_handoffs(namespace, soft, fleet, pending, count=count, at_ms=at_ms)
    pause_s = max(SEARCH_INTERVAL_S, len(namespace.shards) / SEARCHED_SHARDS_PER_S)
    soft.limits.next_search_at = now if commands else now + pause_s
    return commands


def plan_declined_moves(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Handoffs of shards whose owner does not list them, to executors that do."""
    pending = [
        (namespace.shards[key], Cause.LIMIT)
        for name, keys in sorted(soft.key_lists.declined.items())
        for key in dict.fromkeys(keys)
        if key in namespace.owned(name)
        and key not in namespace.in_flight
        and name in soft.key_lists.bans().get(key, ())
    ]
    if not pending:
        return []
    # Pending starts do not count, because these shards' own starts never complete.
    active = active_handoffs(namespace, soft, *REQUIRED_CAUSES)
    count = max(0, namespace.info.policy.drain_in_flight - active)
    fleet = build_fleet(namespace, soft, now)
    commands = _start_handoffs(namespace, soft, fleet, pending, count=count, at_ms=at_ms)
    if commands or (resort := find_last_resort(namespace, soft, now)) is None:
        return commands
    pending = [(shard, cause) for shard, cause in pending if resort.is_needed_for(shard.key)]
    return _start_handoffs(namespace, soft, resort.fleet, pending, count=count, at_ms=at_ms)


def _start_handoffs(
    namespace: NamespaceState,
    soft: SoftState,
    fleet: Fleet,
    pending: list[tuple[Shard, Cause]],
    *,
    count: int,
    at_ms: int,
) -> list[Command]:
    """Choose targets for the shards, and start at most `count` handoffs."""
    turns = _stop_turns(soft, pending)
    room = fleet.room
    fits = {} if room is None else room.largest_fits(fleet.open_executors)

    def large_memory(key: str) -> int:
        if room is None:
            return 0
        memory = room.limits.memory_of(key)
        return memory if memory > LARGE_RATIO * fits[namespace.pools.of_key(key)] else 0

    def order(shard: Shard) -> tuple[float, bool, int, float, str]:
        key, is_free = shard.key, shard.pin not in fleet.open_executors
        load = 0.0 if fleet.is_by_count else soft.load_of(shard, fleet.mean)
        return turns.get(key, inf), is_free, -large_memory(key), -load, key

    causes = {shard.key: cause for shard, cause in pending}
    shards = [shard for shard, _ in pending]
    if len(shards) > count:
        shards.sort(key=order)
    # Plan only the moves that start now. Under limits, the first shards may fit nowhere.
    placements = choose_executors(soft, fleet, shards[:count])
    if len(placements) < count < len(shards):
        placements += choose_executors(soft, fleet, shards[count:])
    if turns:
        placements.sort(key=lambda placement: turns.get(placement.key, inf))
    moves = [
        _start(
            namespace,
            soft,
            namespace.shards[placement.key],
            placement.executor,
            causes[placement.key],
        )
        for placement in first_chunk(placements)[:count]
        if causes[placement.key] is not Cause.PIN
        or placement.executor == namespace.shards[placement.key].pin
    ]
    if not moves:
        return []
    return [StartHandoffs(namespace=namespace.info.name, moves=tuple(moves), at_ms=at_ms)]


def _stop_turns(soft: SoftState, pending: list[tuple[Shard, Cause]]) -> dict[str, int]:
    """The position of each shard in the order in which its leaving owner stops them, if known."""
    owners = {shard.executor or "" for shard, cause in pending if cause is Cause.LEAVING}
    orders = {name: order for name in owners if (order := soft.reports.stopping.get(name))}
    turns = {key: turn for order in orders.values() for turn, key in enumerate(order)}
    # A shard that is missing from its owner's list has already stopped.
    return {shard.key: turns.get(shard.key, -1) for shard, _ in pending if shard.executor in orders}


def _start(
    namespace: NamespaceState, soft: SoftState, shard: Shard, target: str, cause: Cause
) -> HandoffStart:
    """Build a handoff, with a note for the event log."""
    source = shard.executor or ""
    reason = ""
    if cause is Cause.DRAIN:
        drain = namespace.drain_of(namespace.executors[source])
        reason = (
            f"it was cut off {describe_cut_off(soft, source)}" if drain is None else drain.reason
        )
    elif source in soft.key_lists.bans().get(shard.key, ()):
        reason = f"{source} does not list it"
    note = messages.describe_required_move(cause, source, target, reason)
    return HandoffStart(shard.key, shard.epoch, target, cause, note=note)


def _is_leaving(record: Executor) -> bool:
    return record.profile.status is ExecutorStatus.LEAVING


def sources_of_moves(namespace: NamespaceState, soft: SoftState) -> dict[str, Executor]:
    """The executors that have shards, and must give them up."""
    records = [*soft.roster.refreshed(namespace).draining]
    for name in sorted(name for name in soft.cut_off if must_be_emptied(soft, name)):
        record = namespace.executors.get(name)
        # One that is restarting keeps its shards, unless it is still cut off afterwards.
        if record is not None and is_expected(record) and not namespace.accepts(record):
            records.append(record)
    return {record.id: record for record in records if namespace.owned(record.id)}


def _in_move_order(namespace: NamespaceState, soft: SoftState, record: Executor) -> Collection[str]:
    """The executor's keys. If it is leaving, those that have stopped or stop next come first."""
    owned, order = namespace.owned(record.id), soft.reports.stopping.get(record.id)
    if not (order and _is_leaving(record)):
        return soft.limits.move_search.orders.get(record.id, owned)
    stopping = dict.fromkeys(filter(owned.__contains__, order))
    return [*filterfalse(stopping.__contains__, owned), *stopping]


def _shards_to_move(
    namespace: NamespaceState, soft: SoftState, sources: dict[str, Executor], moves: int, now: float
) -> Iterator[tuple[Shard, Cause]]:
    """Yield a bounded number of the owned shards that must move, with the cause."""
    keys = {
        name: _in_move_order(namespace, soft, record)
        for name, record in sources.items()
        if record.predecessor is None
        and not record.evicted
        and not is_withheld(namespace, soft, record, now)
    }
    windows = soft.limits.move_search.windows({**keys, _PINS: namespace.misplaced}, moves)
    for name in keys:
        is_leaving = _is_leaving(sources[name])
        ignores_pins = is_leaving or name in soft.cut_off
        gives_up_all = namespace.is_draining(sources[name]) or gives_up_busy_shards(soft, name)
        for shard in namespace.shards.get_all(sorted(windows[name])):
            if not gives_up_all and soft.work.is_busy(shard, now):
                continue
            # A pin to a drained executor wins, and the drain shows as blocked.
            if shard.state is ShardState.OWNED and (ignores_pins or shard.pin != name):
                yield shard, Cause.LEAVING if is_leaving else Cause.DRAIN
    for shard in namespace.shards.get_all(sorted(windows[_PINS])):
        if shard.state is not ShardState.OWNED or shard.executor in sources:
            continue
        owner = namespace.executors[shard.executor or ""]
        target = namespace.executors.get(shard.pin or "")
        if target and namespace.accepts(target) and not is_withheld(namespace, soft, owner, now):
            yield shard, Cause.PIN
