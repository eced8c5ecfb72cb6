"""Measures heartbeats with loads per server CPU second.

The guarantees differ. Our response means that a majority confirmed the leader after the heartbeat
arrived and that the loads are in the leader's memory (they are replicated once a minute). etcd's
means that a majority synced the loads to disk. Redis's means that they are in the memory of one
process.

The comparison with Redis is repeated at the cadence of a fleet at rest, in which only one heartbeat
in five has loads.
"""

import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, Literal

import aiohttp

from bench.api import target
from bench.api.driver import FIRST_SEQUENCE, Load
from bench.api.load import run_load
from bench.peers import etcd
from bench.peers.driver import TTL_S, Counts, Settings, report
from bench.peers.installed import start_redis, unavailable_peers
from coordinator.core.tracking.reports import REPORT_INTERVALS
from tests.rig.cpu import cpu_s
from tests.rig.drivers import Driver
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.results import Row, higher_is_better, progress

OURS: Final = "heartbeats_per_core_s"
AT_REST: Final = "at_rest_per_core_s"
SLACK_S: Final = 30.0

Measure = Callable[[float], Awaitable[tuple[int, float]]]
"""Sends heartbeats for the given seconds and returns the response count and server CPU time."""


@asynccontextmanager
async def ours(folder: Path, loads_every: int = 1) -> AsyncIterator[Measure]:
    """Start three in-memory nodes. Requests go to the leader."""
    async with Processes(folder) as processes:
        nodes = Nodes(folder, processes)
        try:
            await nodes.start_all()
            held = await target.create_fleet(nodes)
            reports = target.heartbeats(target.TYPICAL, held, random.Random(1))
            renewals = target.heartbeats(target.TYPICAL, held, random.Random(1), has_loads=False)
            beats = [
                [
                    (renewals if (number + turn) % loads_every else reports)[number][0]
                    for turn in range(loads_every)
                ]
                for number in range(len(held))
            ]
            leader = nodes.api[await nodes.leader()]
        finally:
            await nodes.close()
        pids = processes.pids
        sequence = FIRST_SEQUENCE

        async def measure(seconds: float) -> tuple[int, float]:
            nonlocal sequence
            before_s = cpu_s(pids)
            task = Load(leader, beats, seconds, warm_up_s=0.0, first_sequence=sequence)
            result = await run_load(folder, processes, task)
            sequence = result.last_sequence
            return result.responses, cpu_s(pids) - before_s

        yield measure


@asynccontextmanager
async def of_etcd(folder: Path) -> AsyncIterator[Measure]:
    """Start three etcd nodes. Requests go to the leader."""
    async with Processes(folder) as processes:
        url, *_ = await etcd.start(folder, processes)
        yield _measure_with_driver(folder, processes, "etcd", url)


@asynccontextmanager
async def of_etcd_by_http(folder: Path) -> AsyncIterator[Measure]:
    """Use etcd's JSON gateway with our HTTP driver, at two requests per heartbeat."""
    async with Processes(folder) as processes:
        url, *_ = await etcd.start(folder, processes)
        pids = processes.pids
        fleet = target.TYPICAL
        async with aiohttp.ClientSession() as session:
            for number in range(1, fleet.executors + 1):
                lease = {"TTL": str(TTL_S), "ID": str(number)}
                async with session.post(f"{url}/v3/lease/grant", json=lease) as response:
                    response.raise_for_status()
        beats = [
            [etcd.keep_alive(number), etcd.put(f"/executors/{number}", report(fleet.loads, number))]
            for number in range(1, fleet.executors + 1)
        ]

        async def measure(seconds: float) -> tuple[int, float]:
            before_s = cpu_s(pids)
            result = await run_load(folder, processes, Load(url, beats, seconds, warm_up_s=0.0))
            return result.responses // 2, cpu_s(pids) - before_s

        yield measure


@asynccontextmanager
async def of_redis(folder: Path, loads_every: int = 1) -> AsyncIterator[Measure]:
    """Start one Redis without persistence."""
    async with Processes(folder) as processes:
        port = await start_redis(folder, processes)
        yield _measure_with_driver(
            folder, processes, "redis", f"redis://127.0.0.1:{port}", loads_every
        )


def _measure_with_driver(
    folder: Path,
    processes: Processes,
    system: Literal["etcd", "redis"],
    url: str,
    loads_every: int = 1,
) -> Measure:
    pids = processes.pids

    async def measure(seconds: float) -> tuple[int, float]:
        fleet = target.TYPICAL
        settings = Settings(system, url, fleet.executors, fleet.loads, seconds, loads_every)
        before_s = cpu_s(pids)
        driver = await Driver.start(folder, processes, "driver", "bench.peers.driver", settings)
        counts = await driver.read(Counts, seconds + SLACK_S)
        await processes.kill("driver")
        return counts.beats, cpu_s(pids) - before_s

    return measure


System = Callable[[Path], AbstractAsyncContextManager[Measure]]
SYSTEMS: Final[dict[str, System]] = {
    "ours": ours,
    "etcd_http": of_etcd_by_http,
    "etcd_grpc": of_etcd,
    "redis": of_redis,
}
SYSTEMS_AT_REST: Final[dict[str, System]] = {
    "ours": partial(ours, loads_every=REPORT_INTERVALS),
    "redis": partial(of_redis, loads_every=REPORT_INTERVALS),
}


async def run(
    folder: Path, seconds: float, rounds: int, systems: dict[str, System]
) -> dict[str, list[float]]:
    """Measure heartbeats per CPU second, alternating between the systems."""
    result: dict[str, list[float]] = {}
    for number in range(rounds):
        for name, system in systems.items():
            if name in unavailable_peers():
                continue
            at = folder / f"{name}-{number}"
            at.mkdir(parents=True)
            async with system(at) as measure:
                beats, spent_s = await measure(seconds)
            result.setdefault(name, []).append(beats / spent_s)
            progress(
                f"round {number + 1}  {name:9} {beats / seconds:8,.0f} beats/s"
                f"  {beats / spent_s:8,.0f} per CPU second of all its processes"
            )
    return result


def rows_of(result: dict[str, list[float]], names: dict[str, str], name: str = OURS) -> list[Row]:
    """Compare with each peer, using median rates and the median per-round ratio."""
    our_value = result["ours"]
    rows = []
    for peer, theirs in result.items():
        if peer == "ours":
            continue
        label, value = f"{name}_{peer}", median(our_value)
        row = higher_is_better(label, value, "per core s", names[peer], median(theirs))
        ratio = median(a / b for a, b in zip(our_value, theirs, strict=True))
        rows.append(Row(row.name, row.value, row.unit, row.peer, row.peer_value, ratio))
    return rows or [Row(name, median(our_value), "per core s")]
