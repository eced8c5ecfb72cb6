"""Creates the shards of the sleeping keys whose time has come."""

from typing import Final

from coordinator.core.commands import Command, DeclareShards
from coordinator.core.moves.decisions.wake_places import places_for_wakes, record_woken
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

INTERVAL_S: Final = 0.25
STARTS_PER_EXECUTOR: Final = 100
"""No more wait for their start, or a caller's new key would queue behind every key that is due."""
KEYS_MIN: Final = 5
"""Keys in each interval, so that shards which never start cannot stop all wakes."""
KEYS_MAX: Final = 500
OUTDATED_MAX: Final = 25
"""Keys in each interval that wake before their time, because their jobs have changed."""


def plan_wakes(namespace: NamespaceState, soft: SoftState, now: float, at_ms: int) -> list[Command]:
    """Wake the next keys. They stay asleep while no executor or no room is available."""
    next_ms, outdated = namespace.wakes.next_ms, soft.outdated_wakes
    if next_ms is None:
        return []
    outdated.begin_if_due(namespace)
    if now < soft.wakes_at or (at_ms < next_ms and not outdated.is_searching):
        return []
    soft.wakes_at = now + INTERVAL_S
    names = [name for name, record in namespace.executors.items() if namespace.accepts(record)]
    waiting = namespace.unassigned_count - len(namespace.strikes.failed)
    waiting += sum(soft.unstarted.count(namespace, one) for one in names if one in soft.unstarted)
    due = namespace.wakes.due(at_ms, KEYS_MAX)
    room = places_for_wakes(namespace, soft, names, now, len(due)) if names else 0
    count = min(max(STARTS_PER_EXECUTOR * len(names) - waiting, KEYS_MIN), KEYS_MAX, room)
    due = due[: max(0, count)]
    if not (keys := (*due, *outdated.take(namespace, min(count - len(due), OUTDATED_MAX)))):
        return []
    record_woken(soft, keys, now)
    name = namespace.info.name
    return [DeclareShards(namespace=name, keys=keys, are_temporary=True, only_asleep=True)]


def next_key_wake(
    namespace: NamespaceState, soft: SoftState, now: float, at_ms: int
) -> float | None:
    """When `plan_wakes` may have something to do."""
    next_ms = namespace.wakes.next_ms
    if next_ms is None or not namespace.executors:
        return None
    in_s = 0.0 if soft.outdated_wakes.is_searching else (next_ms - at_ms) / 1000
    return max(soft.wakes_at, now + in_s)
