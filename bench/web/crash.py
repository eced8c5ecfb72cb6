"""Kills one of two uvicorn workers, and times how long its keys are not served.

The application counts the requests for each key. The outage is measured in two situations:

- uvicorn starts a replacement worker. The table also shows how much of the outage is that start.
- uvicorn's supervisor is paused, so the other worker must take over. This is compared with an
  application that keeps its counts in Redis.

The run fails if a count is lost or repeated. Only the counts that the killed worker had in memory
may be lost.
"""

import asyncio
import contextlib
import os
import signal
import time
from typing import Final, NamedTuple

from bench.samples import Samples
from bench.web.client import CounterClient, CounterResponse, StatusError, require_consecutive_counts
from bench.web.servers import REDIS_COUNTER, SHARDED_COUNTER, App, AppServer, running_app
from bench.web.sizes import Sizes
from tests.rig.web_servers import WAIT_S, Servers

KEYS: Final = [f"crash-{index}" for index in range(20)]
_WORKER_STARTED: Final = "Started server process"
"""uvicorn logs this when a worker has imported the application, before the middleware starts."""
_RETRY_DELAY_S: Final = 0.01


class Kill(NamedTuple):
    """The kill of a worker, and the responses that the server had given until then."""

    killed_at: float
    worker_pid: int
    earlier_responses: list[CounterResponse]


async def measure(launcher: Servers, sizes: Sizes, samples: Samples) -> None:
    """Measure both situations in every round.

    Each kill gets a new server, because repeated crashes make the coordinator back off.
    """
    for _ in range(sizes.rounds):
        await _measure_with_replacement(launcher, samples)
        await _measure_without_replacement(launcher, samples, SHARDED_COUNTER)
        await _measure_without_replacement(launcher, samples, REDIS_COUNTER)


async def _measure_with_replacement(launcher: Servers, samples: Samples) -> None:
    async with running_app(launcher, SHARDED_COUNTER) as server:
        kill = await _kill_a_worker(server)
        served_at, replaced_at = await asyncio.gather(
            _wait_until_keys_served(server, kill), _wait_for_replacement(launcher, server)
        )
    seconds_by_row = {
        "Worker killed: until its keys are served": served_at - kill.killed_at,
        "Worker killed: until its replacement starts": replaced_at - kill.killed_at,
        "Replacement started: until the keys are served (0 if earlier)": max(
            0.0, served_at - replaced_at
        ),
    }
    for row, seconds in seconds_by_row.items():
        samples.add(row, SHARDED_COUNTER.column, seconds, "s")


async def _measure_without_replacement(launcher: Servers, samples: Samples, app: App) -> None:
    async with running_app(launcher, app) as server:
        launcher.processes.send_signal(server.name, signal.SIGSTOP)  # pauses only the supervisor
        kill = await _kill_a_worker(server)
        served_at = await _wait_until_keys_served(server, kill)
    row = "Worker killed and not replaced: until its keys are served"
    samples.add(row, app.column, served_at - kill.killed_at, "s")


async def _kill_a_worker(server: AppServer) -> Kill:
    """Request each key once, through the workers in turn, and kill the first key's owner."""
    # All servers share one SQLite file of counts, so each uses keys of its own.
    keys = [f"{server.name}-{key}" for key in KEYS]
    async with server.connect_clients(count=2) as clients:
        responses = [await clients[index % 2].increment(key) for index, key in enumerate(keys)]
    require_consecutive_counts(responses)
    kill = Kill(time.monotonic(), responses[0].worker_pid, responses)
    os.kill(kill.worker_pid, signal.SIGKILL)
    return kill


async def _wait_for_replacement(launcher: Servers, server: AppServer) -> float:
    """Wait until one more worker than the original ones has logged its start. Return the time."""
    await launcher.wait_for_log(server.name, _WORKER_STARTED, count=server.workers + 1)
    return time.monotonic()


async def _wait_until_keys_served(server: AppServer, kill: Kill) -> float:
    """Request every key until it is served again, check the counts, and return the time."""
    earlier = kill.earlier_responses
    async with asyncio.timeout(WAIT_S):
        later = await asyncio.gather(
            *(_increment_with_retries(server, response.key) for response in earlier)
        )
    served_at = time.monotonic()
    if server.app is SHARDED_COUNTER:
        # This counter saves a count only when the key's shard stops. The kill therefore lost the
        # counts of that worker's keys, and they begin at 1 again.
        earlier = [response for response in earlier if response.worker_pid != kill.worker_pid]
    require_consecutive_counts(earlier + later)
    return served_at


async def _increment_with_retries(server: AppServer, key: str) -> CounterResponse:
    while True:
        with (
            contextlib.suppress(ConnectionError, asyncio.IncompleteReadError, StatusError),
            contextlib.closing(await CounterClient.connect(server.port)) as client,
        ):
            return await client.increment(key)
        await asyncio.sleep(_RETRY_DELAY_S)
