"""Finds the executors that ended without leaving. It reads events, which survive elections."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from coordinator.core.model.events import Event, EventKind
from coordinator.core.state.namespace import NamespaceState

RESTARTS_WINDOW_MS: Final = 24 * 3600 * 1000

_UNCLEAN_ENDS: Final = (EventKind.EXECUTOR_LOST, EventKind.EXECUTOR_RESTARTED)


def unclean_ends(namespace: NamespaceState, since_ms: int) -> Iterator[Event]:
    """Yield the events of executors that expired or were replaced, oldest first."""
    for event in namespace.events.rare:
        if event.kind in _UNCLEAN_ENDS and event.at_ms >= since_ms and event.executor:
            yield event


def restart_times(namespace: NamespaceState, at_ms: int) -> defaultdict[str, list[int]]:
    """By executor, the times of its unclean ends in the last day, oldest first."""
    times: defaultdict[str, list[int]] = defaultdict(list)
    for event in unclean_ends(namespace, at_ms - RESTARTS_WINDOW_MS):
        times[event.executor or ""].append(event.at_ms)
    return times
