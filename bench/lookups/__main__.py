"""Measures first lookups of new keys in an open namespace, until each shard serves a call.

`python -m bench.lookups [--json] [--keys N] [--no-release]`. A router looks up a new key, which
creates and assigns the shard, and then calls the owner, which responds once the shard runs. Three
nodes keep journals, and the policy is the default. The run is repeated with the nodes and executors
of the last release. There is no target.
"""

import argparse
import asyncio
import contextlib
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Final

import aiohttp
import msgspec
import uvloop

from shard_coordinator import Operator, Router
from tests.rig.cpu import cpu_s
from tests.rig.http_executor import MISDIRECTED, Task
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.releases import ReleaseUnavailableError, module_arguments, unpack_release
from tests.rig.results import (
    Row,
    higher_is_better,
    lower_is_better,
    machine,
    percentile,
    progress,
    publish,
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
RELEASE: Final = "0.1.0"


@dataclass(frozen=True, slots=True)
class Measured:
    """One version's results."""

    keys: int
    keys_per_s: float
    alone_p50_ms: float
    latency_p50_ms: float
    latency_p99_ms: float
    nodes_cpu_ms: float
    executors_cpu_ms: float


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


def _program(release: Path | None, module: str) -> Sequence[str]:
    return ("-m", module) if release is None else module_arguments(release, module)


async def _start_executors(urls: list[str], processes: Processes, release: Path | None) -> None:
    """Create the namespace, start the executors and wait until all have joined."""
    async with Operator(urls) as operator, asyncio.timeout(START_S):
        await operator.create_namespace(NAMESPACE, kind="open")
        for name in (f"executor-{number}" for number in range(EXECUTORS)):
            task = msgspec.json.encode(Task(name, f"host-of-{name}", urls, NAMESPACE)).decode()
            await processes.start(
                name, [sys.executable, *_program(release, "tests.rig.http_executor"), task]
            )
        while len(await operator.executors(NAMESPACE)) < EXECUTORS:  # noqa: ASYNC110 - polls
            await asyncio.sleep(0.2)


async def measure(folder: Path, keys: int, release: Path | None) -> Measured:
    """Run the current code, or the release that is unpacked in `release`."""
    async with Processes(folder) as processes, contextlib.AsyncExitStack() as stack:
        nodes = Nodes(folder, processes, has_journal=True, program=_program(release, "coordinator"))
        stack.push_async_callback(nodes.close)
        await nodes.start_all()
        node_pids = processes.pids
        await _start_executors(nodes.urls, processes, release)
        executor_pids = {*processes.pids} - {*node_pids}
        router = await stack.enter_async_context(Router(nodes.urls, namespace=NAMESPACE))
        session = await stack.enter_async_context(aiohttp.ClientSession())
        async with asyncio.timeout(START_S):
            await first_call(router, session, "first")
            await router.ready()
        alone = await first_calls(router, session, (f"alone-{n}" for n in range(ALONE_KEYS)), 1)
        began, nodes_s, executors_s = time.perf_counter(), cpu_s(node_pids), cpu_s(executor_pids)
        loaded = await first_calls(router, session, (f"key-{n}" for n in range(keys)), CALLERS)
        return Measured(
            keys=len(loaded),
            keys_per_s=len(loaded) / (time.perf_counter() - began),
            alone_p50_ms=percentile(alone, 0.5) * 1e3,
            latency_p50_ms=percentile(loaded, 0.5) * 1e3,
            latency_p99_ms=percentile(loaded, 0.99) * 1e3,
            nodes_cpu_ms=(cpu_s(node_pids) - nodes_s) * 1e3 / len(loaded),
            executors_cpu_ms=(cpu_s(executor_pids) - executors_s) * 1e3 / len(loaded),
        )


def rows_of(ours: Measured, released: Measured | None) -> list[Row]:
    """Put each figure beside the release's, if that was measured."""
    figures = (
        ("first_lookups_per_s", "keys_per_s", "keys/s", higher_is_better),
        ("first_lookup_alone_p50", "alone_p50_ms", "ms", lower_is_better),
        ("first_lookup_p50", "latency_p50_ms", "ms", lower_is_better),
        ("first_lookup_p99", "latency_p99_ms", "ms", lower_is_better),
        ("first_lookup_nodes_cpu", "nodes_cpu_ms", "ms/key", lower_is_better),
        ("first_lookup_executors_cpu", "executors_cpu_ms", "ms/key", lower_is_better),
    )
    return [
        Row(name, getattr(ours, field), unit)
        if released is None
        else beside(name, getattr(ours, field), unit, RELEASE, getattr(released, field))
        for name, field, unit, beside in figures
    ]


def main() -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(prog="bench.lookups", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print JSON lines, summary last")
    parser.add_argument("--keys", type=int, default=KEYS, help=f"new keys (default {KEYS})")
    parser.add_argument("--no-release", action="store_true", help="run only the current code")
    args = parser.parse_args()
    if args.keys < 1:
        parser.error("--keys must be at least 1")
    began, released = time.monotonic(), None
    with tempfile.TemporaryDirectory(prefix="shard-coordinator-lookups-") as name:
        folder = Path(name)
        try:
            release = None if args.no_release else unpack_release(folder / "source")
        except ReleaseUnavailableError as error:
            parser.error(f"{error}; or pass --no-release")
        progress("the current code")
        ours = uvloop.run(measure(Path(tempfile.mkdtemp(dir=folder)), args.keys, None))
        if release is not None:
            progress("the release")
            released = uvloop.run(measure(Path(tempfile.mkdtemp(dir=folder)), args.keys, release))
    summary: dict[str, object] = {
        "ok": True,
        "keys": ours.keys,
        "keys_in_release": None if released is None else released.keys,
        "callers": CALLERS,
        "executors": EXECUTORS,
        **machine(),
        "seconds": round(time.monotonic() - began, 1),
    }
    publish(rows_of(ours, released), summary, as_json=args.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
