"""The system simulation in an open namespace whose shards time out, finish and are looked up again.

After the faults, every key must be served once more. Then all shards must end, except a declared
one. The witness checks owners and epochs across the rebirths.
"""

import asyncio
import contextlib
import random
from collections.abc import Callable, Collection, Sequence
from dataclasses import asdict, dataclass
from typing import Final

from shard_coordinator import Misdirected, Operator, Router, Shard, ShardCoordinatorError
from tests.sim.system import rules
from tests.sim.system.calm import Calm
from tests.sim.system.loop import Process
from tests.sim.system.mix import BOOT_S, Mix, draw_mix
from tests.sim.system.programs import NAMESPACE, Program
from tests.sim.system.system import Outcome, Scenario

DECLARED: Final = "declared"
USE_S: Final = 1.5
"""The longest request."""


@dataclass(frozen=True)
class EndingMix(Mix):
    ttl_s: float = 1.0

    @property
    def policy(self) -> dict[str, object]:
        return super().policy | {"idle_shard_ttl_s": self.ttl_s}

    @property
    def kind_settings(self) -> str:
        return 'kind = "open"'

    @property
    def bound_s(self) -> float:
        """Also covers the last lookups, a request, the TTL and a stop."""
        return super().bound_s + USE_S + self.ttl_s + 4.0


class Visitor(Program):
    """Looks up random keys during the faults, and then each key once."""

    keys: Sequence[str] = ()
    is_calm: Callable[[], bool]
    is_done = False

    async def live(self, process: Process, rng: random.Random) -> None:
        common = {"rng": rng, "transport": self.transport(process)}
        clock, endpoints = self.machine.monotonic, self.around.endpoints
        router = Router(endpoints, namespace=NAMESPACE, clock=clock, **common)
        operator = Operator(endpoints, monotonic=clock, **common)

        async def visit(key: str) -> None:
            while not self.is_calm():
                await asyncio.sleep(rng.uniform(0.0, 2.0))
                with contextlib.suppress(ShardCoordinatorError):
                    await router.lookup(key, timeout_s=2.0)
            await _until_done(lambda: router.lookup(key, timeout_s=2.0))

        await asyncio.gather(*map(visit, self.keys))
        await _until_done(lambda: operator.declare_shards(NAMESPACE, [DECLARED]))
        self.is_done = True
        await asyncio.get_running_loop().create_future()


async def _until_done(request) -> None:
    while True:
        with contextlib.suppress(ShardCoordinatorError):
            await request()
            return
        await asyncio.sleep(0.1)


class EndingCalm(Calm):
    visitor: Visitor

    def lacks(self) -> str | None:
        if not self.visitor.is_done:
            return "a key was not served again"
        if lacking := super().lacks():
            return lacking
        keys = sorted(self.namespace().shards)
        return None if keys == [DECLARED] else f"the remaining shards are {keys}"


class EndingScenario(Scenario):
    def __init__(self, seed: int, only: Collection[int] | None = None) -> None:
        self._rng = rng = random.Random(f"ending {seed}")
        mix = EndingMix(**asdict(draw_mix(seed)), ttl_s=rng.choice([0.5, 1.0, 2.0]))
        super().__init__(seed, only, mix)
        self.calm = EndingCalm(
            self.nodes, self.executors, self.routers, self.operator, self.witness
        )
        self.calm.visitor = visitor = Visitor(self.around, self._machine("v1"), "v1")
        visitor.keys, visitor.is_calm = self.keys, lambda: self.operator.is_undone
        self.world.at(BOOT_S, visitor.ensure)
        for program in self.executors.values():
            program.work = self._work

    async def _work(self, shard: Shard) -> None:
        """Serve a request, and sometimes finish the shard during it."""
        with contextlib.suppress(Misdirected), shard.in_use():
            await asyncio.sleep(self._rng.uniform(0.0, USE_S))
            if shard.key != DECLARED and self._rng.random() < 0.3:
                shard.finish()
                await asyncio.sleep(0.05)


def run_seed(
    seed: int, without: Sequence[str] = (), only: Collection[int] | None = None
) -> Outcome:
    """Run one seed with the named rules disabled."""
    with rules.left_out(without):
        return EndingScenario(seed, only).run()
