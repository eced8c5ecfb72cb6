"""Drawn incidents in which workers fail every call, and catch the errors themselves.

Each is played in virtual time on the real kit and leader, with and without `health=`.
`python -m tests.fleet.sick_workers FIRST_SEED COUNT` prints what the tenants lose.
"""

import asyncio
import contextlib
import random
import sys
from dataclasses import dataclass
from typing import Final

from shard_coordinator import Executor, Shard
from shard_coordinator.testing import LocalCluster
from shard_coordinator.wire.protocol import UNDECLARED_CAPACITY
from tests.fleet.harness import RepeatableLoop, quiet_kit, without_stall_detection
from tests.fleet.incidents.coordinated import CoordinatedFleet
from tests.fleet.incidents.fleet import Losses
from tests.fleet.incidents.setup import Setup
from tests.fleet.incidents.worker import Worker
from tests.fleet.process import NAMESPACE

AFTER_S: Final = 100.0
"""How long a run goes on after the repair."""


@dataclass(frozen=True)
class Sickness:
    """The first `count` workers are sick for `length_s`."""

    setup: Setup
    count: int
    length_s: float
    fails_fast: bool = False
    """Whether the tenants of a sick worker report no load."""
    election_at_s: float | None = None


@dataclass(frozen=True)
class Result:
    losses: Losses
    counts_at_repair: list[int]
    final_counts: list[int]
    start_count: int
    double_owner_count: int


def draw(seed: int) -> Sickness:
    rng = random.Random(seed)
    workers, length_s = rng.choice([2, 2, 3, 4, 4, 5, 6]), rng.choice([8, 25, 60, 120, 300])
    tenants_each = rng.choice([3, 6, 10])
    setup = Setup(
        seed=seed,
        workers=workers,
        workers_per_host=rng.choice([1, 1, 2, 4]),
        tenants_each=tenants_each,
        names=rng.choice(["default", "fixed"]),
        use=rng.choice([None, 0.2, 0.4, 0.6, 0.75, 0.85]),
        max_shards=rng.choice([None, None, None, tenants_each, tenants_each + 1]),
    )
    return Sickness(
        setup,
        count=rng.choice([1, rng.randint(1, workers)]),
        length_s=length_s,
        fails_fast=rng.random() < 0.5,
        election_at_s=rng.choice([None, rng.uniform(0, length_s)]),
    )


class SickWorker(Worker):
    def __init__(self, fleet: SickFleet, slot: int, host: str, seed: int) -> None:
        super().__init__(fleet.environment, slot, host)
        setup, self._fleet = fleet.setup, fleet
        self.name = f"{host}-w{slot}" if setup.names == "fixed" else f"{host}-{seed:012x}"
        self._should_exit = asyncio.Event()
        self.executor = Executor(
            fleet.cluster.endpoints,
            namespace=NAMESPACE,
            name=self.name,
            host=host,
            capacity=UNDECLARED_CAPACITY if setup.use is None else 1.0,
            max_shards=setup.max_shards,
            health=self._check if fleet.has_check else None,
            transport=fleet.cluster.transport(),
            rng=random.Random(seed),
        )
        self.executor.task(self._run_tenant)

    @property
    def is_sick(self) -> bool:
        return self.slot in self._fleet.sick

    def rates(self) -> dict[str, float]:
        return {} if self.is_sick else super().rates()

    def terminate(self) -> None:
        self._should_exit.set()

    give_notice = terminate

    async def _check(self) -> bool:
        await asyncio.sleep(0.05)
        return not self.is_sick

    async def _run(self) -> None:
        async with self.executor:
            await self._should_exit.wait()

    async def _run_tenant(self, shard: Shard) -> None:
        self._fleet.ledger.record_acquired(self, shard)
        try:
            await self._serve(shard.key, lambda: self._call_of(shard))
        finally:
            self._fleet.ledger.record_released(self, shard.key)

    def _call_of(self, shard: Shard) -> contextlib.AbstractContextManager[object]:
        if self._setup.use is not None:
            is_idle = self.is_sick and self._fleet.fails_fast
            shard.set_load(0.0 if is_idle else self._setup.tenant_load)
        return shard.in_use()


class SickFleet(CoordinatedFleet):
    def __init__(self, cluster: LocalCluster, sickness: Sickness, *, has_check: bool) -> None:
        super().__init__(cluster, sickness.setup)
        self.has_check, self.fails_fast = has_check, sickness.fails_fast
        self.sick: set[int] = set()
        self._rng = random.Random(sickness.setup.seed)

    def set_sick(self, slots: range) -> None:
        self.sick = set(slots)
        self.targets.update(slots)
        self.environment.on_change()

    def _create_worker(self, slot: int, host: str, release: str) -> SickWorker:  # noqa: ARG002 - all run one release
        return SickWorker(self, slot, host, self._rng.getrandbits(48))


def play(sickness: Sickness, *, has_check: bool) -> Result:
    with (
        quiet_kit(),
        without_stall_detection(),
        asyncio.Runner(loop_factory=RepeatableLoop) as runner,
    ):
        return runner.run(_play(sickness, has_check=has_check))


async def _play(sickness: Sickness, *, has_check: bool) -> Result:
    async with (
        LocalCluster(seed=sickness.setup.seed, time_limit_s=86_400) as cluster,
        contextlib.aclosing(SickFleet(cluster, sickness, has_check=has_check)) as fleet,
    ):
        await fleet.warm_up()
        fleet.set_sick(range(sickness.count))
        if sickness.election_at_s is not None:
            await asyncio.sleep(sickness.election_at_s)
            await cluster.elect()
        await asyncio.sleep(sickness.length_s - fleet.now())
        at_repair = fleet.counts()
        fleet.set_sick(range(0))
        await asyncio.sleep(AFTER_S)
        ledger = fleet.ledger
        starts = ledger.attempts_by_shard.total()
        return Result(fleet.losses(), at_repair, fleet.counts(), starts, ledger.double_owner_count)


def main(first_seed: int, count: int) -> None:
    for seed in range(first_seed, first_seed + count):
        sickness = draw(seed)
        setup = sickness.setup
        print(  # noqa: T201 - a command
            f"seed {seed}: {sickness.count} of {setup.workers} for {sickness.length_s} s,"
            f" use={setup.use} max_shards={setup.max_shards} fails_fast={sickness.fails_fast}"
            f" election={sickness.election_at_s is not None}"
        )
        for has_check in (False, True):
            result = play(sickness, has_check=has_check)
            print(  # noqa: T201 - a command
                f"  {'with   ' if has_check else 'without'} lost {result.losses.lost:6.1%},"
                f" bystanders {result.losses.bystanders:6.2%}, {result.start_count:3} starts,"
                f" {result.counts_at_repair} then {result.final_counts}",
                flush=True,
            )


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
