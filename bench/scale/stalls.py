"""Measures the stalls and elections caused by single requests that change many shards."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

import msgspec

from bench.api.target import request_ok
from bench.scale.run import NAMESPACE, NEW, PHASE_S, POLL_S, Run

PATH: Final = f"/v1/namespaces/{NAMESPACE}"
EXECUTOR: Final = "/executors/large"
LEASE_S: Final = 120.0
"""Outlasts the run, so the executor sends heartbeats only to join and leave."""


class StallRun(Run):
    """Restarts an executor that owns `size.shards` shards, and creates a fixed namespace."""

    async def operate(self, created_shards: int) -> None:
        """Run every operation."""
        async with self.cluster():
            policy = {**NEW, "initial_hold_s": 0.0, "max_shards": 1_000_000}
            body = {"kind": "fixed", "shard_count": self.size.shards, "policy": policy}
            await request_ok(self.nodes, "PUT", PATH, body)
            await request_ok(self.nodes, "PATCH", PATH, {"policy": {"lease_ttl_s": LEASE_S}})
            await self._join("first")
            async with self._operation("announced_restart"):
                await self._leave("first")
                await self._join("second")
            async with self._operation("inherit"):
                await self._join("third", predecessor_dead="second")
            await self._leave("third")
            await asyncio.sleep(1.0)  # keep its stalls out of the next phase's first record
            async with self._operation("cancel_reservation"):
                await request_ok(self.nodes, "POST", f"{PATH}{EXECUTOR}/evict", {"reason": "bench"})
                await self._until(lambda: self._counts() == (0, self.size.shards))
            async with self._operation("create"):
                await request_ok(
                    self.nodes, "PUT", f"{PATH}-2", body | {"shard_count": created_shards}
                )
                await self._until(lambda: self._all_have(self.size.shards + created_shards))

    @asynccontextmanager
    async def _operation(self, name: str) -> AsyncIterator[None]:
        before = await self._term()
        async with self.phase(name):
            yield
        self.row(f"{name}_elections", await self._term() - before, "")

    async def _term(self) -> int:
        view = await self.nodes.view(await self.nodes.leader(PHASE_S))
        if view is None:
            raise RuntimeError("the leader did not respond")
        return view.term

    async def _join(self, incarnation: str, **fields: str) -> None:
        """Join, and fetch the assignments until they are complete."""
        body = {"incarnation": incarnation, "sequence": 1, "joining": True, **fields}
        await request_ok(self.nodes, "POST", f"{PATH}{EXECUTOR}/heartbeat", body)
        path = f"{PATH}{EXECUTOR}/assignments?incarnation={incarnation}"
        async with asyncio.timeout(PHASE_S):
            while True:
                response = msgspec.json.decode(await request_ok(self.nodes, "GET", path))
                if len(response["assignments"]) == self.size.shards:
                    return
                await asyncio.sleep(POLL_S)

    async def _leave(self, incarnation: str) -> None:
        """Announce a restart, deregister, and wait until all shards are reserved."""
        body = {"incarnation": incarnation, "sequence": 2, "status": "leaving", "back_within_s": 60}
        await request_ok(self.nodes, "POST", f"{PATH}{EXECUTOR}/heartbeat", body)
        with suppress(RuntimeError):  # an election can hide the outcome
            await self._request("DELETE", f"{EXECUTOR}?incarnation={incarnation}", None)
        await self._until(lambda: self._counts() == (0, 0))

    def _counts(self) -> tuple[int, int] | None:
        """Return the leader's numbers of executors and of unassigned, unreserved shards."""
        log = self._leading()
        changes = log.changes(0.0) if log else []
        return (changes[-1].executors, changes[-1].unassigned) if changes else None

    def _all_have(self, shards: int) -> bool:
        return all(log.last and log.last.shards == shards for log in self.logs.values())
