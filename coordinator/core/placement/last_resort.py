"""Finds the shards that only backed-off executors may take.

A backoff protects shards that could run elsewhere. A shard that no open executor lists, or has room
for, would instead stay down until the backoff ends, which can be minutes after the repair. Such a
shard is therefore retried on the backed-off executors, with the delays of any failed shard.

The last open executor of a pool is never backed off, because its shards have nowhere else to go.
"""

from dataclasses import replace

from coordinator.core.model.eligibility import Eligible
from coordinator.core.placement.backoffs import backed_off
from coordinator.core.placement.fleet_summary import Fleet, build_fleet
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import current_room
from coordinator.core.tracking.soft_state import SoftState


class LastResort:
    """The backed-off executors as targets, for one step."""

    def __init__(self, fleet: Fleet, names: frozenset[str]) -> None:
        self._others = Eligible(fleet.room, fleet.open_executors, fleet.unlisted)
        executors = tuple(replace(one, is_open=one.name in names) for one in fleet.executors)
        self.fleet = replace(fleet, executors=executors)
        """The fleet in which only the backed-off executors are open."""

    def is_needed_for(self, key: str) -> bool:
        """Whether none of the executors that are really open may take the shard."""
        return not any(self._others.for_shard(key))


def find_last_resort(namespace: NamespaceState, soft: SoftState, now: float) -> LastResort | None:
    """Return None if no executor is backed off, or if any executor may take any shard."""
    names = frozenset(backed_off(namespace, soft, now))
    if not names or (current_room(namespace) is None and not soft.key_lists.bans()):
        return None
    return LastResort(build_fleet(namespace, soft, now), names)
