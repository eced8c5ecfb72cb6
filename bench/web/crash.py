"""Kills one of two uvicorn workers, and times how long its keys are not served.

It measures once with uvicorn starting a replacement worker, and once with uvicorn's supervisor
paused, so that the other worker must take over.

The application "sharded" is the README's counter behind the middleware, and "redis" keeps the same
counts in Redis. `check_counts` raises unless each key's responses count 1, 2, 3 and so on.
"""

import asyncio
import contextlib
import os
import signal
import time
from typing import Final

from bench.web.callers import Caller, Response, StatusError, check_counts
from bench.web.parts import Measurement, Measurements, Sizes
from bench.web.servers import AppServer, running_app
from tests.rig.web_servers import WAIT_S, Servers

KEYS: Final = [f"crash-{index}" for index in range(20)]
_WORKER_STARTED: Final = "Started server process"  # logged after the imports, before the lifespan
_RETRY_S: Final = 0.01


async def measure(launcher: Servers, sizes: Sizes) -> Measurements:
    """Yield the outage after a kill, first with a replacement worker and then without one.

    Each kill gets a new server, because repeated crashes make the coordinator back off.
    """
    for _ in range(sizes.rounds):
        async with running_app(launcher, "sharded") as server:
            killed_at, victim_pid, responses_before = await _kill_a_worker(server)
            served_at, started_at = await asyncio.gather(
                _wait_until_keys_served(server, victim_pid, responses_before),
                _wait_for_replacement(launcher, server),
            )
        yield Measurement(
            "Worker killed: until its keys are served",
            server.app,
            served_at - killed_at,
            "s",
        )
        yield Measurement(
            "Worker killed: until its replacement starts", server.app, started_at - killed_at, "s"
        )
        yield Measurement(
            "Replacement started: until the keys are served (0 if earlier)",
            server.app,
            max(0.0, served_at - started_at),
            "s",
        )
        for app in ("sharded", "redis"):
            async with running_app(launcher, app) as server:
                launcher.processes.send_signal(
                    server.name, signal.SIGSTOP
                )  # so it replaces no worker
                killed_at, victim_pid, responses_before = await _kill_a_worker(server)
                served_at = await _wait_until_keys_served(server, victim_pid, responses_before)
            yield Measurement(
                "Worker killed and not replaced: until its keys are served",
                app,
                served_at - killed_at,
                "s",
            )


async def _kill_a_worker(server: AppServer) -> tuple[float, int, list[Response]]:
    """Request each key once, and kill the worker that served the first.

    Return the time of the kill, that worker's PID and the responses so far.
    """
    async with server.connect_callers(2) as callers:
        responses_before = [
            await callers[index % 2].count(f"{server.name}-{key}") for index, key in enumerate(KEYS)
        ]
    check_counts(responses_before)
    victim_pid, killed_at = responses_before[0].worker, time.monotonic()
    os.kill(victim_pid, signal.SIGKILL)
    return killed_at, victim_pid, responses_before


async def _wait_for_replacement(launcher: Servers, server: AppServer) -> float:
    """Wait until one more worker than the original ones has logged its start. Return the time."""
    await launcher.wait_for_log(server.name, _WORKER_STARTED, server.workers + 1)
    return time.monotonic()


async def _wait_until_keys_served(
    server: AppServer, victim_pid: int, responses_before: list[Response]
) -> float:
    """Request every key until it is served again, check the counts, and return the time."""
    async with asyncio.timeout(WAIT_S):
        responses_after = await asyncio.gather(
            *(_count_with_retries(server, old.name) for old in responses_before)
        )
    served_at = time.monotonic()
    # The README's counter saves only when a key stops, so the victim's counts start again.
    kept = [old for old in responses_before if server.app == "redis" or old.worker != victim_pid]
    check_counts(kept + responses_after)
    return served_at


async def _count_with_retries(server: AppServer, key: str) -> Response:
    while True:
        with (
            contextlib.suppress(ConnectionError, asyncio.IncompleteReadError, StatusError),
            contextlib.closing(await Caller.connect(server.port)) as caller,
        ):
            return await caller.count(key)
        await asyncio.sleep(_RETRY_S)
