"""Measures light requests at full speed through a source tree's middleware, in short turns."""

import contextlib
import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from bench.closed_loop import run_closed_loop
from bench.sources import run_servers_of
from bench.web.client import CounterClient
from bench.web.servers import SHARDED_COUNTER, AppServer, running_app
from tests.rig.results import percentile

KEYS: Final = [f"key-{number}" for number in range(200)]
LEAD_IN_S: Final = 0.2
TURN_S: Final = 1.0


class Turn(NamedTuple):
    per_s: float
    p99_s: float


@contextlib.asynccontextmanager
async def running_counter(tree: Path, folder: Path, workers: int) -> AsyncIterator[AppServer]:
    """Run the web benchmark's counter and a node, and start every key."""
    async with run_servers_of(tree, folder) as servers:
        await servers.start_dev_node()
        async with running_app(servers, SHARDED_COUNTER, workers) as server:
            async with server.connect_clients(workers) as clients:
                for key in KEYS:
                    await clients[0].increment(key)
            yield server


async def run_turn(server: AppServer, connections: int) -> Turn:
    """Each connection sends its next request when the last is answered."""

    async def send(client: CounterClient, number: int) -> None:
        await client.increment(KEYS[number % len(KEYS)])

    async with server.connect_clients(connections) as clients:
        senders = [partial(send, client) for client in clients]
        await run_closed_loop(senders, LEAD_IN_S)
        began_at = time.monotonic()
        latencies_s = await run_closed_loop(senders, TURN_S)
        return Turn(len(latencies_s) / (time.monotonic() - began_at), percentile(latencies_s, 0.99))
