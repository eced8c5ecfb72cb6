"""The system simulation's workload for an open namespace, whose shards end and are recreated.

A shard ends when it has been idle for too long, or when its own code calls `finish`. The next
lookup creates it again. After the faults, every key must be served once more. Then all shards must
end, except one that the operator has *declared*, that is, created explicitly.
"""

import asyncio
import contextlib
import random
from collections.abc import Callable, Sequence
from typing import Final

from shard_coordinator import LeaseLost, Misdirected, Operator, Router, Shard, ShardCoordinatorError
from tests.sim.system.loop import Machine, Process
from tests.sim.system.programs import NAMESPACE, Program, SharedContext

DECLARED_KEY: Final = "declared"
"""The key of a shard that the operator declares, which therefore never times out."""
USE_S: Final = 1.5
"""The longest time for which a simulated request keeps its shard in use."""


class LookupWorkload(Program):
    """Looks up random keys during the faults, and then each key once."""

    def __init__(
        self,
        context: SharedContext,
        machine: Machine,
        keys: Sequence[str],
        have_faults_ended: Callable[[], bool],
    ) -> None:
        super().__init__(context, machine, machine.name)
        self.keys = keys
        self.have_faults_ended = have_faults_ended
        self.is_done = False
        """Whether the last lookups and the declaration succeeded. `convergence.py` waits for
        this."""

    async def main(self, process: Process, rng: random.Random) -> None:
        common = {"rng": rng, "transport": self.transport(process)}
        clock, endpoints = self.machine.monotonic, self.context.endpoints
        router = Router(endpoints, namespace=NAMESPACE, clock=clock, **common)
        operator = Operator(endpoints, monotonic=clock, **common)

        await asyncio.gather(*(self.visit(router, key, rng) for key in self.keys))
        await _retry_until_success(lambda: operator.declare_shards(NAMESPACE, [DECLARED_KEY]))
        self.is_done = True
        await asyncio.get_running_loop().create_future()  # stay alive until the run ends

    async def visit(self, router: Router, key: str, rng: random.Random) -> None:
        """Make all the lookups of one key."""
        while not self.have_faults_ended():
            await asyncio.sleep(rng.uniform(0.0, 2.0))
            with contextlib.suppress(ShardCoordinatorError):
                await router.lookup(key, timeout_s=2.0)
        await _retry_until_success(lambda: router.lookup(key, timeout_s=2.0))


async def _retry_until_success(request) -> None:
    while True:
        with contextlib.suppress(ShardCoordinatorError):
            await request()
            return
        await asyncio.sleep(0.1)


async def serve_request(shard: Shard, rng: random.Random) -> None:
    """Simulate the request that each started shard serves, which sometimes finishes the shard."""
    with contextlib.suppress(Misdirected, LeaseLost), shard.in_use():
        await asyncio.sleep(rng.uniform(0.0, USE_S))
        if shard.key != DECLARED_KEY and rng.random() < 0.3:
            shard.finish()
            await asyncio.sleep(0.05)  # the request goes on after `finish`
