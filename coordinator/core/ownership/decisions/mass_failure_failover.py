"""Resumes failover without an operator after a mass failure has paused it.

An unresponsive executor is failed over when replacement capacity has joined, or after
`mass_failure_hold_s` if the live executors have room for its load. Its shards still move only
after its lease has expired.
"""

from collections.abc import Sequence
from math import fsum, inf

from coordinator.core.commands import Command, Refused
from coordinator.core.messages import COORDINATOR
from coordinator.core.model.policy import LeaseLoss, Policy
from coordinator.core.model.types import Executor
from coordinator.core.ownership.decisions.mass_failure import proceed_command, summarize_liveness
from coordinator.core.ownership.trackers.mass_failure import FailoverHold
from coordinator.core.placement.fleet_summary import Fleet, build_fleet
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.capacity import has_known_capacities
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
    age_s = max(0.0, (at_ms - alarm.since_ms) / 1000)
    hold = soft.mass_failure.hold or soft.mass_failure.begin_hold(since=now - age_s)
    fleet = build_fleet(namespace, soft, now)
    silent = summarize_liveness(namespace, soft, now).silent
    hold.responders.add(namespace, _responding(soft, fleet), now)
    hold.released &= {record.id for record in silent}
    if not silent or not fleet.open_executors:
        hold.lacks_room = False
        return []

    is_over = hold.is_over(limit_s, policy.lease_ttl_s, now)
    replacements = _joined_capacity(soft, fleet, hold.since - 2.0 * policy.lease_ttl_s)
    _release_replaced(hold, silent, replacements)
    if is_over:
        room = _spare_capacity(fleet) if has_known_capacities(namespace, soft) else inf
        _release_fitting(hold, silent, fleet, room)
    are_all_released = len(hold.released) == len(silent)
    hold.lacks_room = is_over and not are_all_released
    if not are_all_released:
        return []

    reason = f"held for {limit_s:g} s" if is_over else "replacement executors joined"
    command = proceed_command(namespace, soft, now, by=COORDINATOR, reason=reason, at_ms=at_ms)
    return [] if isinstance(command, Refused) else [command]


def _responding(soft: SoftState, fleet: Fleet) -> set[str]:
    """The open executors that this leader has heard from. At first, it treats all as open."""
    return {name for name, _ in soft.reports.sequences if name in fleet.open_executors}


def _release_replaced(hold: FailoverHold, silent: Sequence[Executor], capacity: float) -> None:
    """Release executors until their capacity matches that of the replacements."""
    for record in silent:
        if record.id not in hold.released and hold.released_capacity < capacity:
            hold.released.add(record.id)
            hold.released_capacity += record.profile.capacity


def _release_fitting(
    hold: FailoverHold, silent: Sequence[Executor], fleet: Fleet, room: float
) -> None:
    """Release the executors whose load fits beside that of those already released."""
    room -= fsum(fleet.loads[name] for name in hold.released)
    for record in silent:
        if record.id not in hold.released and fleet.loads[record.id] <= room:
            hold.released.add(record.id)
            room -= fleet.loads[record.id]


def _joined_capacity(soft: SoftState, fleet: Fleet, since: float) -> float:
    """The capacity of the open executors that joined without shards after `since`."""
    names = fleet.open_executors.keys() & soft.rollout.newcomers_after(since)
    return fsum(fleet.open_executors[name].capacity for name in names)


def _spare_capacity(fleet: Fleet) -> float:
    return max(
        0.0, fsum(s.capacity - fleet.loads[name] for name, s in fleet.open_executors.items())
    )
