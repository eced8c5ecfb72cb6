"""Logs the network faults between workers, and which workers are cut off because of them."""

import logging
from collections.abc import Iterable
from math import inf
from typing import Final

from coordinator.core.controller.controller import Controller
from coordinator.core.controller.failures.cut_offs import cut_off_from
from coordinator.core.queries.traffic import describe_unreachable, unreachable_hosts
from coordinator.core.state_machine import ClusterState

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
            text, cut = (
                describe_unreachable(hosts) if hosts else "",
                frozenset(soft.cut_off),
            )
            self._logged[name] = (now, text, cut)
            if text and text != old_text:
                log.warning("workers_unreachable namespace=%s detail=%s", name, text)
            elif old_text and not text:
                log.info("workers_reachable namespace=%s", name)
            for executor in sorted(cut - old_cut):
                template = "executor_cut_off namespace=%s executor=%s from=%s"
                log.warning(template, name, executor, cut_off_from(soft, executor))
            for executor in sorted(old_cut - cut):
                log.info("executor_cut_off_ended namespace=%s executor=%s", name, executor)
