"""Builds the view of a web worker's requests."""

from coordinator.core.queries.traffic import hosts_of
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState
from shard_coordinator.views import TrafficView


def traffic_view(namespace: NamespaceState, soft: SoftState, executor: str) -> TrafficView | None:
    """Describe the executor's last report, if it sends any."""
    traffic, rates = soft.traffic.of(executor), soft.traffic.rates(executor)
    if traffic is None:
        return None
    return TrafficView(
        local=traffic.local,
        forwarded=traffic.forwarded,
        errors=dict(traffic.errors),
        wait_s=traffic.wait_s,
        local_per_s=None if rates is None else rates.local,
        forwarded_per_s=None if rates is None else rates.forwarded,
        errors_per_s=None if rates is None else rates.errors,
        keys=traffic.keys,
        unsaved_s=traffic.unsaved_s,
        cannot_reach=hosts_of(namespace, soft.links.targets.get(executor, ())),
        unreachable_from=hosts_of(namespace, soft.links.reporters.get(executor, ())),
    )
