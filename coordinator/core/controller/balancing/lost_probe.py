"""Stops probes after one whose stop has failed, until some shard starts.

In an outage of the database, a probe can neither save its state nor start again. Every further
probe would lose a healthy shard's state too, and show nothing that the retries of the first do not.

The *lost probe* is found in the event log, so that a new leader knows it too. It is then
remembered, because the retries of a long outage push its events out of the log.
"""

from typing import Final

from coordinator.core.model.events import EventKind
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

PROBE_NOTE: Final = "probe: checks whether shards start on"


def awaits_lost_probe(namespace: NamespaceState, soft: SoftState) -> bool:
    """Whether no probe may move. A lost probe that is no longer tried would never end the wait."""
    if not _is_tried(namespace, soft, soft.failures.lost_probe):
        soft.failures.lost_probe = _find(namespace, soft)
    return bool(soft.failures.lost_probe)


def _is_tried(namespace: NamespaceState, soft: SoftState, key: str) -> bool:
    shard = namespace.shards.get(key)
    if shard is None:
        return False
    return key in soft.failures or key in soft.unstarted.keys(shard.executor or "")


def _find(namespace: NamespaceState, soft: SoftState) -> str:
    """The key of the last probe, if its stop has failed and no shard has started since."""
    events = namespace.events
    failed_stops = {
        (event.shard, event.epoch)
        for event in events.rare
        if event.kind is EventKind.STOP_FAILED and _is_tried(namespace, soft, event.shard or "")
    }
    if not failed_stops:
        return ""
    handoffs = (event for event in reversed(events) if event.kind is EventKind.HANDOFF_STARTED)
    probe = next((event for event in handoffs if event.detail.startswith(PROBE_NOTE)), None)
    if probe is None or (probe.shard, probe.epoch) not in failed_stops:
        return ""
    epochs = (event.epoch or 0 for event in events.after(probe.id) if event.shard == probe.shard)
    first_attempt = next((epoch for epoch in epochs if epoch != probe.epoch), 0)
    return (probe.shard or "") if first_attempt > soft.failures.started_epoch else ""
