"""Generates a seeded sequence of operations and faults for the soak test.

The soak test (`python -m tests.soak`) runs a cluster under this churn for a long time, to find
leaks. A `Fleet` holds the real node and executor processes, an `operator`, and the `keys` of the
shards that exist.

The fleet can always tolerate the faults: at most one executor and one node are down, at most one
drain is active, and most shards remain.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from coordinator.demo.fleet import Fleet
from shard_coordinator import ShardCoordinatorError
from tests.rig.results import print_progress

PAUSE_RANGE_S: Final = (0.3, 2.0)
DOWNTIME_RANGE_S: Final = (0.5, 8.0)
"""Downtimes shorter and longer than a lease. An executor that restarts in time keeps its shards."""
DRAIN_RANGE_S: Final = (1.0, 6.0)
KILLED_NODE: Final = "n3"
"""The only node that is killed, so the other two are measured without a restart."""
REASON: Final = "soak"


class Churn:
    """Runs actions until cancelled and counts the completed and the refused ones."""

    def __init__(self, fleet: Fleet, keys: Sequence[str], rng: random.Random) -> None:
        """`keys` lists all possible shards. Initially only the fleet's own exist."""
        self.completed: Counter[str] = Counter()
        self.refused: Counter[str] = Counter()
        self._fleet = fleet
        self._rng = rng
        self._spare_keys = [key for key in keys if key not in fleet.keys]
        # Each action with its relative frequency.
        self._actions: list[tuple[Callable[[], Awaitable[None]], int]] = [
            (self._crash_executor, 3),
            (self._restart_executor, 3),
            (self._drain, 2),
            (self._swap_shard, 5),
            (self._pin, 4),
            (self._move, 6),
            (self._park, 2),
            (self._transfer_leadership, 2),
            (self._kill_node, 1),
        ]

    async def run(self) -> None:
        """Run actions sequentially."""
        actions, weights = zip(*self._actions, strict=True)
        while True:
            await asyncio.sleep(self._rng.uniform(*PAUSE_RANGE_S))
            (action,) = self._rng.choices(actions, weights)
            name = action.__name__.removeprefix("_")
            try:
                await action()
            except ShardCoordinatorError as refusal:
                # Rejected because another operation is in progress. An operator would retry.
                self.refused[name] += 1
                print_progress(f"{name}: {type(refusal).__name__}: {refusal}")
            else:
                self.completed[name] += 1

    @property
    def _namespace(self) -> str:
        return self._fleet.namespace

    def _random_executor(self) -> str:
        return self._rng.choice(sorted(self._fleet.executors))

    async def _crash_executor(self) -> None:
        name = self._random_executor()
        await self._fleet.processes.kill(name)
        await asyncio.sleep(self._rng.uniform(*DOWNTIME_RANGE_S))
        await self._fleet.start_executor(name)

    async def _restart_executor(self) -> None:
        name = self._random_executor()
        await self._fleet.processes.terminate(name)
        await self._fleet.start_executor(name)

    async def _drain(self) -> None:
        operator, name = self._fleet.operator, self._random_executor()
        await operator.drain_executor(self._namespace, name, reason=REASON)
        await asyncio.sleep(self._rng.uniform(*DRAIN_RANGE_S))
        await operator.undrain_executor(self._namespace, name, reason=REASON)

    async def _swap_shard(self) -> None:
        """Retire one shard and create another."""
        index = self._rng.randrange(len(self._fleet.keys))
        old, new = self._fleet.keys[index], self._spare_keys.pop(0)
        self._fleet.keys[index] = new
        self._spare_keys.append(old)
        await self._fleet.operator.retire_shard(self._namespace, old)
        await self._fleet.operator.declare_shards(self._namespace, [new])

    async def _pin(self) -> None:
        operator, key = self._fleet.operator, self._rng.choice(self._fleet.keys)
        await operator.pin_shard(self._namespace, key, self._random_executor(), reason=REASON)
        await asyncio.sleep(self._rng.uniform(*PAUSE_RANGE_S))
        await operator.unpin_shard(self._namespace, key, reason=REASON)

    async def _move(self) -> None:
        key = self._rng.choice(self._fleet.keys)
        await self._fleet.operator.move_shard(
            self._namespace, key, self._random_executor(), reason=REASON
        )

    async def _park(self) -> None:
        """The kit calls parking a shard `drain_shard`."""
        operator, key = self._fleet.operator, self._rng.choice(self._fleet.keys)
        await operator.drain_shard(self._namespace, key, reason=REASON)
        await asyncio.sleep(self._rng.uniform(*PAUSE_RANGE_S))
        await operator.undrain_shard(self._namespace, key, reason=REASON)

    async def _transfer_leadership(self) -> None:
        await self._fleet.operator.transfer_leadership()

    async def _kill_node(self) -> None:
        await self._fleet.nodes.kill(KILLED_NODE)
        await asyncio.sleep(self._rng.uniform(*DOWNTIME_RANGE_S))
        await self._fleet.nodes.start(KILLED_NODE)
        await self._fleet.nodes.wait_until_ready([KILLED_NODE], timeout_s=120.0)
