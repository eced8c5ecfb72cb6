"""Decides which shards with a failing task are given up by their owners.

The owner then stops the shard and acknowledges it as failed. From there it is treated like a shard
that fails to start: it is tried on other executors, and parked if it fails on those too.

A move helps only if the cause is the shard or its host. Failures therefore count only while the
other shards are seen to run, so that neither an outage nor its end moves anything.
"""

from dataclasses import dataclass
from typing import Final

from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.poison import parked_max
from coordinator.core.tracking.failures.tasks import GivenUp
from coordinator.core.tracking.soft_state import SoftState

DECISION_INTERVAL_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class _Tasks:
    """The number of tasks of one executor that fail, and that run."""

    executor: str
    host: str
    failing: int
    running: int


def judge_task_failures(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    """Decide whether there is an outage. If not, order the shards at fault to be given up."""
    tasks = soft.tasks
    if now < tasks.next_decision_at:
        return
    tasks.next_decision_at = now + DECISION_INTERVAL_S
    tasks.forget_finished_orders(namespace)
    if not tasks.executors:
        tasks.is_outage = False
        return
    fleet = _count_tasks(namespace, soft, now)
    broken = _broken_executors(namespace, fleet)
    is_stable = namespace.info.window is None and namespace.info.mass_failure is None
    tasks.is_outage = not (is_stable and (broken or _are_few(namespace, fleet)))
    if tasks.is_outage:
        return
    for executor in tasks.executors:
        for key, series in tasks.of_executor(executor).items():
            soft.failures.remember(key, now)
            if series.is_at_fault:
                tasks.given_up[key] = GivenUp(series.epoch, blames_executor=executor in broken)


def _count_tasks(namespace: NamespaceState, soft: SoftState, now: float) -> list[_Tasks]:
    """Count the tasks of each executor that has any, and whose reports are current."""
    silent = soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    fleet = []
    for name in (soft.tasks.reporters - silent) & namespace.executors.keys():
        if name not in soft.unstarted:  # it has only been waiting for its predecessor
            continue
        failing = soft.tasks.failing_count(name)
        started = len(namespace.owned(name)) - soft.unstarted.count(namespace, name)
        if started > 0:
            host = namespace.executors[name].profile.host or name
            fleet.append(_Tasks(name, host, failing, running=max(0, started - failing)))
    return fleet


def _are_few(namespace: NamespaceState, fleet: list[_Tasks]) -> bool:
    """Whether so few tasks fail that each probably has a cause of its own."""
    if len(namespace.shards) == 1:
        return True  # there is nothing to compare with, and another host may work
    failing = sum(tasks.failing for tasks in fleet)
    running = sum(tasks.running for tasks in fleet)
    if failing <= 1:
        return running > 0
    return failing <= parked_max(len(namespace.shards)) and 2 * failing <= running


def _broken_executors(namespace: NamespaceState, fleet: list[_Tasks]) -> set[str]:
    """The executors on which most tasks fail, if they are the exception and the others are fine."""
    broken = [tasks for tasks in fleet if tasks.failing > tasks.running]
    others = [tasks for tasks in fleet if tasks.failing <= tasks.running]
    if not others or not _are_few(namespace, others):
        return set()
    hosts = {tasks.host for tasks in broken}
    is_one_host = len(hosts) == 1 and hosts.isdisjoint(tasks.host for tasks in others)
    if is_one_host or len(broken) <= len(others):
        return {tasks.executor for tasks in broken}
    return set()
