"""Simulated executors that one shard crashes, for the API tests of poison shards.

They exist only as the requests that real executors would send to the namespace at `ns_path`.
"""

import asyncio
import itertools
from typing import Any

from tests.api.client import ApiClient

EXECUTORS = ("e1", "e2", "e3")


class CrashingExecutors:
    """Three simulated executors. One that is assigned the shard `poison_key` crashes and restarts.

    The new incarnation names the crashed one in `predecessor_dead`, so no lease has to expire.
    While `poison_key` is None, nothing crashes.
    """

    def __init__(self, api: ApiClient, ns_path: str, poison_key: str | None) -> None:
        self.poison_key = poison_key
        self.crashes = 0
        self._api, self._ns_path = api, ns_path
        self._incarnations = {name: f"{name}-0" for name in EXECUTORS}

    async def run(self) -> None:
        """Join, then send heartbeats and check the assignments until cancelled."""
        for name in EXECUTORS:
            await self._heartbeat(name, sequence=1)
        for sequence in itertools.count(2):
            for name in EXECUTORS:
                await self._heartbeat(name, sequence)
                if self.poison_key in await self._get_assigned_keys(name):
                    await self._crash_and_restart(name)
            await asyncio.sleep(0.02)

    async def _heartbeat(self, name: str, sequence: int, **fields: Any) -> None:
        response = await self._api.heartbeat(
            self._ns_path, name, sequence, incarnation=self._incarnations[name], **fields
        )
        assert response.status == 200, response.raw

    async def _get_assigned_keys(self, name: str) -> list[str]:
        path = f"{self._ns_path}/executors/{name}/assignments"
        response = await self._api.get(f"{path}?incarnation={self._incarnations[name]}")
        return [assignment["key"] for assignment in response.body["assignments"]]

    async def _crash_and_restart(self, name: str) -> None:
        crashed = self._incarnations[name]
        self.crashes += 1
        self._incarnations[name] = f"{name}-{self.crashes}"
        await self._heartbeat(name, sequence=1, predecessor_dead=crashed)
