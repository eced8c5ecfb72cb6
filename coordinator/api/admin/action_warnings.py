"""Warns a caller whose action may seem to have succeeded when it has not.

The texts are in the kit, because `shardctl` derives the same warnings for older nodes.
"""

from typing import Any

from coordinator.api.dispatch.context import RequestContext
from coordinator.core.model.actions import Target
from coordinator.core.model.types import TargetKind
from coordinator.core.state.namespace import NamespaceState
from shard_coordinator._support import action_warnings as texts


def no_executors(namespace: NamespaceState, target: Target, *, suggest: bool = True) -> list[str]:
    """Warn of a host or zone without executors. It is accepted, since some may join later."""
    kind, name = target
    known = namespace.locations(kind)
    if kind is TargetKind.EXECUTOR or name in known:
        return []
    return texts.no_executors(namespace.info.name, kind.value, name, known if suggest else ())


def unreported_stops(ctx: RequestContext[Any]) -> list[str]:
    """Warn if the cluster could not record that a stop failed."""
    consensus = ctx.app.store.consensus
    if consensus.format_for_all >= texts.FAILED_STOPS_FORMAT:
        return []  # the usual case, which does not need the slow `status()`
    status = consensus.status()
    peers = ((peer.name, peer.connected, peer.formats) for peer in status.peers)
    return texts.unreported_stops(status.format_in_force, peers)
