"""Times requests for keys that are new. Each must first start its shard, unless that already runs.

Each measurement takes turns on applications that count the requests for each key: three behind the
middleware, one that counts in Redis, and a bare one with neither. Throughput is also given relative
to Redis in the same round, since the machine's speed varies.

`launcher` starts the servers, and `samples` collects one value per round for each table cell.

The run fails if a count is lost or repeated. The bare application is exempt, because each of its
workers counts separately.
"""

import asyncio
import statistics
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from bench.samples import Samples
from bench.web.client import CounterClient, CounterResponse, require_consecutive_counts
from bench.web.servers import (
    BARE_COUNTER,
    REDIS_COUNTER,
    SHARDED_COUNTER,
    STORED_COUNTER,
    App,
    AppServer,
    running_apps,
)
from bench.web.sizes import Sizes
from tests.rig.web_servers import Servers

CLIENT_COUNT: Final = 32
ROW_BY_APP: Final = {
    STORED_COUNTER: STORED_COUNTER.column,
    App("apps:shard_per_key_counter", key_prefix="/count/"): "`SqlStore`, one shard per key",
    SHARDED_COUNTER: "Generator, one shard per key",
    REDIS_COUNTER: REDIS_COUNTER.column,
    BARE_COUNTER: BARE_COUNTER.column,
}


@dataclass(frozen=True, slots=True)
class Batch:
    """The responses to a batch of requests, with their rate."""

    responses: list[CounterResponse]
    requests_per_s: float


async def measure_first_requests(launcher: Servers, sizes: Sizes, samples: Samples) -> None:
    """Record the latency for new keys, before and after other keys have started the shards."""
    async with running_apps(launcher, ROW_BY_APP) as servers:
        await _time_first_requests(servers, sizes, samples, "First request, new service", "early")
        keys = [f"other-{index}" for index in range(sizes.new_key_count)]
        for server in servers:
            async with server.connect_clients(CLIENT_COUNT) as clients:
                _check_counts_unless_bare(server, (await send_batch(clients, keys)).responses)
        await _time_first_requests(servers, sizes, samples, "First request, later", "late")


async def _time_first_requests(
    servers: list[AppServer], sizes: Sizes, samples: Samples, column: str, prefix: str
) -> None:
    """Record the median of requests that are sent one at a time to the two workers in turn."""
    for round_number in range(sizes.rounds):
        keys = [f"{prefix}-{round_number}-{index}" for index in range(sizes.first_request_count)]
        for server in servers:
            responses, latencies_s = [], []
            async with server.connect_clients(count=2) as clients:
                for index, key in enumerate(keys):
                    began_at = time.monotonic()
                    responses.append(await clients[index % 2].increment(key))
                    latencies_s.append(time.monotonic() - began_at)
            _check_counts_unless_bare(server, responses)
            samples.add(ROW_BY_APP[server.app], column, statistics.median(latencies_s), "s")


async def measure_new_keys(launcher: Servers, sizes: Sizes, samples: Samples) -> None:
    """Record the throughput of concurrent clients that use a new key for every request."""
    async with running_apps(launcher, ROW_BY_APP) as servers:
        for round_number in range(sizes.rounds):
            keys = [f"new-{round_number}-{index}" for index in range(sizes.new_key_count)]
            batch_by_app = {}
            for server in servers:
                async with server.connect_clients(CLIENT_COUNT) as clients:
                    batch = await send_batch(clients, keys)
                    # This batch is not reported. Its counts show that each key kept its state.
                    repetition = await send_batch(clients, keys)
                _check_counts_unless_bare(server, batch.responses + repetition.responses)
                batch_by_app[server.app] = batch
            redis_per_s = batch_by_app[REDIS_COUNTER].requests_per_s
            for app, batch in batch_by_app.items():
                samples.add(ROW_BY_APP[app], "New keys", batch.requests_per_s, "/s")
                if app is not REDIS_COUNTER:
                    ratio = batch.requests_per_s / redis_per_s
                    samples.add(ROW_BY_APP[app], "Relative to Redis", ratio)


async def send_batch(clients: list[CounterClient], keys: Iterable[str]) -> Batch:
    """Send one request per key, each from the next client that is free."""
    unsent_keys = iter(keys)  # shared by all clients
    responses: list[CounterResponse] = []

    async def send_requests(client: CounterClient) -> None:
        for key in unsent_keys:
            responses.append(await client.increment(key))  # noqa: PERF401 - clients share the list

    began_at = time.monotonic()
    await asyncio.gather(*(send_requests(client) for client in clients))
    return Batch(responses, requests_per_s=len(responses) / (time.monotonic() - began_at))


def _check_counts_unless_bare(server: AppServer, responses: list[CounterResponse]) -> None:
    if server.app is not BARE_COUNTER:
        require_consecutive_counts(responses)
