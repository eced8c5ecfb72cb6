"""Simulated executors that one shard crashes."""

import asyncio
from typing import Any

from tests.api.client import ApiClient

EXECUTORS = ("e1", "e2", "e3")


class CrashingExecutors:
    """Three simulated executors. One that is assigned the shard `poison` crashes and restarts.

    The new incarnation names the crashed one in `predecessor_dead`, so no lease has to expire.
    """

    def __init__(self, api: ApiClient, ns_path: str, poison: str) -> None:
        self.api, self.ns_path, self.poison = api, ns_path, poison
        self.incarnation_numbers = dict.fromkeys(EXECUTORS, 1)
        self.crashes = 0

    async def heartbeat(self, name: str, sequence: int, **fields: Any) -> None:
        incarnation = f"{name}-{self.incarnation_numbers[name]}"
        response = await self.api.heartbeat(
            self.ns_path, name, sequence, incarnation=incarnation, **fields
        )
        assert response.status == 200, response.raw

    async def keep_heartbeating(self) -> None:
        sequence = 1
        for name in EXECUTORS:
            await self.heartbeat(name, sequence=1)
        while True:
            sequence += 1
            for name in EXECUTORS:
                await self.heartbeat(name, sequence)
                if self.poison in await self.assigned(name):
                    await self.crash(name)
            await asyncio.sleep(0.02)

    async def assigned(self, name: str) -> list[str]:
        incarnation = f"{name}-{self.incarnation_numbers[name]}"
        path = f"{self.ns_path}/executors/{name}/assignments?incarnation={incarnation}"
        return [line["key"] for line in (await self.api.get(path)).body["assignments"]]

    async def crash(self, name: str) -> None:
        dead = f"{name}-{self.incarnation_numbers[name]}"
        self.incarnation_numbers[name] += 1
        self.crashes += 1
        await self.heartbeat(name, sequence=1, joining=True, predecessor_dead=dead)
