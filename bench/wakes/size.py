"""Measures the memory, the CPU at rest and the pauses of one node with many sleeping keys."""

import asyncio
import logging
import os
import random
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import batched
from pathlib import Path
from typing import Final, cast

import msgspec

from coordinator.core.model.jobs import JobRecord
from coordinator.core.model.wakes import Wake
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import SLICE_RECORDS, encode_snapshot
from coordinator.store.digests import compute_digest
from coordinator.store.store import StateMachine
from shard_coordinator import Shard
from shard_coordinator.testing import LocalCluster
from shard_coordinator.testing.node import InProcessNode
from tests.rig.results import Measurement

DAY_MS: Final = 86_400_000
JOB: Final = "close_window"
REST_S: Final = 300.0
"""In virtual time."""
PATH_BY_REQUEST: Final = {
    "`job list`": "/v1/namespaces/test/jobs",
    "A page of `shard wakes`": "/v1/namespaces/test/wakes?limit=1000",
    "A scrape": "/metrics",
}


def measure(keys: int, has_job: bool) -> list[Measurement]:  # noqa: FBT001 - for a process pool
    logging.disable(logging.WARNING)
    return asyncio.run(_measure(keys, has_job=has_job))


async def _measure(keys: int, *, has_job: bool) -> list[Measurement]:
    async def nothing(_shard: Shard) -> None:
        pass

    async with LocalCluster() as cluster:
        # No route writes the job records of a sleeping key.
        state = cast(InProcessNode, cluster._node).state
        executor = cluster.executor("a", on_start=nothing, on_stop=nothing)
        executor.job(every=3600, name=JOB, wakes=True)(nothing)
        async with executor:
            await cluster.advance(30)
            empty_ms, before = await _rest_ms_per_s(cluster), _resident_bytes()
            _load(state.namespaces["test"], keys, round(1000 * cluster.time()), has_job=has_job)
            return [
                Measurement("Memory for each", (_resident_bytes() - before) / keys, "bytes"),
                Measurement("CPU at rest, before they are added", empty_ms, "ms/s"),
                Measurement("CPU at rest, with them", await _rest_ms_per_s(cluster), "ms/s"),
                *[
                    Measurement(name, await _request_s(cluster, path), "s")
                    for name, path in PATH_BY_REQUEST.items()
                ],
                *_measure_snapshot(state, keys),
            ]


def _resident_bytes() -> int:
    pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def _load(namespace: NamespaceState, keys: int, now_ms: int, *, has_job: bool) -> None:
    """Add keys that are due at random times tomorrow. Decoded records share no number or text."""
    rng, decoder = random.Random(1), msgspec.msgpack.Decoder(list[tuple[str, Wake]])
    jobs = (JobRecord(JOB, now_ms, now_ms, now_ms, 40),) if has_job else ()
    for numbers in batched(range(keys), SLICE_RECORDS, strict=False):
        rows = [
            (
                f"customer-{n:08}",
                Wake(now_ms + rng.randrange(DAY_MS, 2 * DAY_MS), now_ms, jobs=jobs),
            )
            for n in numbers
        ]
        namespace.load_wakes(decoder.decode(msgspec.msgpack.encode(rows)))


async def _rest_ms_per_s(cluster: LocalCluster) -> float:
    began_s = time.process_time()
    await cluster.advance(REST_S)
    return 1000 * (time.process_time() - began_s) / REST_S


async def _request_s(cluster: LocalCluster, path: str) -> float:
    """Return the CPU time of a whole request, which bounds its pauses."""
    began_s, request = time.process_time(), cluster.transport().request
    response = await request("GET", cluster.url + path, headers={}, body=None, timeout_s=60)
    if response.status != 200:
        raise RuntimeError(f"GET {path}: {response.status} {response.body[:300]!r}")
    return time.process_time() - began_s


def _measure_snapshot(state: ClusterState, keys: int) -> list[Measurement]:
    parts, write_s = _in_slices(lambda: encode_snapshot(state.view()))
    began_s = time.process_time()
    deque(compute_digest(state.view()), maxlen=0)
    hash_s, machine = time.process_time() - began_s, StateMachine()
    _, load_s = _in_slices(lambda: _install(machine, parts))
    _, free_s = _in_slices(lambda: _install(machine, [*encode_snapshot(ClusterState().view())]))
    return [
        Measurement("CPU to hash the state, every ten minutes", hash_s, "s"),
        Measurement("Longest pause to write a snapshot", write_s, "s"),
        Measurement("Longest pause to load it", load_s, "s"),
        Measurement("Longest pause to free the state that it replaces", free_s, "s"),
        Measurement("Its size, for each key", sum(map(len, parts)) / keys, "bytes"),
    ]


def _install(machine: StateMachine, parts: list[bytes]) -> Iterator[None]:
    replace_state = yield from machine.prepare(iter(parts))
    replace_state()
    while machine.reclaimer:
        yield
        machine.reclaimer.work()
    yield


def _in_slices[T](begin: Callable[[], Iterable[T]]) -> tuple[list[T], float]:
    """Return what the work yields, and the CPU time of its longest step."""
    results, longest_s, last_s = [], 0.0, time.process_time()
    for result in begin():
        results.append(result)
        before_s, last_s = last_s, time.process_time()
        longest_s = max(longest_s, last_s - before_s)
    return results, longest_s
