"""Detects sleeping keys that do not wake, and idle shards that cannot sleep."""

from collections.abc import Iterator
from typing import Final

from coordinator.core.model.wakes import ASLEEP_MAX
from coordinator.core.placement.fleet_summary import Fleet
from coordinator.core.queries.conditions.model import Finding, Observation
from coordinator.core.state.namespace import NamespaceState

LATE_S: Final = 60.0
"""An election or a restart of the executors takes less."""


def wake_late_s(namespace: NamespaceState, at_ms: int) -> float:
    """For how long the earliest sleeping key has been due. A standby is meant to wake none."""
    next_ms = namespace.wakes.next_ms
    if next_ms is None or namespace.info.standby_epoch:
        return 0.0
    return max(0, at_ms - next_ms) / 1000


def late_wakes(seen: Observation) -> Iterator[Finding]:
    """Keys that are still asleep long after their time."""
    namespace = seen.namespace
    if (late_s := wake_late_s(namespace, seen.at_ms)) < LATE_S:
        return
    count = namespace.wakes.asleep.count_until(seen.at_ms)
    (key,) = namespace.wakes.due(seen.at_ms, 1)
    late = f"{count} sleeping key(s) are due, and {key!r} is {late_s:.0f} s late"
    reason, why = why_wakes_wait(namespace, seen.fleet)
    yield Finding(f"{late}: {why}.", reason)


def why_wakes_wait(namespace: NamespaceState, fleet: Fleet) -> tuple[str, str]:
    """The reason for which due keys are still asleep, if any are, and its explanation."""
    if namespace.info.standby_epoch:
        return "standby", "a standby wakes no keys"
    if not fleet.open_executors:
        return "wakes_lack_executors", "no executor takes shards"
    if len(namespace.shards) >= namespace.info.policy.max_shards:
        return "wakes_lack_room", "the namespace has reached max_shards"
    return "wakes_queued", "they wait for other shards to start or end"


def full_wakes(seen: Observation) -> Iterator[Finding]:
    """So many sleeping keys that idle shards with later work keep running."""
    if (count := seen.namespace.wakes.asleep_count) >= ASLEEP_MAX:
        yield Finding(
            f"{count} keys are asleep, and the limit is {ASLEEP_MAX}. An idle shard that needs a"
            " wake stays awake."
        )
