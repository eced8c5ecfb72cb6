"""Counts the lost state of drains that began before format 6, and so have no count of their own.

Only the event log knows it. That log is bounded, and does not record the zone of a lost executor.
"""

from collections import defaultdict
from functools import cached_property
from typing import Final

from coordinator.core.model.actions import Drain
from coordinator.core.model.events import Event, EventKind
from coordinator.core.model.types import TargetKind
from coordinator.core.state.namespace import NamespaceState

_LOSSES: Final = (
    EventKind.STOP_FAILED,
    EventKind.EXECUTOR_LOST,
    EventKind.EXECUTOR_CLOSED,
    EventKind.SHARDS_INHERITED,
)


class LoggedLosses:
    """Reads the events at its first use, and only once for any number of drains."""

    def __init__(self, namespace: NamespaceState) -> None:
        self._namespace = namespace

    def count(self, drain: Drain) -> int:
        """Count the losses of the drain's executors since it began, also if they have left."""
        names = {record.id for record in self._namespace.covered((drain.kind, drain.target))}
        if drain.kind is TargetKind.EXECUTOR:
            names.add(drain.target)
        elif drain.kind is TargetKind.HOST:
            events = self._events_by_host[drain.target]
            names.update(event.executor or "" for event in events if event.at_ms >= drain.since_ms)
        losses = (event for name in names for event in self._losses_by_executor[name])
        return sum(event.count for event in losses if event.at_ms >= drain.since_ms)

    @cached_property
    def _events_by_host(self) -> defaultdict[str | None, list[Event]]:
        events = defaultdict(list)
        for event in self._namespace.events.rare:
            events[event.host].append(event)
        return events

    @cached_property
    def _losses_by_executor(self) -> defaultdict[str | None, list[Event]]:
        losses = defaultdict(list)
        for event in self._namespace.events.rare:
            if event.kind in _LOSSES:
                losses[event.executor].append(event)
        return losses
