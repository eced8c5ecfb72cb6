"""Logs the network faults between workers, and which workers are cut off for any cause."""

import logging
from collections.abc import Iterable
from math import inf
from typing import Final

from coordinator.core.controller.controller import Controller
from coordinator.core.model.actions import CutOff
from coordinator.core.queries.traffic import describe_unreachable, unreachable_hosts
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.soft_state import SoftState

log = logging.getLogger("coordinator.leader")

INTERVAL_S: Final = 0.5


class ReachLog:
    """Logs the changes within one leader term."""

    def __init__(self, controller: Controller) -> None:
        self._controller = controller
        self._logged: dict[str, tuple[float, str, frozenset[str]]] = {}
        """By namespace, the time of the last check, its faults and its cut-off workers."""

    def write(self, state: ClusterState, names: Iterable[str], now: float) -> None:
        """Log what has changed in these namespaces."""
        if len(self._logged) > len(state.namespaces):
            self._logged = {n: row for n, row in self._logged.items() if n in state.namespaces}
        for name in names:
            checked_at, old_text, old_cut = self._logged.get(name, (-inf, "", frozenset()))
            if now - checked_at < INTERVAL_S:
                continue
            namespace = state.namespaces[name]
            soft = self._controller.soft_state(namespace, now)
            hosts = unreachable_hosts(namespace, soft)
            text = describe_unreachable(hosts) if hosts else ""
            cut = _cut_off_for_faults(soft)
            self._logged[name] = (now, text, cut)
            if text and text != old_text:
                log.warning("workers_unreachable namespace=%s detail=%s", name, text)
            elif old_text and not text:
                log.info("workers_reachable namespace=%s", name)
            for executor in sorted(cut - old_cut):
                _log_cut_off(name, soft, executor)
            for executor in sorted(old_cut - cut):
                log.info("executor_cut_off_ended namespace=%s executor=%s", name, executor)


def _cut_off_for_faults(soft: SoftState) -> frozenset[str]:
    """Leave out the workers that only wait for the first result of their health check."""
    return frozenset(
        name
        for name, row in soft.cut_off.items()
        if row.cause is not CutOff.NEVER_HEALTHY or name in soft.health_checks.failing
    )


def _log_cut_off(namespace: str, soft: SoftState, executor: str) -> None:
    cause = soft.cut_off[executor].cause
    if cause in (CutOff.UNREACHABLE, CutOff.NO_STORE):
        source = "its store" if cause is CutOff.NO_STORE else "other workers"
        log.warning(
            "executor_cut_off namespace=%s executor=%s from=%s", namespace, executor, source
        )
        return
    error = soft.health_checks.error(executor)
    log.warning("executor_unhealthy namespace=%s executor=%s error=%s", namespace, executor, error)
