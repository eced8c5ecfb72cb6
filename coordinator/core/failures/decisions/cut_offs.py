"""Cuts off the workers that send heartbeats, but cannot do their work.

Such a worker cannot be reached, cannot reach the others or its own store, or fails its health
check. The leader cordons it, which tells routers and later leaders. Its shards leave by ordinary
handoffs, so a wrong choice costs moves but cannot give a shard two owners.

`cut_off_choice.py` chooses the workers, and `cut_off_rules.py` has what differs between the causes.
"""

from typing import Final

from coordinator.core.commands import Command, EndCordon, StartCordon
from coordinator.core.failures.decisions.cut_off_choice import decide_cut_offs, is_out_of_service
from coordinator.core.failures.decisions.cut_off_rules import RULES, Emptied
from coordinator.core.failures.decisions.failed_starts_and_tasks import DECISION_INTERVAL_S
from coordinator.core.failures.health.verdict import Signal
from coordinator.core.messages import COORDINATOR
from coordinator.core.model.actions import Cordon, CutOff
from coordinator.core.model.types import TargetKind
from coordinator.core.rules import admin
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

SAVE_S: Final = 3.0
"""An unhealthy worker whose change stays unsaved for so long may be unable to save it."""

_FOR_HEALTH: Final = (CutOff.UNHEALTHY, CutOff.NEVER_HEALTHY)


def plan_cut_offs(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> list[Command]:
    """Cordon the workers that are cut off, and end the cordons of those that have returned."""
    health = soft.health_checks
    _notice_untried_workers(namespace, soft)
    if now >= soft.links.next_at or health.is_decision_due:
        soft.links.next_at, health.is_decision_due = now + DECISION_INTERVAL_S, False
        soft.verdicts.outages.discard(Signal.STORE)
        has_bad_checks = health.failing or health.never_passed
        has_reports = soft.traffic.has_failures or soft.ports.doubts
        if soft.cut_off or soft.links.pairs or has_reports or has_bad_checks:
            decide_cut_offs(namespace, soft, now)
    causes = {worker: row.cause for worker, row in soft.cut_off.items()}
    name, kind, cordons = namespace.info.name, TargetKind.EXECUTOR, namespace.cordons
    ends: list[Command] = [
        EndCordon(namespace=name, kind=kind, target=cordon.target, by=COORDINATOR, at_ms=at_ms)
        for cordon in cordons.values()
        if cordon.is_automatic and _is_outdated(cordon, causes.get(cordon.target))
    ]
    starts: list[Command] = [
        StartCordon(
            namespace=name,
            kind=kind,
            target=worker,
            reason=cause.value,
            by=COORDINATOR,
            at_ms=at_ms,
        )
        for worker, cause in sorted(causes.items())
        if worker in namespace.executors and (kind, worker) not in cordons
    ]
    return ends + starts[: max(0, admin.TARGETS_MAX - len(cordons))]


def _notice_untried_workers(namespace: NamespaceState, soft: SoftState) -> None:
    """Decide at once if a worker that has never passed enters service, as after a drain."""
    health = soft.health_checks
    records = filter(None, map(namespace.executors.get, health.never_passed))
    in_service = {record.id for record in records if namespace.accepts(record)}
    health.is_decision_due |= not in_service <= health.untried_in_service
    health.untried_in_service = in_service


def _is_outdated(cordon: Cordon, cause: CutOff | None) -> bool:
    """Whether the cordon must end. The next step sets another if only its reason was wrong.

    A later leader needs the reason to count the workers that were emptied for their health.
    """
    if cause is None:
        return True
    return cordon.reason != cause and (cause in _FOR_HEALTH or cordon.reason in _FOR_HEALTH)


def known_cut_offs(namespace: NamespaceState) -> list[str]:
    """Name the workers that are cut off, unless an operator has taken them out of service."""
    names = (cordon.target for cordon in namespace.cordons.values() if cordon.is_automatic)
    records = filter(None, map(namespace.executors.get, names))
    return [record.id for record in records if not is_out_of_service(namespace, record)]


def must_be_emptied(soft: SoftState, executor: str) -> bool:
    """Whether a cut-off worker must give up its shards.

    Unless its links are broken, it keeps them once it works again, or if all workers fail.
    """
    row = soft.cut_off.get(executor)
    if row is None:
        return False
    emptied = RULES[row.cause].emptied
    is_blamed = executor in soft.verdicts.without_store or executor in soft.verdicts.unhealthy
    return emptied is Emptied.ALWAYS or (emptied is Emptied.WHILE_BLAMED and is_blamed)


def describe_cut_off(soft: SoftState, executor: str) -> str:
    """The words after "cut off" in a message."""
    row = soft.cut_off.get(executor)
    return RULES[CutOff.UNREACHABLE if row is None else row.cause].description


def gives_up_busy_shards(soft: SoftState, worker: str) -> bool:
    """Whether even the shards with running work must leave a cut-off worker.

    Unsaved changes count as work. The time limit of a move would discard them, so they stay until
    they are saved.
    """
    traffic, cannot_save = soft.traffic.of(worker), False
    if traffic is not None and traffic.store_failing_s is not None:
        cannot_save = traffic.unsaved_s > 0
    elif traffic is not None and worker in soft.verdicts.unhealthy:
        cannot_save = traffic.unsaved_s >= SAVE_S  # a store counts as failing only for several keys
    return must_be_emptied(soft, worker) and not cannot_save
