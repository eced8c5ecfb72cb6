"""Builds the commands for executors that join, leave, expire or restart.

A lease that has expired on the leader has already expired on the executor. One command both
closes the incarnation and reassigns its first shards. Further batches follow in the same step.
"""

from collections.abc import Mapping
from dataclasses import replace
from itertools import batched, chain, filterfalse, islice

from coordinator.core.commands import (
    CloseIncarnation,
    Command,
    ContinueRemoval,
    EndReservation,
    InheritShards,
    JoinExecutor,
    SettleReserved,
)
from coordinator.core.failures.decisions.crash_loops import (
    assess_crash,
    count_against_executor,
    record_end,
    review_crash_loops,
)
from coordinator.core.failures.trackers.crashes import NO_CRASH
from coordinator.core.model.shard import Shard, StrikeKind
from coordinator.core.model.types import (
    EPOCH_SHIFT_BITS,
    CloseCause,
    Executor,
    Incarnation,
    Placement,
)
from coordinator.core.ownership.decisions.mass_failure import is_withheld
from coordinator.core.ownership.trackers.claims import highest_claim, replaces_stale_record
from coordinator.core.placement.executor_choice import (
    PLANNED_MAX,
    choose_executors,
    first_chunk,
    step_size,
)
from coordinator.core.placement.fleet_summary import Fleet, build_fleet
from coordinator.core.rules import removal
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat
from coordinator.core.tracking.soft_state import SoftState


def arrival_floor(
    namespace: NamespaceState, soft: SoftState, heartbeat: Heartbeat, at_ms: int
) -> int:
    """The `epoch_floor` for a join: the clock, or 0 if another executor is known to be running.

    The application may come from another cluster, whose epochs its fenced stores remember. Those
    are behind the clock. Milliseconds count, because it may have joined there in the same second.
    The joiner's predecessor does not count: it may have ended without deregistering.
    """
    lease_s, now = namespace.info.policy.lease_ttl_s, heartbeat.received_at
    is_in_use = any(
        name in namespace.executors and not soft.leases.is_silent(name, lease_s, now)
        for name, _ in soft.reports.sequences
        if name != heartbeat.executor
    )
    return 0 if is_in_use else (at_ms << EPOCH_SHIFT_BITS) // 1000


def join_command(
    namespace: NamespaceState, soft: SoftState, heartbeat: Heartbeat, at_ms: int
) -> JoinExecutor:
    """Build the command that registers the heartbeat's incarnation.

    The predecessor is assessed for a crash now if it is proven dead or owns nothing. Otherwise
    that happens when its lease expires.
    """
    body = heartbeat.body
    record = namespace.executors.get(heartbeat.executor)
    holder = "" if record is None else record.predecessor or record.incarnation
    if record is not None:
        soft.crashes.record_age(namespace, record, at_ms)
    verdict = NO_CRASH
    if holder and (body.predecessor_dead == holder or not namespace.owned(heartbeat.executor)):
        verdict = assess_crash(namespace, soft, heartbeat.executor, holder, heartbeat.received_at)
        if highest_claim(heartbeat) is None:
            _count_crash(namespace, soft, heartbeat.executor, holder, heartbeat.received_at)
    if record is not None and record.predecessor is not None:  # it ended while it waited
        _count_crash(namespace, soft, record.id, record.incarnation, heartbeat.received_at)
    claimed = highest_claim(heartbeat)
    is_silent = record is not None and (record.id, record.incarnation) not in soft.reports.sequences
    if claimed is not None and is_silent and replaces_stale_record(namespace, heartbeat):
        claimed = None
    return JoinExecutor(
        namespace=namespace.info.name,
        executor=heartbeat.executor,
        incarnation=body.incarnation,
        profile=heartbeat.profile,
        at_ms=at_ms,
        predecessor_dead=body.predecessor_dead,
        claimed=claimed,
        **verdict._asdict(),
    )


def _count_crash(
    namespace: NamespaceState, soft: SoftState, executor: str, incarnation: str, now: float
) -> None:
    """Count an end without a deregistration. Its shards were down from its last heartbeat."""
    soft.traffic.unsaved.record_crash(namespace, executor, incarnation)
    record = namespace.executors[executor]
    if record.evicted and record.incarnation == incarnation:
        return
    is_holder = incarnation == (record.predecessor or record.incarnation)
    shards = len(namespace.owned(executor)) if is_holder else 0
    down_s = soft.leases.mark_crashed(executor, incarnation, now)
    if down_s is not None:
        soft.stats.record_crash(shards * down_s)


REPORT_DELAY_S = 0.2
"""An exit is at least this old when it is reported, unless heartbeats are very frequent. The shards
of another crash within that time cannot have caused it."""


def record_exit(
    namespace: NamespaceState, soft: SoftState, exited: Incarnation, now: float, at_ms: int
) -> bool:
    """End the lease of a process that has provably exited. Return whether it is still registered.

    The lease stays during a mass failure. It also stays while a shard may be causing the crashes,
    which would otherwise kill executors faster than they restart. Once the process has been
    replaced, that reason is gone, as it is for one that returns under its name.
    """
    record = namespace.executors.get(exited.executor)
    if record is None or exited.incarnation not in (record.incarnation, record.predecessor):
        return False
    soft.leases.record_exit(record.id, exited.incarnation, now)
    count_against_executor(namespace, soft, record.id, exited.incarnation, now)
    if namespace.info.mass_failure is not None:
        return True
    is_replaced = soft.successions.latest(record.id) != record.id
    if is_replaced or not _may_hold_poison(namespace, soft, record.id, now, at_ms):
        soft.leases.end(record.id, exited.incarnation, now)
    return True


def _may_hold_poison(
    namespace: NamespaceState, soft: SoftState, executor: str, now: float, at_ms: int
) -> bool:
    """Whether a shard of the exited executor was in another crash within the last lease."""
    if now < soft.crashes.storm_until:
        return True  # a storm records no strikes that could rule it out
    policy = namespace.info.policy
    since_ms = at_ms - 1000 * policy.lease_ttl_s
    exited_ms = at_ms - 1000 * min(REPORT_DELAY_S, policy.heartbeat_interval_s / 2)
    return any(
        strike.kind is StrikeKind.CRASH and since_ms < strike.at_ms < exited_ms
        for key in namespace.strikes.owned(executor)
        for strike in namespace.shards[key].strikes
    )


UNBATCHED_MAX = 2_000
"""Shards that one command may reserve or return, in about 20 ms. More are batched."""

CLOSE_SHARDS = 8
"""Closing an executor costs at least as much as placing this many shards."""

UNEVEN_RATIO = 0.01
"""In a failover, even the last bundles may be this fraction of an executor's shards. Placing them
one by one would wake every executor several times."""

AHEAD_S = 1.0
"""How long before an expiry the executor totals are refreshed. It equals `IDLE_S`, so a turn falls
in this period unless the cluster has hundreds of namespaces."""


def plan_expiries(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Close the expired incarnations, except those protected by a mass-failure hold."""
    _grant_missing_leases(namespace, soft, now)
    commands = _continue_removal(namespace, soft, now, at_ms)
    if commands:
        return commands  # one removal at a time keeps the step short
    _precompute_totals(namespace, soft, now)
    gone: list[tuple[Executor, CloseCause]] = []
    expired = [
        lease for lease in soft.leases.expired(now) if not _is_spared(namespace, soft, *lease, now)
    ]
    for executor, incarnation in expired:
        # Record every crash before using any verdict: together they may be a storm.
        if not soft.crashes.is_recorded(executor, incarnation):
            record_end(namespace, soft, executor, incarnation, now)
    if soft.crashes.needs_review:
        review_crash_loops(namespace, soft, now)
    room = step_size(sum(len(namespace.owned(executor)) for executor, _ in expired))
    for executor, incarnation in expired:
        record = namespace.executors.get(executor)
        if record is None or incarnation not in (record.incarnation, record.predecessor):
            soft.forget_executor(executor, incarnation)
            continue
        if incarnation == record.incarnation and record.predecessor is not None:
            continue
        # Close only as many as one step can reassign. Later steps handle the rest.
        planned = min(max(len(namespace.owned(executor)), CLOSE_SHARDS), PLANNED_MAX)
        if planned > room:
            break
        room -= planned
        _count_crash(namespace, soft, executor, incarnation, now)
        if record.predecessor is None:
            cause = CloseCause.EVICTED if record.evicted else CloseCause.EXPIRED
            gone.append((record, cause))
            continue
        commands.append(
            InheritShards(
                namespace=namespace.info.name,
                executor=executor,
                predecessor=incarnation,
                at_ms=at_ms,
                **assess_crash(namespace, soft, executor, incarnation, now)._asdict(),
            )
        )
    for record, _ in gone:
        soft.leases.close(record.id, record.incarnation)
    return commands + _closing_commands(namespace, soft, gone, now, at_ms) if gone else commands


def _closing_commands(
    namespace: NamespaceState,
    soft: SoftState,
    gone: list[tuple[Executor, CloseCause]],
    now: float,
    at_ms: int,
) -> list[Command]:
    """Close expired incarnations, and reassign as many of their shards as one step may.

    Their shards are placed together, because each placement reads the whole fleet.
    """
    closes, shards = [], []
    for record, cause in gone:
        close = _bare_close(namespace, soft, record, cause=cause, now=now, at_ms=at_ms)
        is_kept = close.reserve_s > 0.0  # then the first command may already finish the removal
        keys = _next_keys(namespace, record, removal.BATCH_SHARDS if is_kept else PLANNED_MAX)
        closes.append((record, close, keys))
        shards += _freed_shards(namespace, record, keys, is_kept=is_kept)
    # An executor whose lease has ended is not open, so none of them can be chosen.
    chosen = _choose(namespace, soft, build_fleet(namespace, soft, now), shards, now=now)
    commands: list[Command] = []
    for record, close, keys in closes:
        soft.crashes.record_age(namespace, record, at_ms)
        first, *rest = _in_batches(keys, chosen)
        verdict = assess_crash(namespace, soft, record.id, record.incarnation, now)
        commands.append(replace(close, placements=first, **verdict._asdict()))
        commands += _continuations(namespace, record, rest, at_ms)
    return commands


def _continue_removal(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Continue one removal that was too large for a single command."""
    if not namespace.ending:
        return []
    record = namespace.executors[min(namespace.ending)]
    fleet, is_kept = build_fleet(namespace, soft, now), record.id in namespace.reservations
    batches = _place_batches(
        namespace, soft, fleet, record, count=PLANNED_MAX, now=now, is_kept=is_kept
    )
    return _continuations(namespace, record, batches, at_ms)


def _continuations(
    namespace: NamespaceState, record: Executor, batches: list[tuple[Placement, ...]], at_ms: int
) -> list[Command]:
    return [
        ContinueRemoval(
            namespace=namespace.info.name,
            executor=record.id,
            incarnation=record.incarnation,
            placements=placements,
            at_ms=at_ms,
        )
        for placements in batches
    ]


def _is_spared(
    namespace: NamespaceState, soft: SoftState, executor: str, incarnation: str, now: float
) -> bool:
    """Whether a mass-failure hold protects the incarnation from expiry.

    There is no protection if the expiry was proposed before the hold began: that proposal must be
    resolved.
    """
    record = namespace.executors.get(executor)
    return (
        record is not None
        and record.incarnation == incarnation
        and is_withheld(namespace, soft, record, now)
        and not soft.leases.is_closing(executor, incarnation)
    )


def _grant_missing_leases(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    """Give a full lease to each registered incarnation that has none.

    This happens if a join is committed but its heartbeat fails before the renewal. Without a
    lease, the incarnation would never expire.
    """
    roster, is_known = soft.roster.refreshed(namespace), soft.leases.names().__contains__
    for executor, incarnation in filterfalse(is_known, chain(roster.present, roster.superseded)):
        if namespace.executors[executor].ending is None:  # a removal needs no lease
            soft.leases.renew(executor, incarnation, namespace.info.lease_bound_s, now)


def _precompute_totals(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    """Refresh the executor totals shortly before an expiry, to speed up the failover."""
    ends_at = soft.leases.next_deadline()
    if ends_at is not None and now < ends_at <= now + AHEAD_S:
        build_fleet(namespace, soft, now)


def close_command(
    namespace: NamespaceState,
    soft: SoftState,
    fleet: Fleet,
    record: Executor,
    *,
    cause: CloseCause,
    now: float,
    at_ms: int,
) -> CloseIncarnation:
    """Build the command that closes an incarnation and reassigns its first batch of shards.

    The shards of an executor that will return are reserved instead.
    """
    if cause is not CloseCause.LEFT:  # one that leaves reports its own losses
        soft.traffic.unsaved.record_crash(namespace, record.id, record.incarnation)
    close = _bare_close(namespace, soft, record, cause=cause, now=now, at_ms=at_ms)
    count, is_kept = removal.BATCH_SHARDS, close.reserve_s > 0.0
    (first,) = _place_batches(namespace, soft, fleet, record, count=count, now=now, is_kept=is_kept)
    return replace(close, placements=first)


def _bare_close(
    namespace: NamespaceState,
    soft: SoftState,
    record: Executor,
    *,
    cause: CloseCause,
    now: float,
    at_ms: int,
) -> CloseIncarnation:
    reserve_s = reserve_for_s(namespace, soft, record, cause, now)
    shards = len(namespace.owned(record.id)) + len(namespace.reserved(record.id))
    return CloseIncarnation(
        namespace=namespace.info.name,
        executor=record.id,
        incarnation=record.incarnation,
        cause=cause,
        placements=(),
        at_ms=at_ms,
        reserve_s=reserve_s,
        is_batched=reserve_s > 0.0 and shards > UNBATCHED_MAX,
        has_exited=soft.leases.has_exited(record.id, record.incarnation),
    )


def _place_batches(
    namespace: NamespaceState,
    soft: SoftState,
    fleet: Fleet,
    record: Executor,
    *,
    count: int,
    now: float,
    is_kept: bool,
) -> list[tuple[Placement, ...]]:
    """Choose executors for a closed incarnation's next `count` shards, grouped by command."""
    keys = _next_keys(namespace, record, count)
    shards = _freed_shards(namespace, record, keys, is_kept=is_kept)
    return _in_batches(keys, _choose(namespace, soft, fleet, shards, without=record.id, now=now))


def _next_keys(namespace: NamespaceState, record: Executor, count: int) -> list[str]:
    after = record.ending.after if record.ending and record.predecessor is not None else ""
    keys, _ = namespace.key_order.first(record.id, after, count)
    return keys


def _freed_shards(
    namespace: NamespaceState, record: Executor, keys: list[str], *, is_kept: bool
) -> list[Shard]:
    """Those of a closing incarnation's shards that are not inherited, reserved or ended."""
    if record.predecessor is not None:
        return []
    shards = [shard for shard in namespace.shards.get_all(keys) if shard.marks.fate is None]
    return [shard for shard in shards if shard.pin not in (None, record.id)] if is_kept else shards


def _choose(
    namespace: NamespaceState,
    soft: SoftState,
    fleet: Fleet,
    shards: list[Shard],
    *,
    without: str = "",
    now: float,
) -> dict[str, Placement]:
    """Place freed shards, except those that are already moving to an open executor."""
    shards = [shard for shard in shards if shard.marks.target not in fleet.open_executors]
    lost = namespace.ending.union(name for name, _ in soft.leases.expired(now))
    backlog = sum(len(namespace.owned(name)) for name in lost) - PLANNED_MAX
    backlog = max(backlog, int(UNEVEN_RATIO * len(namespace.shards)))
    return {one.key: one for one in choose_executors(soft, fleet, shards, without, backlog)}


def _in_batches(keys: list[str], chosen: Mapping[str, Placement]) -> list[tuple[Placement, ...]]:
    size = removal.BATCH_SHARDS
    return [
        tuple(first_chunk([chosen[key] for key in keys[start : start + size] if key in chosen]))
        for start in range(0, len(keys) or 1, size)
    ]


def reserve_for_s(
    namespace: NamespaceState, soft: SoftState, record: Executor, cause: CloseCause, now: float
) -> float:
    """How long to reserve a closing incarnation's shards for its successor.

    If the incarnation died during shutdown, the window counts from its last heartbeat. Downtime is
    then bounded by the longer of the window and the lease, not their sum.
    """
    window_s = namespace.return_window_s(record)
    match cause:
        case CloseCause.LEFT:
            return window_s
        case CloseCause.EXPIRED:
            return max(0.0, window_s - (soft.leases.silent_for(record.id, now) or 0.0))
        case _:
            return 0.0


def plan_returns(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Settle the shards of ended reservations, and end those whose executors did not return."""
    soft.rollout.record_reservations(namespace, now)
    if unsettled := namespace.unsettled():
        name = unsettled[0]
        keys = islice(namespace.reserved(name), PLANNED_MAX)
        return [
            SettleReserved(namespace=namespace.info.name, executor=name, keys=batch, at_ms=at_ms)
            for batch in batched(keys, removal.BATCH_SHARDS)
        ]
    return [
        EndReservation(
            namespace=namespace.info.name,
            executor=reservation.executor,
            incarnation=reservation.incarnation,
            at_ms=at_ms,
        )
        for name, reservation in sorted(namespace.reservations.items())
        if soft.rollout.away_since[name, reservation.incarnation] + reservation.window_s <= now
    ]


def next_return(namespace: NamespaceState, soft: SoftState, now: float) -> float | None:
    """When the next reservation ends."""
    soft.rollout.record_reservations(namespace, now)
    return min(
        (
            max(now, soft.rollout.away_since[name, reservation.incarnation] + reservation.window_s)
            for name, reservation in namespace.reservations.items()
        ),
        default=None,
    )
