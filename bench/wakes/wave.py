"""Wakes many keys at once on real nodes, while a caller asks for a new key every half second."""

import asyncio
import sys
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Final

import msgspec

from bench.leader.timed_node import PROGRAM, TICK_S, read_blocks
from bench.namespaces import NAMESPACE, NAMESPACE_PATH, TIMEOUT_S
from bench.scale import count_elections
from bench.wakes.worker import Report
from shard_coordinator import Operator, Router, ShardRecord
from tests.rig.nodes import Nodes, running_nodes
from tests.rig.processes import Processes
from tests.rig.results import Measurement, print_progress

EXECUTORS: Final = 20
PROCESSES: Final = 2
NEW_KEY_EVERY_S: Final = 0.5
IMPORTED_PER_S: Final = 10_000
"""The keys are due after an import at this rate would have ended. A real one is faster."""


@dataclass(slots=True)
class Ledger:
    """The sum of the workers' reports."""

    started_at: dict[str, float] = field(default_factory=dict)
    lost_leases: int = 0

    async def follow(self, lines: asyncio.StreamReader) -> None:
        async for line in lines:
            report = msgspec.json.decode(line, type=Report)
            self.lost_leases += report.lost_leases
            for key, at in report.started_at.items():
                self.started_at.setdefault(key, at)

    async def wait_for(self, keys: Iterable[str]) -> None:
        for key in keys:
            while key not in self.started_at:  # noqa: ASYNC110 - the workers report periodically
                await asyncio.sleep(0.05)


async def run_round(folder: Path, count: int) -> tuple[list[Measurement], list[str]]:
    """Return the measurements, and any wrong behaviour."""
    ledger, keys = Ledger(), [f"customer-{number:08}" for number in range(count)]
    async with (
        running_nodes(folder, has_journal=True, program=PROGRAM) as nodes,
        asyncio.TaskGroup() as readers,
        Processes(folder) as workers,
    ):
        policy = {"max_shards": 2 * count + 10_000}
        await nodes.request_leader("PUT", NAMESPACE_PATH, {"kind": "open", "policy": policy})
        for number in range(PROCESSES):
            readers.create_task(ledger.follow(await _start_worker(nodes, workers, number)))
        async with Router(nodes.urls, namespace=NAMESPACE) as router:
            await router.lookup("first", timeout_s=TIMEOUT_S)  # a new namespace waits for a lease
            due_at = await _import(nodes, keys)
            elections_before, began_at = count_elections(folder, nodes), time.monotonic()
            print_progress(f"Waking {count:,} keys")
            waits_s = await _ask_for_new_keys(router, ledger, keys)
        blocks = read_blocks(folder, nodes.names, since=began_at)
        elections = count_elections(folder, nodes) - elections_before
    late_s = [ledger.started_at[key] - due_at for key in keys]
    faults = ["a key started before its time"] if min(late_s) < 0 else []
    faults += [f"{ledger.lost_leases} leases were lost"] if ledger.lost_leases else []
    pause_s = blocks[0].cpu_s if blocks else TICK_S
    return [
        Measurement("Until the last has started", max(late_s), "s"),
        Measurement("A new key's wait for its start, median", median(waits_s), "s"),
        Measurement("A new key's wait for its start, longest", max(waits_s), "s"),
        Measurement("Longest pause of a node, in CPU time", pause_s, "s"),
        Measurement("Lost leases", ledger.lost_leases, ""),
        Measurement("Elections", elections, ""),
    ], faults


async def _start_worker(nodes: Nodes, workers: Processes, number: int) -> asyncio.StreamReader:
    """Return a worker's output once its executors have joined."""
    names = [f"e{one}" for one in range(number, EXECUTORS, PROCESSES)]
    argv = [sys.executable, "-m", "bench.wakes.worker", ",".join(nodes.urls), *names]
    lines = (await workers.start(f"worker-{number}", argv, has_output=True)).stdout
    if lines is None or not await lines.readline():
        raise RuntimeError("a worker has exited")
    return lines


async def _import(nodes: Nodes, keys: list[str]) -> float:
    """Put the keys to sleep, and return their Unix time once it has come."""
    due_ms = round(1000 * (time.time() + 3.0 + len(keys) / IMPORTED_PER_S))
    async with Operator(nodes.urls) as operator:
        rows = [ShardRecord(key, asleep_until_ms=due_ms) for key in keys]
        await operator.import_shards(NAMESPACE, rows)
    if (left_s := due_ms / 1000 - time.time()) < 0:
        print_progress(f"The import ended {-left_s:.1f} s late, so the wave seems longer")
    await asyncio.sleep(max(0.0, left_s))
    return due_ms / 1000


async def _ask_for_new_keys(router: Router, ledger: Ledger, keys: list[str]) -> list[float]:
    """Return each new key's time from lookup to start, once all the keys have started."""

    async def ask(key: str) -> float:
        asked_at = time.time()
        await router.lookup(key, timeout_s=TIMEOUT_S)
        await ledger.wait_for([key])
        return ledger.started_at[key] - asked_at

    asks: list[asyncio.Task[float]] = []
    async with asyncio.timeout(TIMEOUT_S + len(keys) / 100), asyncio.TaskGroup() as tasks:
        wave = tasks.create_task(ledger.wait_for(keys))
        while not wave.done():
            asks.append(tasks.create_task(ask(f"caller-{len(asks)}")))
            await asyncio.wait([wave], timeout=NEW_KEY_EVERY_S)
    return [one.result() for one in asks]
