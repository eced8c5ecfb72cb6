"""Measures CPU and latency for 200 KB documents, from rare to frequent changes per key.

A `SqlStore` that responds first saves a changed key about once a second, and the Redis application
rewrites it at every change. Which is cheaper therefore depends on the rate per key. The total rate
is constant, and the number of keys that share it varies. Requests arrive at random times, whether
or not earlier ones have been answered.

CPU is that of all server processes, and includes what they use while idle. A turn is measured after
a lead-in, so it has as many deferred saves as its own changes cause.
"""

import asyncio
import dataclasses
import itertools
import random
import time
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple

from bench.samples import Samples
from bench.web.servers import running_apps
from bench.web.sizes import Sizes
from bench.web.stores import Store
from bench.web.traffic import Caller, Increments
from bench.web.workloads import RESPONDS_FIRST, document_apps
from tests.rig.cpu import tree_cpu_s
from tests.rig.results import percentile
from tests.rig.web_servers import WAIT_S, Servers

DOCUMENT_KB: Final = 200
REQUESTS_PER_S: Final = 50
"""Far below what any of the applications can serve, so that requests seldom queue."""
REDIS: Final = "Redis (redis-py)"
_CORE_COLUMN: Final = "CPU, of one core"


class Turn(NamedTuple):
    """The result of one application in one round."""

    cpu_s: float
    elapsed_s: float
    latencies_s: list[float]
    """Ascending."""

    @property
    def cpu_s_each(self) -> float:
        return self.cpu_s / len(self.latencies_s)


async def measure(launcher: Servers, sizes: Sizes, samples: Samples) -> None:
    """Add a row for each rate and application, and a note on where each database breaks even."""
    stored, redis = document_apps(DOCUMENT_KB)
    apps = {"SQLite": stored, "PostgreSQL": stored._replace(store=Store.POSTGRESQL), REDIS: redis}
    with_all_keys = dataclasses.replace(sizes, warm_key_count=max(sizes.rate_key_counts))
    ratios: dict[str, dict[float, list[float]]] = {name: {} for name in apps if name != REDIS}
    async with running_apps(launcher, apps.values()) as servers:
        traffic, pids = {}, {}
        for name, server in zip(apps, servers, strict=True):
            traffic[name] = Increments(server, with_all_keys, saved_within_s=WAIT_S)
            async with traffic[name].callers():  # creates every document
                pids[name] = server.root_pids(launcher)
            await traffic[name].check()  # waits for their saves
        order = list(apps)
        for key_count, seed in itertools.product(sizes.rate_key_counts, range(sizes.rounds)):
            turns = {}
            for name in order:
                async with traffic[name].callers(key_count) as callers:
                    turns[name] = await run_turn(callers, pids[name], sizes, seed)
            order.reverse()
            rate = REQUESTS_PER_S / key_count
            for name in apps:
                row = f"{rate:g}: {_label(name)}"
                if name != REDIS:
                    # A quick turn can use less CPU than the kernel's clock shows.
                    ratio = turns[REDIS].cpu_s_each / max(turns[name].cpu_s_each, 1e-6)
                    ratios[name].setdefault(rate, []).append(ratio)
                    samples.add(row, "Their CPU ÷ ours", ratio)
                _record(samples, row, turns[name])
        await _measure_idle(pids, sizes, samples)
        for each in traffic.values():
            await each.check()
    for name, ratios_by_rate in ratios.items():
        medians = {rate: median(values) for rate, values in ratios_by_rate.items()}
        samples.notes.append(f"On {name}, {describe_break_even(medians)}.")


async def run_turn(callers: Sequence[Caller], pids: list[int], sizes: Sizes, seed: int) -> Turn:
    """Send requests at Poisson times. A latency includes any wait for a free connection."""
    rng = random.Random(seed)
    free_callers = asyncio.Queue[Caller]()
    for call in rng.sample(callers, len(callers)):  # they are sorted by worker
        free_callers.put_nowait(call)

    async def request() -> float:
        began_at = time.monotonic()
        call = await free_callers.get()
        await call()
        free_callers.put_nowait(call)
        return time.monotonic() - began_at

    async def send_for(duration_s: float) -> list[float]:
        # Sorted uniform times are Poisson arrivals whose number is fixed.
        count, began_at = round(duration_s * REQUESTS_PER_S), time.monotonic()
        offsets_s = sorted(rng.uniform(0, duration_s) for _ in range(count))
        requests = []
        async with asyncio.timeout(WAIT_S + duration_s), asyncio.TaskGroup() as tasks:
            for offset_s in offsets_s:
                await asyncio.sleep(began_at + offset_s - time.monotonic())
                requests.append(tasks.create_task(request()))
            await asyncio.sleep(began_at + duration_s - time.monotonic())
        return sorted(task.result() for task in requests)

    await send_for(sizes.saves_s)
    cpu_before_s, began_at = tree_cpu_s(pids), time.monotonic()
    latencies_s = await send_for(sizes.paced_turn_s)
    return Turn(tree_cpu_s(pids) - cpu_before_s, time.monotonic() - began_at, latencies_s)


def describe_break_even(ratio_by_rate: Mapping[float, float]) -> str:
    """Say from which rate on Redis's CPU ÷ ours stays at or above 1."""
    points = sorted(ratio_by_rate.items())
    losses = [index for index, (_, ratio) in enumerate(points) if ratio < 1]
    if not losses:
        return "we use less CPU at every measured rate"
    if losses[-1] == len(points) - 1:
        return "we use more CPU even at the highest measured rate"
    (low, low_ratio), (high, high_ratio) = points[losses[-1] : losses[-1] + 2]
    # The rates are spaced by factors, so the interpolation is linear in their logarithm.
    rate = low * (high / low) ** ((1 - low_ratio) / (high_ratio - low_ratio))
    return (
        f"CPU breaks even at about {rate:.2g} changes per key and second"
        f" (interpolated between {low:g} and {high:g})"
    )


async def _measure_idle(pids: Mapping[str, list[int]], sizes: Sizes, samples: Samples) -> None:
    await asyncio.sleep(sizes.saves_s)
    for _ in range(sizes.rounds):
        cpu_before_s = {name: tree_cpu_s(tree) for name, tree in pids.items()}
        await asyncio.sleep(sizes.paced_turn_s)
        for name, tree in pids.items():
            percent = 100 * (tree_cpu_s(tree) - cpu_before_s[name]) / sizes.paced_turn_s
            samples.add(f"No requests: {_label(name)}", _CORE_COLUMN, percent, "%")


def _record(samples: Samples, row: str, turn: Turn) -> None:
    samples.add(row, "CPU for each", turn.cpu_s_each, "s")
    samples.add(row, _CORE_COLUMN, 100 * turn.cpu_s / turn.elapsed_s, "%")
    samples.add(row, "Latency, p50", percentile(turn.latencies_s, 0.5), "s")
    samples.add(row, "Latency, p95", percentile(turn.latencies_s, 0.95), "s")


def _label(name: str) -> str:
    return name if name == REDIS else f"{RESPONDS_FIRST}, on {name}"
