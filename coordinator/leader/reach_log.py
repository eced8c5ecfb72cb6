"""Logs the network faults between workers, and which workers are cut off because of them."""

import logging
from math import inf
from typing import Final

from coordinator.core.controller.controller import Controller
from coordinator.core.controller.cut_offs import cut_off_from
from coordinator.core.queries.traffic import describe_unreachable, unreachable_hosts
from coordinator.core.state_machine import ClusterState

log = logging.getLogger("coordinator.leader")

INTERVAL_S: Final = 0.5


class ReachLog:
    """Logs the changes within one leader term."""

    def __init__(self, controller: Controller) -> None:
        self._controller = controller
        self._logged: dict[str, tuple[str, frozenset[str]]] = {}
        self._checked_at = -inf

    def write(self, state: ClusterState, now: float) -> None:
        """Log what has changed since the last call."""
        if now - self._checked_at < INTERVAL_S:
            return
        self._checked_at = now
        logged, self._logged = self._logged, {}
        for name, namespace in state.namespaces.items():
            soft = self._controller.soft_state(namespace, now)
            hosts = unreachable_hosts(namespace, soft)
            text, cut = (
                describe_unreachable(hosts) if hosts else "",
                frozenset(soft.cut_off),
            )
            self._logged[name] = (text, cut)
            old_text, old_cut = logged.get(name, ("", frozenset()))
            if text and text != old_text:
                log.warning("workers_unreachable namespace=%s detail=%s", name, text)
            elif old_text and not text:
                log.info("workers_reachable namespace=%s", name)
            for executor in sorted(cut - old_cut):
                template = "executor_cut_off namespace=%s executor=%s from=%s"
                log.warning(template, name, executor, cut_off_from(soft, executor))
            for executor in sorted(old_cut - cut):
                log.info("executor_cut_off_ended namespace=%s executor=%s", name, executor)
