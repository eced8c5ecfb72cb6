"""Stops probes after one whose stop has failed, until some shard starts.

In an outage of the database, a probe can neither save its state nor start again. Every further
probe would lose a healthy shard's state too, and show nothing that the retries of the first do not.

The wait needs an end of its own. The probe's shard may stay broken after the outage, as by half a
save, and then only another probe can show that starts work. Balancing is stopped until then.

The *lost probe* is found in the event log, so that a new leader knows it too. It is then
remembered, because the retries of a long outage push its events out of the log.
"""

from typing import Final

from coordinator.core.model.events import Event, EventKind
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

PROBE_NOTE: Final = "probe: checks whether shards start on"

WAIT_MAX_S: Final = 3600.0


def awaits_lost_probe(namespace: NamespaceState, soft: SoftState, at_ms: int) -> bool:
    """Whether no probe may move."""
    if not _is_awaited(namespace, soft, at_ms):
        soft.failures.lost_probe = _find(namespace, soft)
    return _is_awaited(namespace, soft, at_ms)


def _is_awaited(namespace: NamespaceState, soft: SoftState, at_ms: int) -> bool:
    """False once the lost probe is old or no longer tried, or a newer executor needs shards."""
    probe = soft.failures.lost_probe
    if probe is None or not _is_tried(namespace, soft, probe.shard or ""):
        return False
    has_newcomer = any(one.joined_at_ms > probe.at_ms for one in namespace.executors.values())
    return not has_newcomer and at_ms < probe.at_ms + 1000 * WAIT_MAX_S


def _is_tried(namespace: NamespaceState, soft: SoftState, key: str) -> bool:
    shard = namespace.shards.get(key)
    if shard is None:
        return False
    return key in soft.failures or key in soft.unstarted.keys(shard.executor or "")


def _find(namespace: NamespaceState, soft: SoftState) -> Event | None:
    """The handoff of the last probe, if its stop has failed and no shard has started since."""
    events = namespace.events
    failed_stops = {
        (event.shard, event.epoch)
        for event in events.rare
        if event.kind is EventKind.STOP_FAILED and _is_tried(namespace, soft, event.shard or "")
    }
    if not failed_stops:
        return None
    handoffs = (event for event in reversed(events) if event.kind is EventKind.HANDOFF_STARTED)
    probe = next((event for event in handoffs if event.detail.startswith(PROBE_NOTE)), None)
    if probe is None or (probe.shard, probe.epoch) not in failed_stops:
        return None
    epochs = (event.epoch or 0 for event in events.after(probe.id) if event.shard == probe.shard)
    first_attempt = next((epoch for epoch in epochs if epoch != probe.epoch), 0)
    return probe if first_attempt > soft.failures.started_epoch else None
