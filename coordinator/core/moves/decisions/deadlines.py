"""Acts on timeouts: late handoffs, finished or expired operator actions, and shortened leases."""

from collections.abc import Callable, Iterator
from itertools import chain, compress, islice
from typing import Final

from coordinator.core.commands import (
    AbortHandoffs,
    Command,
    ExpireActions,
    FinishDrains,
    FinishOverdue,
    MarkOverdue,
    SettleLease,
)
from coordinator.core.failures.decisions.cut_offs import gives_up_busy_shards
from coordinator.core.failures.decisions.failed_jobs import is_about_to_fail
from coordinator.core.model.actions import Target
from coordinator.core.model.events import EVENTS_PER_KIND_MAX
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import Claim, Executor
from coordinator.core.moves.decisions.withdrawals import (
    TARGET_CLOSED,
    drains_ended_since,
    why_withdraw,
)
from coordinator.core.ownership.decisions.mass_failure import is_withheld
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState
from coordinator.core.tracking.stats import HandoffId

CLAIMS_MAX = 500
"""Shards per command: 500 keys of 256 bytes fit in a quarter of a log entry."""

_TRACKING_DELAY_S: Final = 1.0
"""A handoff may be this old when a step first sees it."""


def plan_deadlines(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Abort stuck warm-ups, withdraw needless waiting moves, and time out unacknowledged stops.

    An unacknowledged stop is never assumed complete. The shard is marked overdue, heartbeat
    responses stop renewing it, and it is reassigned one lease later.
    """
    soft.track_handoffs(namespace, now)
    timeout_s = namespace.info.policy.handoff.release_timeout_s
    late = {
        handoff for handoff, (_, since) in soft.handoffs.open.items() if now >= since + timeout_s
    }
    aborted = _withdraw(namespace, soft, now, at_ms)
    hung: list[HandoffId] = []
    withheld = _withheld(namespace, soft, now)
    spared = withheld | _in_time(namespace, soft, now) | {*aborted}
    for handoff, (state, _) in sorted(soft.handoffs.open.items()):
        if state is ShardState.PREPARING:
            if not _is_target_open(namespace, handoff):
                aborted.setdefault(handoff, TARGET_CLOSED)
            elif handoff in late:
                aborted.setdefault(handoff, "its target did not warm up in time")
        elif handoff in late and handoff not in soft.handoffs.overdue and handoff not in spared:
            hung.append(handoff)
    over = sorted(
        handoff
        for handoff, since in soft.handoffs.overdue.items()
        if soft.leases.lease_end(since, namespace.info.lease_bound_s) <= now
        and handoff not in withheld
    )
    name = namespace.info.name
    commands: list[Command] = []
    for why in dict.fromkeys(aborted.values()):
        claims = _claims([handoff for handoff in aborted if aborted[handoff] == why])
        commands.append(AbortHandoffs(namespace=name, claims=claims, at_ms=at_ms, why=why))
    if hung:
        commands.append(MarkOverdue(namespace=name, claims=_claims(hung), at_ms=at_ms))
    if over:
        claims = _claims(over[:EVENTS_PER_KIND_MAX])  # a merged event would not name the shards
        commands.append(
            FinishOverdue(namespace=name, claims=claims, at_ms=at_ms, records_failures=True)
        )
    return commands


def _withdraw(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> dict[HandoffId, str]:
    """Choose the waiting moves to withdraw, with why, and keep balancing from repeating them."""
    soft.work.expire_withdrawals(now)
    unlisted = soft.key_lists.bans()  # such a shard cannot stay with its owner
    moves = soft.work.moves_with_work(namespace)
    moves = [shard for shard in moves if shard.executor not in unlisted.get(shard.key, ())]
    moves = [shard for shard in moves if not is_about_to_fail(soft, shard)]
    cut_off = {name for name in soft.cut_off if gives_up_busy_shards(soft, name)}
    shards = [shard for shard in moves if why_withdraw(namespace, shard, cut_off)]
    if not shards:
        return {}
    for shard in shards:
        soft.work.record_withdrawal(shard.key, now)
        if shard.next_cause is Cause.BALANCE:  # the shard has not moved after all
            soft.balancer.cooldown_until.pop(shard.key, None)
            soft.exclusions.repeat_probe(shard.target or "")
    began_at = min(since for _, since in soft.handoffs.open.values())
    ended = drains_ended_since(namespace, at_ms - 1000 * (now - began_at + _TRACKING_DELAY_S))
    return {
        (shard.key, shard.epoch): why_withdraw(namespace, shard, cut_off, ended)
        for shard in sorted(shards, key=lambda shard: shard.key)
    }


def next_deadline(namespace: NamespaceState, soft: SoftState, now: float) -> float | None:
    """When the next handoff times out."""
    withheld = _withheld(namespace, soft, now)
    spared = withheld | _in_time(namespace, soft, now)
    times = [
        since + namespace.info.policy.handoff.release_timeout_s
        for handoff, (_, since) in soft.handoffs.open.items()
        if handoff not in soft.handoffs.overdue and handoff not in spared
    ]
    bound_s = namespace.info.lease_bound_s
    times += [
        soft.leases.lease_end(since, bound_s)
        for handoff, since in soft.handoffs.overdue.items()
        if handoff not in withheld
    ]
    return min((max(at, now) for at in times), default=None)


def _in_time(namespace: NamespaceState, soft: SoftState, now: float) -> set[HandoffId]:
    """The releases that the owner reports as waiting, queued or within their time.

    A new leader also assumes that of owners that it has not heard from.
    """
    by_owner: dict[str, list[HandoffId]] = {}
    for handoff, (state, _) in soft.handoffs.open.items():
        if state is ShardState.RELEASING and (shard := namespace.shards.get(handoff[0])):
            by_owner.setdefault(shard.executor or "", []).append(handoff)
    in_time = {(shard.key, shard.epoch) for shard in soft.work.waiting_moves(namespace)}
    for owner, handoffs in by_owner.items():
        is_unheard = soft.is_unheard(namespace, owner, now)
        keys = {*soft.reports.stopping.get(owner, ())}
        in_time.update(handoff for handoff in handoffs if is_unheard or handoff[0] in keys)
    return in_time


def _withheld(namespace: NamespaceState, soft: SoftState, now: float) -> frozenset[HandoffId]:
    """The handoffs whose releasing owner is protected by a mass-failure hold."""
    alarm = namespace.info.mass_failure
    if alarm is None or not alarm.is_holding:
        return frozenset()
    return frozenset(
        handoff
        for handoff, (state, _) in soft.handoffs.open.items()
        if state is ShardState.RELEASING
        and (shard := namespace.shards.get(handoff[0])) is not None
        and (owner := namespace.executors.get(shard.executor or "")) is not None
        and is_withheld(namespace, soft, owner, now)
    )


def _is_target_open(namespace: NamespaceState, handoff: HandoffId) -> bool:
    """Whether the executor that warms up may still get the shard."""
    target = namespace.executors.get(namespace.shards[handoff[0]].target or "")
    return target is not None and namespace.accepts(target)


def _claims(ids: list[HandoffId]) -> tuple[Claim, ...]:
    return tuple(Claim(key, epoch) for key, epoch in ids[:CLAIMS_MAX])


FINISHED_MAX: Final = 1_000
"""Drains finished per command, which takes a few milliseconds to apply."""


def plan_action_expiry(
    namespace: NamespaceState, at_ms: int, has_work: Callable[[Executor], bool] = lambda _: False
) -> list[Command]:
    """Finish completed drains, and end expired operator actions.

    `has_work` tells whether a drained executor may have work that belongs to no shard.
    Expiry uses the wall clock. A wrong clock ends an action early or late, but is not unsafe.
    """
    commands: list[Command] = []
    finished = _finished(namespace, has_work)
    if finished:
        commands.append(
            FinishDrains(namespace=namespace.info.name, targets=tuple(finished), at_ms=at_ms)
        )
    pins, parks = _expired(namespace.expiring, at_ms), _expired(namespace.park_ends, at_ms)
    if pins or parks or any(end_ms <= at_ms for end_ms in _ends_ms(namespace)):
        commands.append(
            ExpireActions(namespace=namespace.info.name, at_ms=at_ms, pins=pins, parks=parks)
        )
    return commands


def _expired(ends_ms: dict[str, int], at_ms: int) -> tuple[str, ...]:
    """As many of the keys whose time is over as one command takes."""
    return tuple(islice(compress(ends_ms, map(at_ms.__ge__, ends_ms.values())), CLAIMS_MAX))


def _finished(namespace: NamespaceState, has_work: Callable[[Executor], bool]) -> list[Target]:
    """The targets of unfinished drains that have no shards or work left."""
    unfinished = [
        target for target, action in namespace.drains.items() if action.finished_ms is None
    ]

    def is_busy(record: Executor) -> bool:
        return bool(namespace.owned(record.id) or namespace.incoming(record.id)) or has_work(record)

    finished = (target for target in unfinished if not any(map(is_busy, namespace.covered(target))))
    return [*islice(finished, FINISHED_MAX)]


def next_action_expiry(namespace: NamespaceState, now: float, at_ms: int) -> float | None:
    """When the next pin, park, drain, cordon or pause expires, unless the wall clock is changed."""
    of_shards = chain(namespace.expiring.values(), namespace.park_ends.values())
    end_ms = min(chain(of_shards, _ends_ms(namespace)), default=None)
    return None if end_ms is None else now + (end_ms - at_ms) / 1000


def _ends_ms(namespace: NamespaceState) -> Iterator[int]:
    """The expiry times of the drains, the cordons and the pause."""
    pause = namespace.info.pause
    ends = chain(
        (action.until_ms for action in namespace.drains.values()),
        (action.until_ms for action in namespace.cordons.values()),
        () if pause is None else (pause.until_ms,),
    )
    return (end for end in ends if end is not None)


def plan_lease_bound(namespace: NamespaceState, soft: SoftState, now: float) -> list[Command]:
    """Lower the lease bound once all leases granted under an earlier policy have expired.

    After `lease_ttl_s` is reduced, executors may still hold the longer lease. Every leader
    assumes the longer one until this command is applied.
    """
    settled_at = old_leases_end_at(namespace, soft, now)
    if settled_at is None or now < settled_at:
        return []
    info = namespace.info
    return [SettleLease(namespace=info.name, policy_version=info.policy_version)]


def old_leases_end_at(namespace: NamespaceState, soft: SoftState, now: float) -> float | None:
    """When the earlier, longer leases have all expired; None if there are none."""
    info = namespace.info
    if info.lease_bound_s <= info.policy.lease_ttl_s:
        return None
    if soft.lease_shortened is None or soft.lease_shortened[0] != info.policy_version:
        soft.lease_shortened = (info.policy_version, now)
    return soft.leases.lease_end(soft.lease_shortened[1], info.lease_bound_s)
