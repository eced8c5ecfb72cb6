"""Measures first lookups of new keys in an open namespace, until each shard serves a call.

A router looks up a new key, which
creates and assigns the shard, and then calls the owner, which responds once the shard runs. Three
nodes keep journals, and the policy is the default.
"""

import asyncio
import contextlib
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Final

import aiohttp
import msgspec
import uvloop

from bench.cli import Result, make_parser, run_benchmark
from shard_coordinator import Operator, Router
from tests.rig.cpu import cpu_s
from tests.rig.http_executor import MISDIRECTED, Task
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.results import (
    Row,
    percentile,
)

NAMESPACE: Final = "lookups"
EXECUTORS: Final = 4
CALLERS: Final = 64
"""Keys in progress at a time."""
KEYS: Final = 5_000
ALONE_KEYS: Final = 30
"""Keys that are looked up one at a time, for the latency without load."""
START_S: Final = 60.0
"""Time limit for the claim window and the initial hold, which take about 15 s."""
RUN_S: Final = 25.0
"""No key is started after this, so that a slow machine measures fewer keys."""
KEY_S: Final = 30.0


async def first_call(router: Router, session: aiohttp.ClientSession, key: str) -> None:
    """Look up a key and call its owner, until the shard has served the call."""
    while True:
        owner = await router.lookup(key, timeout_s=START_S)
        async with session.get(f"http://{owner.address}/{key}/{owner.epoch}") as response:
            await response.read()
        if response.status == HTTPStatus.OK:
            return
        if response.status != MISDIRECTED:
            raise RuntimeError(f"{owner.executor} responded {response.status} for {key}")


async def first_calls(
    router: Router, session: aiohttp.ClientSession, keys: Iterable[str], callers: int
) -> list[float]:
    """Return the sorted latencies of the keys' first calls, in seconds."""
    latencies: list[float] = []
    end = time.perf_counter() + RUN_S

    async def call_all(remaining: Iterator[str]) -> None:
        for key in remaining:
            if (began := time.perf_counter()) > end:
                return
            async with asyncio.timeout(KEY_S):
                await first_call(router, session, key)
            latencies.append(time.perf_counter() - began)

    shared = iter(keys)
    async with asyncio.TaskGroup() as group:
        for _ in range(callers):
            group.create_task(call_all(shared))
    return sorted(latencies)


async def _start_executors(urls: list[str], processes: Processes) -> None:
    """Create the namespace, start the executors and wait until all have joined."""
    async with Operator(urls) as operator, asyncio.timeout(START_S):
        await operator.create_namespace(NAMESPACE, kind="open")
        for name in (f"executor-{number}" for number in range(EXECUTORS)):
            task = msgspec.json.encode(Task(name, f"host-of-{name}", urls, NAMESPACE)).decode()
            await processes.start(name, [sys.executable, "-m", "tests.rig.http_executor", task])
        while len(await operator.executors(NAMESPACE)) < EXECUTORS:  # noqa: ASYNC110 - polls
            await asyncio.sleep(0.2)


async def measure(folder: Path, keys: int) -> Result:
    """Look up keys one at a time, and then with many callers."""
    async with Processes(folder) as processes, contextlib.AsyncExitStack() as stack:
        nodes = Nodes(folder, processes, has_journal=True)
        stack.push_async_callback(nodes.close)
        await nodes.start_all()
        node_pids = processes.pids
        await _start_executors(nodes.urls, processes)
        executor_pids = {*processes.pids} - {*node_pids}
        router = await stack.enter_async_context(Router(nodes.urls, namespace=NAMESPACE))
        session = await stack.enter_async_context(aiohttp.ClientSession())
        async with asyncio.timeout(START_S):
            await first_call(router, session, "first")
            await router.ready()
        alone = await first_calls(router, session, (f"alone-{n}" for n in range(ALONE_KEYS)), 1)
        began, nodes_s, executors_s = time.perf_counter(), cpu_s(node_pids), cpu_s(executor_pids)
        loaded = await first_calls(router, session, (f"key-{n}" for n in range(keys)), CALLERS)
        elapsed_s, count = time.perf_counter() - began, len(loaded)
        nodes_s, executors_s = cpu_s(node_pids) - nodes_s, cpu_s(executor_pids) - executors_s
    rows = [
        Row("first_lookups_per_s", count / elapsed_s, "keys/s"),
        Row("first_lookup_alone_p50", percentile(alone, 0.5) * 1e3, "ms"),
        Row("first_lookup_p50", percentile(loaded, 0.5) * 1e3, "ms"),
        Row("first_lookup_p99", percentile(loaded, 0.99) * 1e3, "ms"),
        Row("first_lookup_nodes_cpu", nodes_s * 1e3 / count, "ms/key"),
        Row("first_lookup_executors_cpu", executors_s * 1e3 / count, "ms/key"),
    ]
    return Result(rows, {"keys": count, "callers": CALLERS, "executors": EXECUTORS})


def main(argv: Sequence[str]) -> int:
    parser = make_parser("lookups", __doc__)
    parser.add_argument("--keys", type=int, default=KEYS, help=f"new keys (default {KEYS})")
    args = parser.parse_args(argv)
    if args.keys < 1:
        parser.error("--keys must be at least 1")
    return run_benchmark(
        lambda folder: measure(folder, args.keys),
        as_json=args.json,
        loop_factory=uvloop.new_event_loop,
    )
