"""Warns a caller whose action may seem to have succeeded when it has not."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Any, Final

from coordinator.api.dispatch.context import RequestContext
from coordinator.core.model.actions import Drain, Target
from coordinator.core.model.events import ROUTINE, Event, EventKind, position_at
from coordinator.core.model.types import TargetKind
from coordinator.core.state.namespace import NamespaceState
from shard_coordinator._support import action_warnings

_UNCONFIRMED_ENDS: Final = (
    EventKind.EXECUTOR_LOST,
    EventKind.EXECUTOR_CLOSED,
    EventKind.SHARDS_INHERITED,
)
"""Events after which an executor's shards start again although it has not released them."""

_LOSSES: Final = (EventKind.STOP_FAILED, *_UNCONFIRMED_ENDS)

SUGGESTIONS_MAX: Final = 3
"""In a list, only so many drains without executors get a similar name suggested. Each suggestion
reads all hosts, and the older drains are mostly those of deleted machines."""


def no_executors(namespace: NamespaceState, target: Target) -> list[str]:
    """Warn of a host or zone without executors. It is accepted, since some may join later."""
    kind, name = target
    if kind is TargetKind.EXECUTOR:
        return []
    known = namespace.locations(kind)
    return action_warnings.no_executors(namespace.info.name, kind.value, name, known)


def unreported_stops(ctx: RequestContext[Any]) -> list[str]:
    """Warn if the cluster could not record that a stop failed."""
    consensus = ctx.app.store.consensus
    if consensus.format_for_all >= action_warnings.FAILED_STOPS_FORMAT:
        return []  # the usual case, which does not need the slow `status()`
    status = consensus.status()
    peers = ((peer.name, peer.connected, peer.formats) for peer in status.peers)
    return action_warnings.unreported_stops(status.format_in_force, peers)


class DrainWarnings:
    """The reasons why `drained` may not mean that the intended shards have moved safely.

    It reads each event once, however many drains a response has.
    """

    def __init__(self, ctx: RequestContext[Any]) -> None:
        self._namespace = ctx.namespace
        self._unreported = unreported_stops(ctx)
        self._suggestions_left = SUGGESTIONS_MAX
        self._losses: defaultdict[str, list[Event]] = defaultdict(list)
        """By executor, the events after which state may be lost."""
        self._seen_ms: defaultdict[str, dict[str, int]] = defaultdict(dict)
        """By host and executor, the time of its last event there."""
        self._read(self._namespace.events.rare)

    def of(self, drain: Drain) -> list[str]:
        """Return the drain's warnings as of now."""
        if self._namespace.revision != self._revision:
            new = self._namespace.events.after(position_at(self._revision))
            self._read(event for event in new if event.kind not in ROUTINE)
        return [*self._no_executors(drain), *_lost_state(self._losses_of(drain)), *self._unreported]

    def _read(self, events: Iterable[Event]) -> None:
        self._revision: int = self._namespace.revision
        for event in events:
            if event.executor and event.host:
                seen = self._seen_ms[event.host]
                seen[event.executor] = max(event.at_ms, seen.get(event.executor, 0))
            if event.executor and event.kind in _LOSSES:
                self._losses[event.executor].append(event)

    def _no_executors(self, drain: Drain) -> list[str]:
        namespace, kind, name = self._namespace, drain.kind, drain.target
        if drain.moved or kind is TargetKind.EXECUTOR or name in namespace.locations(kind):
            return []
        similar = namespace.locations(kind) if self._suggestions_left > 0 else ()
        self._suggestions_left -= 1
        return action_warnings.no_executors(namespace.info.name, kind.value, name, similar)

    def _losses_of(self, drain: Drain) -> list[Event]:
        """The losses since the drain began of its executors, including those that have left."""
        names = {executor.id for executor in self._namespace.covered((drain.kind, drain.target))}
        if drain.kind is TargetKind.EXECUTOR:
            names.add(drain.target)
        elif drain.kind is TargetKind.HOST:
            seen = self._seen_ms[drain.target]
            names.update(name for name, at_ms in seen.items() if at_ms >= drain.since_ms)
        events = (e for name in names for e in self._losses[name] if e.at_ms >= drain.since_ms)
        return sorted(events, key=attrgetter("id"))


def _lost_state(events: list[Event]) -> Iterator[str]:
    if failed := sum(event.count for event in events if event.kind is EventKind.STOP_FAILED):
        yield f"{failed} stop(s) failed, so state may be lost: see the `stop_failed` events"
    for event in events:
        if event.kind in _UNCONFIRMED_ENDS and event.count:
            yield (
                f"{event.executor} ended before it had stopped {event.count} shard(s), so state"
                " may be lost"
            )
            return
