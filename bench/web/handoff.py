"""Moves a busy key back and forth between two workers, and times how long requests wait.

The workers run the README's counter, which saves a key's count when its shard stops and loads it on
the next start. `check_counts` raises if a move lost or repeated a count.
"""

import asyncio
import contextlib
import os
import statistics
import time
from typing import Final
from unittest import mock

from bench.web import apps
from bench.web.callers import Caller, Response, check_counts
from bench.web.parts import Measurement, Measurements, Sizes
from bench.web.servers import running_app
from shard_coordinator import Operator
from tests.rig.results import percentile
from tests.rig.web_servers import WAIT_S, Servers

NAMESPACE: Final = "counts"
KEY: Final = "busy"
_BETWEEN_REQUESTS_S: Final = 0.001


async def measure(launcher: Servers, sizes: Sizes) -> Measurements:
    """Yield the pauses of the moves, and for comparison the time of one save and load.

    One caller on each worker requests the key continuously. A move's pause is the slowest of their
    requests.
    """
    async with running_app(launcher, "sharded") as server:
        # The variable makes `local://` refer to this server's node.
        with mock.patch.dict(os.environ, SHARDCTL_LOCAL_DIR=str(server.node_folder)):
            operator = Operator("local://")
        async with operator, server.connect_callers(2) as callers:
            responses = [await callers[0].count(KEY)]
            for _ in range(sizes.rounds):
                pauses_s = [await _move(operator, callers, responses) for _ in range(sizes.moves)]
                check_counts(responses)
                pauses_s.sort()
                yield Measurement(
                    "Pause of a busy key in a handoff, p50",
                    server.app,
                    percentile(pauses_s, 0.5),
                    "s",
                )
                yield Measurement(
                    "Pause of a busy key in a handoff, p99",
                    server.app,
                    percentile(pauses_s, 0.99),
                    "s",
                )
                with contextlib.chdir(launcher.folder):  # where the workers' SQLite file is
                    storage_s = statistics.median(map(_time_save_and_load, range(20)))
                yield Measurement(
                    "SQLite save and load, without a handoff", server.app, storage_s, "s"
                )


async def _move(operator: Operator, callers: list[Caller], responses: list[Response]) -> float:
    """Move the key to the other worker, and return the pause. Appends to `responses`."""
    old_worker = responses[-1].worker

    async def call_until_moved(caller: Caller) -> float:
        slowest_s, worker = 0.0, old_worker
        while worker == old_worker:
            await asyncio.sleep(_BETWEEN_REQUESTS_S)
            began_at = time.monotonic()
            responses.append(await caller.count(KEY))
            slowest_s, worker = max(slowest_s, time.monotonic() - began_at), responses[-1].worker
        return slowest_s

    owner = (await operator.shard(NAMESPACE, KEY)).executor
    (target,) = {executor.executor for executor in await operator.executors(NAMESPACE)} - {owner}
    async with asyncio.timeout(WAIT_S), asyncio.TaskGroup() as tasks:
        calls = [tasks.create_task(call_until_moved(caller)) for caller in callers]
        await operator.move_shard(NAMESPACE, KEY, str(target), reason="benchmark")
    return max(call.result() for call in calls)


def _time_save_and_load(count: int) -> float:
    began_at = time.monotonic()
    apps.save("timed", count)
    apps.load("timed")
    return time.monotonic() - began_at
