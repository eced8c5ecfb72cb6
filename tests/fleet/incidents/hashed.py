"""The baseline: each slot runs a fixed share of the tenants, and needs no coordinator."""

import asyncio
import contextlib

from tests.fleet.incidents.fleet import Fleet
from tests.fleet.incidents.worker import Worker


class HashedWorker(Worker):
    def terminate(self) -> None:
        self.kill()  # it has nothing to hand over

    def give_notice(self) -> None:
        """Keep working, because no other worker would take the tenants."""

    async def _run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for key in self._setup.hashed_tenants(self.slot):
                tasks.create_task(self._keep_serving(key))
            await self.has_ended.wait()

    async def _keep_serving(self, key: str) -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                await self._serve(key, contextlib.nullcontext)


class HashedFleet(Fleet[HashedWorker]):
    def _create_worker(self, slot: int, host: str, _release: str) -> HashedWorker:
        return HashedWorker(self.environment, slot, host)
