"""Resumes failover without an operator after a mass failure has paused it.

An unresponsive executor is failed over when replacement capacity has joined, or after
`mass_failure_hold_s` if the live executors have room for its load. Its shards still move only
after its lease has expired.
"""

from math import fsum, inf

from coordinator.core.commands import Command, Refused
from coordinator.core.controller.fleet import Fleet, build_fleet
from coordinator.core.controller.mass_failure import proceed_command, summarize_liveness
from coordinator.core.controller.messages import COORDINATOR
from coordinator.core.model.policy import LeaseLoss, Policy
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.capacity import has_known_capacities
from coordinator.core.tracking.failures.mass_failure import FailoverHold
from coordinator.core.tracking.soft_state import SoftState


def hold_limit_s(policy: Policy) -> float | None:
    """How long a hold lasts; None if only an operator ends it.

    With `on_lease_loss=continue` the unresponsive executors may still run their shards.
    """
    return None if policy.on_lease_loss is LeaseLoss.CONTINUE else policy.mass_failure_hold_s


def plan_failover(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Release executors from the hold, and end the hold once all are released."""
    alarm, policy = namespace.info.mass_failure, namespace.info.policy
    limit_s = hold_limit_s(policy)
    if alarm is None or not alarm.is_holding or limit_s is None:
        soft.mass_failure.hold = None
        return []
    if soft.mass_failure.hold is None:
        soft.mass_failure.hold = FailoverHold(
            since=now - max(0.0, (at_ms - alarm.since_ms) / 1000),
            seen_live=soft.mass_failure.known_live,
            returned_at=soft.mass_failure.known_live_since,
        )
        soft.mass_failure.known_live = set()
    hold, fleet = soft.mass_failure.hold, build_fleet(namespace, soft, now)
    # A new leader treats every executor as open for half a lease, even without a heartbeat.
    live = {name for name, _ in soft.reports.sequences if name in fleet.open_executors}
    if live - hold.seen_live:
        hold.seen_live = live | (hold.seen_live & namespace.executors.keys())
        hold.returned_at = now
    silent = summarize_liveness(namespace, soft, now).silent
    hold.released &= {record.id for record in silent}
    hold.lacks_room = False
    if not silent or not fleet.open_executors:
        return []
    # When a partition heals, the first executor to return must not get the shards of all others.
    is_over = now - hold.since >= limit_s and now - hold.returned_at >= policy.lease_ttl_s
    replacements = _joined_capacity(soft, fleet, hold.since - 2.0 * policy.lease_ttl_s)
    room = _spare_capacity(fleet) if has_known_capacities(namespace, soft) else inf
    room -= fsum(fleet.loads[name] for name in hold.released)
    for record in silent:
        load, is_replaced = fleet.loads[record.id], hold.released_capacity < replacements
        if record.id not in hold.released and (is_replaced or (is_over and load <= room)):
            hold.released.add(record.id)
            hold.released_capacity += record.profile.capacity if is_replaced else 0.0
            room -= load
    if len(hold.released) < len(silent):
        hold.lacks_room = is_over
        return []
    reason = f"held for {limit_s:g} s" if is_over else "replacement executors joined"
    command = proceed_command(namespace, soft, now, by=COORDINATOR, reason=reason, at_ms=at_ms)
    return [] if isinstance(command, Refused) else [command]


def _joined_capacity(soft: SoftState, fleet: Fleet, since: float) -> float:
    """The capacity of the open executors that joined without shards after `since`."""
    return fsum(
        fleet.open_executors[name].capacity
        for (name, _), joined_at in soft.rollout.arrivals.items()
        if joined_at is not None and joined_at >= since and name in fleet.open_executors
    )


def _spare_capacity(fleet: Fleet) -> float:
    return max(
        0.0, fsum(s.capacity - fleet.loads[name] for name, s in fleet.open_executors.items())
    )
