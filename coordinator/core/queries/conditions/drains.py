"""Detects the drains that make no progress."""

from collections import defaultdict
from collections.abc import Iterator
from itertools import chain, islice

from coordinator.core.drains.decisions.pace import failing_in_flight
from coordinator.core.model.actions import Target, targets_of
from coordinator.core.queries.blocked_shards import BlockedShards
from coordinator.core.queries.conditions.model import Finding, Observation
from coordinator.core.queries.shard_health import EXAMINED_MAX
from coordinator.core.queries.traffic import list_names


def stalled_drains(seen: Observation) -> Iterator[Finding]:
    """A drain whose remaining shards cannot move, or that waits for moved shards that fail."""
    namespace, sources = seen.namespace, defaultdict[Target, list[str]](list)
    for record in seen.soft.roster.refreshed(namespace).draining:
        for target in targets_of(record):
            if target in namespace.drains and namespace.owned(record.id):
                sources[target].append(record.id)
    if not sources or namespace.info.window is not None:
        return
    if blocked := dict(_describe_blocked(seen, sources)):
        message = f"The drain of {list_names(blocked)} is blocked."
        yield Finding(message, names={"ID": namespace.drains[blocked[min(blocked)]].id})
    failing = failing_in_flight(namespace, seen.soft, seen.at_ms)
    if len(failing) == namespace.info.policy.drain_in_flight:
        names = list_names([f"{kind} {name}" for kind, name in sources])
        message = f"The drain of {names} waits for moved shards that fail, such as {failing[0]!r}."
        yield Finding(message, "moved_shards_fail")


def _describe_blocked(
    seen: Observation, sources: dict[Target, list[str]]
) -> Iterator[tuple[str, Target]]:
    """Of a large drain, this reads only the handoffs and a sample of the other shards."""
    namespace, sample_size = seen.namespace, 1 + EXAMINED_MAX // len(sources)
    blocked = BlockedShards(namespace, seen.soft)
    for (kind, name), executors in sources.items():
        keys = chain.from_iterable(map(namespace.owned, executors))
        shards = chain(*map(namespace.outgoing, executors), map(namespace.shards.__getitem__, keys))
        reasons = {*map(blocked.reason, islice(shards, sample_size))}
        if all(reasons):
            yield f"{kind} {name} ({', '.join(sorted(reasons))})", (kind, name)
