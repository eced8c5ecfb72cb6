"""The executor that the check plays itself, to learn when the node gives it a shard."""

import asyncio
import itertools
import time
from typing import Final

from coordinator.conformance.node import Namespace
from coordinator.conformance.results import NotCheckedError

NAME: Final = "next-owner"
_INTERVAL_S: Final = 0.4


class NextOwner:
    """Takes every shard that it gets, and never releases one."""

    def __init__(self, namespace: Namespace) -> None:
        self.owns_since: dict[str, float] = {}
        self._namespace, self._path = namespace, ""
        self._sequence = itertools.count(1)
        self._epochs: dict[str, dict[str, int]] = {}
        self._tasks: list[asyncio.Task[None]] = []

    async def join(self, name: str = NAME) -> None:
        """Register, and keep the lease until `close`."""
        self._path = f"/executors/{name}"
        await self._send_heartbeat()
        self._tasks = [asyncio.create_task(loop) for loop in (self._renew(), self._poll())]

    def require_lease(self) -> None:
        """Raise NotCheckedError if it has lost its shards, which others may then run."""
        for task in self._tasks:
            if task.done():
                raise NotCheckedError(f"The next owner lost its lease. {task.exception()}")

    async def close(self) -> None:
        """Stop sending requests."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _send_heartbeat(self) -> None:
        sequence = next(self._sequence)
        body = {"incarnation": NAME, "sequence": sequence, "joining": sequence == 1}
        await self._namespace.request(
            "POST", f"{self._path}/heartbeat", body | {"shards": self._epochs}
        )

    async def _renew(self) -> None:
        while True:
            await asyncio.sleep(_INTERVAL_S)
            await self._send_heartbeat()

    async def _poll(self) -> None:
        after = ""
        while True:
            path = f"{self._path}/assignments?incarnation={NAME}{after}"
            if response := await self._namespace.request("GET", path):
                after = f"&after={response['cursor']}&wait=5s"
                for entry in response["assignments"]:
                    if entry["state"] == "run":
                        self.owns_since.setdefault(entry["key"], time.monotonic())
                        self._epochs[entry["key"]] = {"epoch": entry["epoch"]}
