"""Compares placement by measured load with nginx's consistent hash, for CPU-bound tenants.

Both fleets sit behind nginx and get the same requests at the same times. Ours gets them in turn, so
most of its requests are also forwarded.
"""

import asyncio
import collections
import contextlib
import random
import time
from collections.abc import AsyncIterator, Sequence
from typing import Final

import aiohttp

from bench.asgi.overhead import APP
from tests.rig.cpu import cpu_s
from tests.rig.processes import free_ports
from tests.rig.results import Row, lower_is_better, percentile, progress
from tests.rig.web_servers import Servers, wait_for_port

WORKERS: Final = 4
TENANTS: Final = 40
WEIGHTS: Final = [1 / rank for rank in range(1, TENANTS + 1)]
"""Zipf: the busiest tenant sends 23 % of the requests, so an even placement exists."""
REQUESTS_PER_S: Final = 100
REQUEST_CPU_S: Final = 0.010
NAMINGS: Final = 51
_NGINX: Final = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{ worker_connections 4096; }}
http {{
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
    uwsgi_temp_path .; scgi_temp_path .;
    map $uri $key {{ ~^/tenants/([^/]+) $1; }}
    upstream workers {{ {rule} {upstreams} keepalive 64; keepalive_timeout 2s; }}
    server {{
        listen 127.0.0.1:{port};
        location / {{
            proxy_pass http://workers; proxy_http_version 1.1; proxy_set_header Connection "";
        }}
    }}
}}
"""


async def measure(
    servers: Servers, http: aiohttp.ClientSession, nginx: str, *, settle_s: float, seconds: float
) -> list[Row]:
    """Return the hottest worker's CPU over the mean, and latencies."""
    async with _fleet(servers, nginx, "hash", "hash $key consistent;") as (url, pids):
        namings = await _rank_namings(http, url)
        tenants = namings[len(namings) // 2][1]
        theirs = await _observe(http, url, pids, tenants, seconds)
    async with _fleet(servers, nginx, "ours", "", namespace="skew") as (url, pids):
        progress(f"balancing for {settle_s:g} s")
        await _send(http, url, tenants, settle_s)
        ours = await _observe(http, url, pids, tenants, seconds)
    units = {"skew_hottest": "× mean", "skew_p50": "s", "skew_p99": "s"}  # noqa: RUF001
    return [
        *(
            lower_is_better(name, value, unit, "nginx", peer_value)
            for (name, unit), value, peer_value in zip(units.items(), ours, theirs, strict=True)
        ),
        Row("hash_hottest_best", namings[0][0], units["skew_hottest"]),
        Row("hash_hottest_worst", namings[-1][0], units["skew_hottest"]),
    ]


@contextlib.asynccontextmanager
async def _fleet(
    servers: Servers, nginx: str, label: str, rule: str, namespace: str = ""
) -> AsyncIterator[tuple[str, list[int]]]:
    port, *ports = free_ports(1 + WORKERS)
    workers = {f"{label}-{number}": one for number, one in enumerate(ports)}
    await asyncio.gather(
        *(
            servers.start_uvicorn(name, one, APP, NAMESPACE=namespace)
            for name, one in workers.items()
        )
    )
    upstreams = " ".join(f"server 127.0.0.1:{one};" for one in ports)
    config = servers.folder / "nginx.conf"
    config.write_text(_NGINX.format(rule=rule, upstreams=upstreams, port=port))
    await servers.processes.start("nginx", [nginx, "-p", str(servers.folder), "-c", str(config)])
    await wait_for_port(port)
    yield f"http://127.0.0.1:{port}", [servers.processes.running[name].pid for name in workers]
    await asyncio.gather(*map(servers.processes.kill, ["nginx", *workers]))


async def _rank_namings(http: aiohttp.ClientSession, url: str) -> list[tuple[float, list[str]]]:
    """Rank sets of tenant names by how evenly nginx spreads them, since a hash depends on luck."""
    ranked = []
    for naming in range(NAMINGS):
        tenants = [f"tenant-{naming}-{rank}" for rank in range(TENANTS)]
        loads: dict[int, float] = collections.defaultdict(float)
        for tenant, weight in zip(tenants, WEIGHTS, strict=True):
            async with http.get(f"{url}/tenants/{tenant}") as response:
                loads[(await response.json())["worker"]] += weight
        ranked.append((max(loads.values()) * WORKERS / sum(WEIGHTS), tenants))
    return sorted(ranked)


async def _observe(
    http: aiohttp.ClientSession, url: str, pids: list[int], tenants: Sequence[str], seconds: float
) -> tuple[float, float, float]:
    before = [cpu_s([pid]) for pid in pids]
    latencies = await _send(http, url, tenants, seconds)
    used = [cpu_s([pid]) - earlier for pid, earlier in zip(pids, before, strict=True)]
    return max(used) * WORKERS / sum(used), percentile(latencies, 0.5), percentile(latencies, 0.99)


async def _send(
    http: aiohttp.ClientSession, url: str, tenants: Sequence[str], seconds: float
) -> list[float]:
    """Send Poisson arrivals, and return the sorted latencies from when each request was due."""
    rng, latencies = random.Random(seconds), []

    async def request(tenant: str, due_at: float) -> None:
        async with http.get(f"{url}/tenants/{tenant}/compute?cpu_s={REQUEST_CPU_S}") as response:
            await response.read()
        latencies.append(time.monotonic() - due_at)

    due_at = time.monotonic()
    async with asyncio.TaskGroup() as requests:
        for tenant in rng.choices(tenants, WEIGHTS, k=int(seconds * REQUESTS_PER_S)):
            due_at += rng.expovariate(REQUESTS_PER_S)
            await asyncio.sleep(due_at - time.monotonic())
            requests.create_task(request(tenant, due_at))
    return sorted(latencies)
