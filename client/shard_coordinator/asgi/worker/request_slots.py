"""Makes the slots of `max_concurrent_requests` the unit of a web worker's loads.

A shard's load is the time for which its requests hold slots, and the slots are the capacity. The
leader treats them like those of scheduled jobs.

A worker can also run out of CPU while it has free slots, as with WebSockets or a generous number.
If it uses more of its CPU than of its slots, its loads are therefore those of the CPU, scaled so
that a full process counts as all slots.

Workers without the option report cores. Beside them, a worker with many slots would attract most
shards, and one with a queue would shed its shards to them, because they always look idle. So the
slots and the queue are reported only while all workers of the namespace have slots.
"""

from collections.abc import Callable, Mapping
from typing import Final, override

from shard_coordinator.executor.loads.recorded_load import SlotCapacity


class RequestSlots(SlotCapacity):
    """What heartbeats say about one worker's slots."""

    def __init__(
        self,
        count: int,
        *,
        take_held_time: Callable[[], Mapping[str | None, float]],
        waiting: Callable[[], int],
        move_wait_s: Callable[[], float] = lambda: 0.0,
        on_change: Callable[[], object] = lambda: None,
    ) -> None:
        """`take_held_time` returns seconds by shard key, with None for requests without a shard."""
        self.count = count
        self.is_capacity = False
        """Whether all other workers are known to have slots too."""
        self.held_s = 0.0
        self._take_held_time: Final = take_held_time
        self._waiting: Final = waiting
        self._move_wait_s: Final = move_wait_s
        self._on_change: Final = on_change

    def set_capacity(self, *, is_capacity: bool) -> None:
        """Set `is_capacity`. The leader learns of it at once, since capacities are also weights."""
        if is_capacity != self.is_capacity:
            self.is_capacity = is_capacity
            self._on_change()

    @override
    def move_wait_s(self) -> float:
        return self._move_wait_s()

    @override
    def backlog(self) -> int | None:
        return self._waiting() if self.is_capacity else None

    @override
    def measure(self, cpu_loads: Mapping[str, float], busy_s: float) -> Mapping[str, float]:
        held = self._take_held_time()
        held_s, cpu_s = sum(held.values()), sum(cpu_loads.values())
        self.held_s += held_s
        if not self.is_capacity:
            return cpu_loads
        if cpu_s > 0.0 and busy_s * self.count > held_s:
            scale = busy_s * self.count / cpu_s
            return {key: scale * used_s for key, used_s in cpu_loads.items()}
        return {key: used_s for key, used_s in held.items() if key is not None}
