"""Warns a caller whose action may seem to have succeeded when it has not."""

from collections.abc import Iterator
from typing import Any, Final

from coordinator.api.dispatch.context import RequestContext
from coordinator.core.model.actions import Drain, Target
from coordinator.core.model.events import Event, EventKind
from coordinator.core.model.types import TargetKind
from coordinator.core.state.namespace import NamespaceState
from shard_coordinator._support import action_warnings

_UNCONFIRMED_ENDS: Final = (
    EventKind.EXECUTOR_LOST,
    EventKind.EXECUTOR_CLOSED,
    EventKind.SHARDS_INHERITED,
)
"""Events after which an executor's shards start again although it has not released them."""


def no_executors(namespace: NamespaceState, target: Target) -> list[str]:
    """Warn of a host or zone without executors. It is accepted, since some may join later."""
    kind, name = target
    if kind is TargetKind.EXECUTOR:
        return []
    profiles = [executor.profile for executor in namespace.executors.values()]
    known = {profile.host if kind is TargetKind.HOST else profile.zone for profile in profiles}
    return action_warnings.no_executors(namespace.info.name, kind.value, name, known)


def unreported_stops(ctx: RequestContext[Any]) -> list[str]:
    """Warn if the cluster could not record that a stop failed."""
    consensus = ctx.app.store.consensus
    if consensus.format_for_all >= action_warnings.FAILED_STOPS_FORMAT:
        return []  # the usual case, which does not need the slow `status()`
    status = consensus.status()
    peers = ((peer.name, peer.connected, peer.formats) for peer in status.peers)
    return action_warnings.unreported_stops(status.format_in_force, peers)


def drain_warnings(ctx: RequestContext[Any], drain: Drain) -> list[str]:
    """The reasons why `drained` may not mean that the intended shards have moved safely."""
    warnings = [] if drain.moved else no_executors(ctx.namespace, (drain.kind, drain.target))
    return [*warnings, *_lost_state(ctx.namespace, drain), *unreported_stops(ctx)]


def _lost_state(namespace: NamespaceState, drain: Drain) -> Iterator[str]:
    events = _events_of_target(namespace, drain)
    if failed := sum(event.count for event in events if event.kind is EventKind.STOP_FAILED):
        yield f"{failed} stop(s) failed, so state may be lost: see the `stop_failed` events"
    for event in events:
        if event.kind in _UNCONFIRMED_ENDS and event.count:
            yield (
                f"{event.executor} ended before it had stopped {event.count} shard(s), so state"
                " may be lost"
            )
            return


def _events_of_target(namespace: NamespaceState, drain: Drain) -> list[Event]:
    """The events since the drain began of its executors, including those that have left."""
    events = [event for event in namespace.events.rare if event.at_ms >= drain.since_ms]
    names = {executor.id for executor in namespace.covered((drain.kind, drain.target))}
    if drain.kind is TargetKind.EXECUTOR:
        names.add(drain.target)
    elif drain.kind is TargetKind.HOST:
        names.update(e.executor for e in events if e.executor and e.host == drain.target)
    return [event for event in events if event.executor in names]
