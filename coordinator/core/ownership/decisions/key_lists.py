"""Tells an executor which of its unlisted shards may be in another executor's list."""

from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat
from coordinator.core.tracking.soft_state import SoftState


def listed_elsewhere(namespace: NamespaceState, soft: SoftState, heartbeat: Heartbeat) -> list[str]:
    """Return those of the reported keys that the executor must not end."""
    if heartbeat.body.key_list is None:
        return []
    keys, now = list(heartbeat.body.key_list.unlisted), heartbeat.received_at
    if keys and any(soft.is_unheard(namespace, name, now) for name in namespace.executors):
        return keys  # a new leader does not know all lists yet
    return list(filter(soft.key_lists.is_listed, keys))
