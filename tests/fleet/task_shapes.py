"""The faults of `faults.py`, for tasks of every usual shape."""

import asyncio
import contextlib
import itertools
from dataclasses import dataclass
from typing import Final

from shard_coordinator import Shard
from tests.fleet.faults import Signal, break_hosts, healthy_tenants, require_work, start_fleet
from tests.fleet.harness import SimulatedFleet
from tests.fleet.ordinary import SHORT_JOB_S, TenantWorker
from tests.fleet.process import NAMESPACE

PAUSE_S: Final = 5.0
SLOW_FAILURE_S: Final = 130.0
"""psycopg's timeout for a connection."""


@dataclass(frozen=True)
class Shape:
    """How a polling task is written, and how long its polls take to fail."""

    loads_first: bool
    sleeps_first: bool
    marks_jobs: bool
    fails_slowly: bool

    def __str__(self) -> str:
        return "+".join(name for name, is_set in vars(self).items() if is_set) or "plain"

    @property
    def attempt_s(self) -> float:
        return PAUSE_S * self.sleeps_first + SLOW_FAILURE_S * self.fails_slowly

    @property
    def signal(self) -> Signal:
        worker = type("Worker", (ShapedWorker,), {"shape": self})
        # Three attempts show whose fault it is, and a move waits for the job of the fourth.
        return Signal(worker, deadline_s=35.0 + 4 * self.attempt_s)


SHAPES: Final = [Shape(*flags) for flags in itertools.product((False, True), repeat=4)]


class ShapedWorker(TenantWorker):
    """Its loading always works. Only its polls notice a fault."""

    shape: Shape

    async def _start_or_fail(self, shard: Shard) -> None:
        if self.shape.loads_first:
            with shard.in_use():
                await asyncio.sleep(SHORT_JOB_S)

    async def _run_tenant(self, shard: Shard) -> None:
        async with self._running(shard):
            await asyncio.sleep(PAUSE_S * self.shape.sleeps_first)
            while True:
                with shard.in_use() if self.shape.marks_jobs else contextlib.nullcontext():
                    await self._poll(shard.key)
                await asyncio.sleep(PAUSE_S)

    async def _poll(self, key: str) -> None:
        try:
            self._raise_if_failing(key)
        except ConnectionError:
            await asyncio.sleep(SLOW_FAILURE_S * self.shape.fails_slowly)
            raise
        await asyncio.sleep(SHORT_JOB_S)


async def one_host(fleet: SimulatedFleet, shape: Shape) -> None:
    """One host breaks. Its tenants leave, and it gets only probes."""
    fleet.worker_class = shape.signal.worker
    await start_fleet(fleet)
    await break_hosts(fleet, shape.signal, fleet.serving_executors[:1])


async def many_tenants(fleet: SimulatedFleet, shape: Shape) -> None:
    """Every third tenant breaks. That is reported until they are repaired, and then they resume."""
    await _break_and_repair(fleet, shape, every=3)


async def everything(fleet: SimulatedFleet, shape: Shape) -> None:
    """The same for all tenants, none of which is parked."""
    await _break_and_repair(fleet, shape, every=1)
    fleet.require(not fleet.parked_shards, f"parked: {sorted(fleet.parked_shards)}")


async def _break_and_repair(fleet: SimulatedFleet, shape: Shape, every: int) -> None:
    fleet.worker_class = shape.signal.worker
    await start_fleet(fleet)
    broken = set(sorted(healthy_tenants(fleet))[::every])
    fleet.workload.failing_shards |= broken
    fleet.mark_event("the fault begins")
    # Without jobs, a slow failure cannot be told from work that ends in a dropped connection.
    expected = "task_restarts" if shape.fails_slowly and not shape.marks_jobs else "failing"
    for after_s in range(70, 250, 10):
        await fleet.sleep_until(after_s + 3 * shape.attempt_s)
        kinds = {hold.kind for hold in await fleet.operator.holds()}
        fleet.require(expected in kinds, f"no {expected} at {after_s} s, only {sorted(kinds)}")
    fleet.workload.failing_shards -= broken
    fleet.mark_event("the tenants are repaired")
    await require_work(fleet, 30 + shape.attempt_s)
    await fleet.sleep_until(45 + 2 * shape.attempt_s)
    shown = {
        view.key async for view in fleet.operator.shards(NAMESPACE) if view.health == "failing"
    }
    fleet.require(not shown & broken, f"still shown as failing: {sorted(shown & broken)}")


SHAPE_SCOPES: Final = (one_host, many_tenants, everything)
