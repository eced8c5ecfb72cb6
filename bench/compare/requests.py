"""Measures heartbeats, lookups and long polls on a source tree's nodes, in short turns."""

import asyncio
import contextlib
import itertools
import json
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from bench.fanout import main_thread_cpu_s
from bench.namespaces import DEFAULT_LEASE, NAMESPACE_PATH, SHORT_LEASE, create_idle_executors
from tests.rig.nodes import running_nodes
from tests.rig.raw_http import RawHttpClient
from tests.rig.releases import python_args_for_release
from tests.rig.simulated_executors import SimulatedExecutor

CLIENT_COUNT: Final = 64
SHARDS_EACH: Final = 100
REQUESTS_EACH: Final = 8
"""What each client sends in a turn. Turns are short, because the machine's speed varies."""
POLLED_PATH: Final = "/v1/namespaces/polled"
"""A namespace without executors, in which nothing changes by itself."""
POLL_ARRIVAL_S: Final = 0.05
TIMEOUT_S: Final = 30.0


class Leader:
    """A cluster's leader, and its clients. Each public method measures one turn."""

    def __init__(self, pid: int, url: str, executors: Sequence[SimulatedExecutor]) -> None:
        self.clients = [RawHttpClient([url], random.Random(0)) for _ in range(CLIENT_COUNT)]
        self._pid, self._executors = pid, executors
        self._keys = itertools.cycle(range(CLIENT_COUNT * SHARDS_EACH))
        self._changes = itertools.cycle(["drain", "undrain"])

    async def heartbeat_us(self, *, has_report: bool) -> float:
        async def send(executor: SimulatedExecutor) -> None:
            if await executor.heartbeat(has_report=has_report) is None:
                raise RuntimeError("a heartbeat did not renew its lease")

        return await self._cpu_us([partial(send, executor) for executor in self._executors])

    async def lookup_us(self) -> float:
        async def send(client: RawHttpClient) -> None:
            await _request(client, "GET", f"{NAMESPACE_PATH}/shards/{next(self._keys)}/owner")

        return await self._cpu_us([partial(send, client) for client in self.clients])

    async def wake_up_s(self) -> float:
        """Park or unpark a shard, and return the time until a waiting poll has the change."""
        router, operator = self.clients[:2]
        cursor = json.loads(await _request(router, "GET", f"{POLLED_PATH}/routing"))["cursor"]
        async with asyncio.TaskGroup() as tasks:
            path = f"{POLLED_PATH}/routing?after={cursor}&wait=20s"
            poll = tasks.create_task(_request(router, "GET", path))
            await asyncio.sleep(POLL_ARRIVAL_S)
            if poll.done():
                raise RuntimeError("the long poll ended before the change")
            path, began_at = f"{POLLED_PATH}/shards/0/{next(self._changes)}", time.monotonic()
            tasks.create_task(_request(operator, "POST", path, b'{"reason": "bench"}'))
            await poll
            return time.monotonic() - began_at

    async def _cpu_us(self, senders: Sequence[Callable[[], Awaitable[None]]]) -> float:
        async def repeat(send: Callable[[], Awaitable[None]]) -> None:
            for _ in range(REQUESTS_EACH):
                await send()

        before_s = main_thread_cpu_s(self._pid)
        await asyncio.gather(*map(repeat, senders))
        return 1e6 * (main_thread_cpu_s(self._pid) - before_s) / (len(senders) * REQUESTS_EACH)


async def _request(client: RawHttpClient, method: str, path: str, body: bytes = b"") -> bytes:
    status, content = await client.request(method, path, body, timeout_s=TIMEOUT_S)
    if status not in {200, 202}:
        raise RuntimeError(f"{method} {path}: {status} {content[:300]!r}")
    return content


@contextlib.asynccontextmanager
async def running_leader(tree: Path, folder: Path) -> AsyncIterator[Leader]:
    """Run three nodes, whose executors send heartbeats only when asked to."""
    async with running_nodes(folder, program=python_args_for_release(tree, "coordinator")) as nodes:
        polled = {"kind": "fixed", "shard_count": 1, "policy": SHORT_LEASE}
        await nodes.request_leader("PUT", POLLED_PATH, polled)
        executors = await create_idle_executors(nodes, CLIENT_COUNT, SHARDS_EACH)
        policy = {"heartbeat_interval_s": DEFAULT_LEASE["heartbeat_interval_s"]}
        await nodes.request_leader("PATCH", NAMESPACE_PATH, {"policy": policy})
        name = await nodes.wait_for_leader()
        leader = Leader(nodes.pid(name), nodes.api_urls[name], executors)
        yield leader
        if await nodes.wait_for_leader() != name:
            raise RuntimeError("the leader has changed, so another node's CPU was measured")
        for client in leader.clients:
            client.close()
        for executor in executors:
            executor.crash()
