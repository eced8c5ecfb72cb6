"""What both scenes need: small namespaces, running executors and repeated reads."""

import asyncio
import contextlib
import gc
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from typing import Final

import aiohttp

from tests.rig.nodes import Nodes
from tests.rig.results import print_progress
from tests.rig.simulated_executors import SimulatedExecutor, SimulatedGroup

SMALL_SHARDS: Final = 10
SCRAPE_INTERVAL_S: Final = 5.0
READ_TIMEOUT_S: Final = 6.0
"""The dashboard's timeout."""


async def create_small_namespaces(nodes: Nodes, count: int) -> list[SimulatedExecutor]:
    """Create `small-0` and so on, and return an executor for each, which has not started yet."""
    executors = []
    for number in range(count):
        name, body = f"small-{number}", {"kind": "fixed", "shard_count": SMALL_SHARDS}
        await nodes.request_leader("PUT", f"/v1/namespaces/{name}", body)
        address = str(IPv4Address("127.1.0.1") + number)
        group = SimulatedGroup(nodes.urls, name, executor_count=1, first_address=address)
        executors.append(SimulatedExecutor(group, 0))
    return executors


@contextlib.contextmanager
def running(executors: Sequence[SimulatedExecutor]) -> Iterator[None]:
    """Run the executors until the context exits."""
    with contextlib.ExitStack() as stack:
        for executor in executors:
            executor.start()
            stack.callback(executor.crash)
        gc.freeze()  # spares the collector from scanning the long-lived executors
        yield


@dataclass(slots=True)
class Reader:
    """Repeats GET requests until the monotonic time `ends_at`, and records how they went."""

    nodes: Nodes
    ends_at: float
    durations_s: list[float] = field(default_factory=list)
    failed: int = 0

    async def repeat(self, urls: Iterator[str], interval_s: float) -> None:
        """Begin one request in each interval, but none before the last has ended."""
        while (began_at := time.monotonic()) < self.ends_at:
            status, url = 0, next(urls)
            with contextlib.suppress(aiohttp.ClientError, TimeoutError):
                status, _ = await self.nodes.request("GET", url, timeout_s=READ_TIMEOUT_S)
            if status != 200:
                self.failed += 1
                print_progress(f"GET {url} failed: {status or 'no response'}")
            self.durations_s.append(time.monotonic() - began_at)
            await asyncio.sleep(min(began_at + interval_s, self.ends_at) - time.monotonic())
