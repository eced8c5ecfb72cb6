"""Decides whether the balancer plans now, and in which modes.

Passes, previews, statuses and explanations all call `decide`, which changes nothing.
"""

from typing import Final, NamedTuple

from coordinator.core.balancing.decisions.focus import find_underused
from coordinator.core.balancing.decisions.planner_input import PlannerInput
from coordinator.core.balancing.decisions.relief import allows_relief
from coordinator.core.balancing.trackers.modes import LEVEL, REFILL, RELIEF, Mode
from coordinator.core.balancing.trackers.state import Facts
from coordinator.core.failures.health.verdict import Signal
from coordinator.core.model.policy import BalancerMode
from coordinator.core.placement.fleet_summary import is_by_count
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

MEASURING_INTERVALS: Final = 8
"""Heartbeats for which an urgent rebalance waits for the first loads of new shards."""

STALE_RATIO_MAX: Final = 0.05
"""Fine tuning stops while a larger fraction of the shards is unmeasured or stale."""

STALE_DATA: Final = "stale_data"
LISTENING: Final = "listening"
STARTS_FAILING: Final = "starts_failing"
OUTAGE_SKIPS: Final = (STARTS_FAILING, "tasks_failing", "store_failing")


class Choice(NamedTuple):
    """What a pass does. Each reason is a key of `messages.SKIPS`, or empty."""

    stopped: str
    urgent: tuple[Mode, ...]
    """The urgent modes that are due. A pass uses the first that has work, or else fine tuning."""
    not_tuning: str

    def why_not(self, mode: Mode) -> str:
        """Why a pass in this mode is skipped; empty if it is not."""
        return self.stopped or ("" if mode in self.urgent else self.not_tuning)


def decide(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int, facts: Facts | None = None
) -> Choice:
    """Decide what a pass would do now. `facts` defaults to those of the last pass."""
    facts = facts or soft.balancer.facts
    mode, urgency, restart = soft.balancer.mode, soft.balancer.urgency, soft.rollout.restart
    unsettled = _why_unsettled(namespace, soft, now)
    measuring_s = MEASURING_INTERVALS * namespace.info.policy.heartbeat_interval_s
    is_measuring = now - urgency.grown_at < measuring_s and expects_loads(namespace, soft)
    may_level = not unsettled and not is_measuring
    urgent = [REFILL] if restart and now >= restart.refill_at and not unsettled else []
    if any(map(soft.overloads.measured, soft.overloads.due)) and allows_relief(namespace):
        urgent.insert(0, RELIEF)
    if mode.runs_in_deploy:
        urgent.append(mode)
    elif may_level and (mode is LEVEL or urgency.has_changed(now) or facts.needs_level):
        urgent.append(LEVEL)
    stopped = why_stopped(namespace, soft, now, at_ms)
    return Choice(stopped, tuple(urgent), unsettled or facts.poor_loads)


def expects_loads(namespace: NamespaceState, soft: SoftState) -> bool:
    """Whether new shards will be weighed by load. A capacity shows that before any load does."""
    has_load = bool(soft.reports.declared_capacity) or len(soft.loads) > 0
    return not is_by_count(namespace.info.policy, has_load=has_load)


def _why_unsettled(namespace: NamespaceState, soft: SoftState, now: float) -> str:
    """Why levelling and fine tuning wait for a change of the fleet to end; empty if they do not."""
    # During a deploy, new executors are filled by the ones that leave.
    if soft.rollout.is_mixed(namespace, now):
        return "mixed_versions"
    if soft.rollout.is_restarting(now):
        return "restarting"
    return LISTENING if now < soft.reports.capacities_settle_at else ""


def why_stopped(namespace: NamespaceState, soft: SoftState, now: float, at_ms: int) -> str:
    """Why all balancing is suspended, including urgent moves; empty if it is not."""
    info = namespace.info
    if info.window is not None:
        return "recovering"
    if info.policy.balancer.mode is BalancerMode.OFF:
        return "off"
    if info.pause is not None and (info.pause.until_ms is None or at_ms < info.pause.until_ms):
        return "paused"
    if not namespace.executors:
        return "no_executors"
    if info.mass_failure is not None:
        return "mass_failure"
    if soft.leases.silent(info.policy.lease_ttl_s, now):
        return "suspect_executor"
    if soft.traffic.has_failing_store(besides=soft.cut_off):
        return "store_failing"  # a move would drop keys from memory that cannot be loaded again
    if soft.balancer.failed_moves.is_paused(now):
        return "stops_failing"
    if Signal.TASK in soft.verdicts.outages:
        return "tasks_failing"
    return STARTS_FAILING if Signal.START in soft.verdicts.outages else ""


def read_facts(soft: SoftState, snapshot: PlannerInput, now: float) -> Facts:
    """Reduce a snapshot to what `decide` needs."""
    if snapshot.is_by_count:
        return Facts(needs_level=True)
    needs_level = bool(find_underused(soft, snapshot, now))
    if snapshot.stale_ratio > STALE_RATIO_MAX:
        return Facts(STALE_DATA, needs_level)
    return Facts("" if soft.balancer.may_tune(now) else LISTENING, needs_level)
