"""Compares placement by measured load with nginx's consistent hash, for CPU-bound tenants.

Both fleets sit behind nginx and get the same requests at the same times. For ours, nginx uses
round robin, so the middleware also has to forward most requests to their owner.
"""

import asyncio
import collections
import contextlib
import os
import random
import shutil
import time
from collections.abc import AsyncIterator, Sequence
from typing import Final, NamedTuple

import aiohttp

from bench.web.plan import Measurement, Measurements, Sizes
from tests.rig.cpu import cpu_s
from tests.rig.processes import free_ports
from tests.rig.results import percentile
from tests.rig.web_servers import Servers, wait_for_port

NGINX: Final = shutil.which("nginx", path=f"{os.environ.get('PATH')}:/usr/sbin") or "nginx"
WORKERS: Final = 4
TENANTS: Final = 40
WEIGHTS: Final = [1 / rank for rank in range(1, TENANTS + 1)]
"""Zipf: the busiest tenant sends 23 % of the requests, so an even placement exists."""
REQUESTS_PER_S: Final = 100
REQUEST_CPU_S: Final = 0.010
_NGINX_CONFIG: Final = """
daemon off; master_process off; pid nginx-{port}.pid; error_log stderr;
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


async def skew(servers: Servers, sizes: Sizes) -> Measurements:
    """Measure the hottest worker's CPU over the mean, and latencies."""
    async with (
        _fleet(servers, app="tenants", rule="hash $key consistent;") as hashed,
        _fleet(servers, app="sharded_tenants", rule="") as sharded,
        aiohttp.ClientSession(
            raise_for_status=True, connector=aiohttp.TCPConnector(limit=0)
        ) as http,
    ):
        tenants = await _median_naming(http, hashed.url, sizes.skew_namings)
        # Let the balancer learn the loads, from unmeasured traffic with a seed that no round uses.
        await _send(http, sharded.url, tenants, sizes.skew_settle_s, seed=sizes.rounds)
        for number in range(sizes.rounds):
            for app, fleet in {"sharded": sharded, "nginx": hashed}.items():
                before_s = {pid: cpu_s([pid]) for pid in fleet.pids}
                latencies_s = await _send(http, fleet.url, tenants, sizes.skew_s, seed=number)
                used_s = [cpu_s([pid]) - before_s[pid] for pid in fleet.pids]
                yield Measurement(
                    "CPU of the hottest worker over the mean",
                    app,
                    max(used_s) * WORKERS / sum(used_s),
                    "",
                )
                yield Measurement("Latency, p50", app, percentile(latencies_s, 0.5), "s")
                yield Measurement("Latency, p99", app, percentile(latencies_s, 0.99), "s")


class Fleet(NamedTuple):
    """Workers behind nginx."""

    url: str
    pids: list[int]


@contextlib.asynccontextmanager
async def _fleet(servers: Servers, app: str, rule: str) -> AsyncIterator[Fleet]:
    """Run single-worker servers behind an nginx with the balancing directive `rule`."""
    port, *ports = free_ports(1 + WORKERS)
    workers = {f"{app}-{one}": one for one in ports}
    await asyncio.gather(
        *(
            servers.start_uvicorn(name, one, f"bench.web.apps:{app}", "--factory")
            for name, one in workers.items()
        )
    )
    upstreams = " ".join(f"server 127.0.0.1:{one};" for one in ports)
    config = servers.folder / f"{app}.conf"
    config.write_text(_NGINX_CONFIG.format(rule=rule, upstreams=upstreams, port=port))
    proxy = f"nginx-{port}"
    await servers.processes.start(proxy, [NGINX, "-p", str(servers.folder), "-c", str(config)])
    await wait_for_port(port)
    yield Fleet(f"http://127.0.0.1:{port}", [servers.processes.running[one].pid for one in workers])
    await asyncio.gather(*map(servers.processes.kill, [proxy, *workers]))


async def _median_naming(http: aiohttp.ClientSession, url: str, namings: int) -> list[str]:
    """Return the tenant names, busiest first, that give nginx's hash a typical imbalance.

    The hash's balance depends on the names. This tries `namings` sets of names, and picks the one
    whose hottest worker has the median load.
    """
    ranked = []
    for naming in range(namings):
        tenants = [f"tenant-{naming}-{rank}" for rank in range(TENANTS)]
        loads: dict[int, float] = collections.defaultdict(float)
        for tenant, weight in zip(tenants, WEIGHTS, strict=True):
            async with http.get(f"{url}/tenants/{tenant}") as response:
                worker_pid = await response.json()
                loads[worker_pid] += weight
        ranked.append((max(loads.values()), tenants))
    _, median_tenants = sorted(ranked)[namings // 2]
    return median_tenants


async def _send(
    http: aiohttp.ClientSession, url: str, tenants: Sequence[str], seconds: float, *, seed: int
) -> list[float]:
    """Send Poisson arrivals, and return the sorted latencies from when each request was due."""
    rng, latencies = random.Random(seed), []

    async def request(tenant: str, due_at: float) -> None:
        async with http.get(f"{url}/tenants/{tenant}?cpu_s={REQUEST_CPU_S}") as response:
            await response.read()
        latencies.append(time.monotonic() - due_at)

    due_at = time.monotonic()
    async with asyncio.TaskGroup() as requests:
        for tenant in rng.choices(tenants, WEIGHTS, k=int(seconds * REQUESTS_PER_S)):
            due_at += rng.expovariate(REQUESTS_PER_S)
            await asyncio.sleep(due_at - time.monotonic())
            requests.create_task(request(tenant, due_at))
    return sorted(latencies)
