"""Divides the free places for shards between due wakes and callers' new keys.

A woken shard keeps its place for its idle timeout, however short its work is. A wave of wakes would
therefore fill every place, and callers would time out. So wakes leave some places spare. A fixed
reserve would stop all wakes in a fleet that callers keep nearly full, so the woken shards may
always have half of that many.
"""

from collections.abc import Iterable
from math import inf
from typing import Final

from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import live_limits
from coordinator.core.tracking.soft_state import SoftState

SPARE_MIN: Final = 5
SPARE_MAX: Final = 500
"""A tenth of the places is spare, within these limits, and at most half.

If all due keys fit beside a tenth, they are no wave, and the minimum does not hold them back."""
WOKEN_S: Final = 600.0
"""A woken shard that runs for longer counts as one that callers use."""


def places_for_wakes(
    namespace: NamespaceState, soft: SoftState, executors: list[str], now: float, due: int
) -> int:
    """Return how many keys may wake, under the limits of the namespace and of these executors.

    `due` is the number of keys whose time has come.
    """
    shards, limit = namespace.shards, namespace.info.policy.max_shards
    woken = {key for key, at in soft.woken if now - at < WOKEN_S and key in shards}
    free = limit - len(shards)
    count = min(_share(limit, free, len(woken), due), free)
    if not namespace.has_limits:
        return count
    limits = live_limits(namespace)
    usage = [limits.usage[name] for name in executors]
    if (places := sum(one.max_shards for one in usage)) == inf:
        return count
    free = int(places) - sum(one.shards for one in usage) + soft.limits.idle_shards(executors, now)
    free -= sum(shards[key].executor is None for key in woken)
    return min(count, _share(int(places), free, len(woken), due))


def record_woken(soft: SoftState, keys: Iterable[str], now: float) -> None:
    """Remember enough of the woken keys to tell whether they have their least share."""
    soft.woken = [*soft.woken, *((key, now) for key in keys)][-SPARE_MAX:]


def _share(places: int, free: int, woken: int, due: int) -> int:
    spare = min(places // 2, max(SPARE_MIN, places // 10), SPARE_MAX)
    fitting = due if due <= free - max(1, places // 10) else 0
    return max(free - spare, spare // 2 + 1 - woken, fitting)
