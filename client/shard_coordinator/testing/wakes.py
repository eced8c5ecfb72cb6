"""Tells `LocalCluster` how much time it can skip in a program with wakes.

An idle timeout does not see skipped time. A shard that stayed awake through it would run its jobs
at every due time, and miss the time of `wake_in`. So a skip waits until such a shard has ended.
"""

import math
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from shard_coordinator.executor.executor import Executor

if TYPE_CHECKING:
    from shard_coordinator.testing.node import InProcessNode

_SWEEP_S: Final = 15.0  # a shard that is still running this long after its timeout does not end


def idle_timeout_s(executors: Iterable[Executor]) -> float:
    """Return the longest idle timeout of these executors, or 0."""
    return max((one._components.runner.idle_ttl_s or 0.0 for one in executors), default=0.0)  # noqa: SLF001 - part of the kit


def wake_in_ms(node: InProcessNode, now_ms: int) -> float:
    """Return the time until the next key wakes. Without an executor, none does."""
    waits_ms = (
        max(0, next_ms - now_ms)
        for namespace in node.state.namespaces.values()
        if (next_ms := namespace.wakes.next_ms) is not None
        and any(map(namespace.accepts, namespace.executors.values()))
    )
    return min(waits_ms, default=math.inf)


def is_about_to_sleep(executor: Executor, node: InProcessNode, within_s: float) -> bool:
    """Whether the executor has wakes, and a shard that is starting, ending or about to end."""
    components = executor._components  # noqa: SLF001 - part of the kit
    runner, namespace = components.runner, node.state.namespaces.get(components.profile.namespace)
    if not (runner.ends.wakes.sources and runner.idle_ttl_s) or namespace is None:
        return False
    started, ttl_s = runner.lookups.started(), runner.idle_ttl_s
    is_settled = len(started) == len(namespace.owned(executor.name))
    if not is_settled or namespace.unassigned_count or namespace.in_flight:
        return True
    return any(
        shard.key in namespace.temporary
        and not shard.activity.is_kept()
        and -_SWEEP_S < ttl_s - shard.activity.timeout_idle_s < within_s
        for shard in started
    )
