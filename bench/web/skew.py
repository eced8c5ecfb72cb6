"""Compares the middleware's placement by load with nginx's consistent hash, for unequal tenants.

A few tenants send most of the requests, and each request uses the same CPU time. Two deployments of
four workers, each behind nginx, get the same requests on the same schedule. In one, nginx picks the
worker by hashing the tenant. In the other, nginx uses round robin and the middleware forwards each
request to the tenant's owner, which for most requests is an extra hop.

The table shows the latencies, and the hottest worker's CPU time divided by the mean. A ratio of 1
is a perfect balance.
"""

import asyncio
import collections
import random
import time
from collections.abc import Sequence
from statistics import fmean
from typing import Final

import aiohttp

from bench.samples import Samples
from bench.web.deployments import running_pair
from bench.web.sizes import Sizes
from tests.rig.cpu import cpu_s
from tests.rig.results import percentile
from tests.rig.web_servers import Servers

WORKER_COUNT: Final = 4
TENANT_COUNT: Final = 40
TENANT_WEIGHTS: Final = [1 / rank for rank in range(1, TENANT_COUNT + 1)]
"""A Zipf distribution. The busiest tenant sends 23 % of the requests, which is less than one
worker's share, so an even placement exists."""
REQUESTS_PER_S: Final = 100
REQUEST_CPU_S: Final = 0.010


async def measure(launcher: Servers, sizes: Sizes, samples: Samples) -> None:
    """Start both deployments with `launcher`, and send them traffic in turn."""
    connector = aiohttp.TCPConnector(limit=0)  # never queue requests in the client
    async with (
        aiohttp.ClientSession(raise_for_status=True, connector=connector) as http,
        running_pair(launcher, WORKER_COUNT) as (sharded, hashed),
    ):
        tenants = await _pick_tenant_names(http, hashed.url, sizes.skew_name_set_count)
        # Let the coordinator's balancer learn the loads from unmeasured traffic.
        warm_up_seed = sizes.rounds  # the rounds use the seeds below this one
        await _send_requests(http, sharded.url, tenants, sizes.skew_warm_up_s, seed=warm_up_seed)
        for round_number in range(sizes.rounds):
            for column, deployment in {"Middleware": sharded, "nginx's hash": hashed}.items():
                cpu_before_s = {pid: cpu_s([pid]) for pid in deployment.worker_pids}
                latencies_s = await _send_requests(
                    http, deployment.url, tenants, sizes.skew_round_s, seed=round_number
                )
                cpu_used_s = [cpu_s([pid]) - cpu_before_s[pid] for pid in deployment.worker_pids]
                samples.add(
                    "Hottest worker's CPU ÷ mean", column, max(cpu_used_s) / fmean(cpu_used_s)
                )
                samples.add("Latency, p50", column, percentile(latencies_s, 0.5), "s")
                samples.add("Latency, p99", column, percentile(latencies_s, 0.99), "s")


async def _pick_tenant_names(
    http: aiohttp.ClientSession, url: str, name_set_count: int
) -> list[str]:
    """Return the tenant names, busiest first, that give nginx's hash a typical imbalance.

    The hash's balance depends on the names. This tries `name_set_count` sets of names, and picks
    the one whose hottest worker has the median load.
    """
    hottest_loads_and_names = []
    for name_set in range(name_set_count):
        tenants = [f"tenant-{name_set}-{rank}" for rank in range(TENANT_COUNT)]
        load_by_worker_pid: dict[int, float] = collections.defaultdict(float)
        for tenant, weight in zip(tenants, TENANT_WEIGHTS, strict=True):
            async with http.get(f"{url}/tenants/{tenant}") as response:
                worker_pid = await response.json()  # the application returns its process id
                load_by_worker_pid[worker_pid] += weight
        hottest_loads_and_names.append((max(load_by_worker_pid.values()), tenants))
    _, median_tenants = sorted(hottest_loads_and_names)[name_set_count // 2]
    return median_tenants


async def _send_requests(
    http: aiohttp.ClientSession, url: str, tenants: Sequence[str], duration_s: float, *, seed: int
) -> list[float]:
    """Send requests at random (Poisson) times, and return their latencies in ascending order.

    A latency counts from the time at which the request was due, even if it was sent late.
    """
    rng, latencies_s = random.Random(seed), []

    async def request(tenant: str, due_at: float) -> None:
        async with http.get(f"{url}/tenants/{tenant}?cpu_s={REQUEST_CPU_S}") as response:
            await response.read()
        latencies_s.append(time.monotonic() - due_at)

    due_at = time.monotonic()
    async with asyncio.TaskGroup() as requests:
        for tenant in rng.choices(tenants, TENANT_WEIGHTS, k=int(duration_s * REQUESTS_PER_S)):
            due_at += rng.expovariate(REQUESTS_PER_S)
            await asyncio.sleep(due_at - time.monotonic())
            requests.create_task(request(tenant, due_at))
    return sorted(latencies_s)
