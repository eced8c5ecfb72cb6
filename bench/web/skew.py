"""Compares the middleware's placement by load with nginx's consistent hash, for unequal tenants.

A few tenants send most of the requests, and each request uses the same CPU time. Two fleets of
workers, each behind nginx, get the same requests on the same schedule. In one, nginx picks the
worker by hashing the tenant. In the other, nginx uses round robin and the middleware forwards each
request to the tenant's owner, which for most requests is an extra hop.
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

from bench.web.parts import Measurement, Measurements, Sizes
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
    upstream workers {{ {directive} {upstreams} keepalive 64; keepalive_timeout 2s; }}
    server {{
        listen 127.0.0.1:{port};
        location / {{
            proxy_pass http://workers; proxy_http_version 1.1; proxy_set_header Connection "";
        }}
    }}
}}
"""


async def measure(launcher: Servers, sizes: Sizes) -> Measurements:
    """Yield each fleet's latencies, and its hottest worker's CPU time divided by the mean."""
    async with (
        _running_fleet(launcher, app="tenants", directive="hash $key consistent;") as hashed,
        _running_fleet(launcher, app="sharded_tenants", directive="") as sharded,
        aiohttp.ClientSession(
            raise_for_status=True, connector=aiohttp.TCPConnector(limit=0)
        ) as http,
    ):
        tenants = await _pick_tenant_names(http, hashed.url, sizes.skew_name_sets)
        # Let the balancer learn the loads, from unmeasured traffic with a seed that no round uses.
        await _send_requests(http, sharded.url, tenants, sizes.skew_warm_up_s, seed=sizes.rounds)
        for round_number in range(sizes.rounds):
            for app, fleet in {"sharded": sharded, "nginx": hashed}.items():
                before_s = {pid: cpu_s([pid]) for pid in fleet.pids}
                latencies_s = await _send_requests(
                    http, fleet.url, tenants, sizes.skew_round_s, seed=round_number
                )
                used_s = [cpu_s([pid]) - before_s[pid] for pid in fleet.pids]
                yield Measurement(
                    "Hottest worker's CPU ÷ mean",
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
async def _running_fleet(launcher: Servers, app: str, directive: str) -> AsyncIterator[Fleet]:
    """Run single-worker servers behind nginx, which balances by `directive` or round robin."""
    port, *worker_ports = free_ports(1 + WORKERS)
    workers = {f"{app}-{worker_port}": worker_port for worker_port in worker_ports}
    await asyncio.gather(
        *(
            launcher.start_uvicorn(name, worker_port, f"bench.web.apps:{app}", "--factory")
            for name, worker_port in workers.items()
        )
    )
    upstreams = " ".join(f"server 127.0.0.1:{worker_port};" for worker_port in worker_ports)
    config = launcher.folder / f"{app}.conf"
    config.write_text(_NGINX_CONFIG.format(directive=directive, upstreams=upstreams, port=port))
    proxy = f"nginx-{port}"
    await launcher.processes.start(proxy, [NGINX, "-p", str(launcher.folder), "-c", str(config)])
    await wait_for_port(port)
    pids = [launcher.processes.running[name].pid for name in workers]
    yield Fleet(f"http://127.0.0.1:{port}", pids)
    await asyncio.gather(*map(launcher.processes.kill, [proxy, *workers]))


async def _pick_tenant_names(http: aiohttp.ClientSession, url: str, name_sets: int) -> list[str]:
    """Return the tenant names, busiest first, that give nginx's hash a typical imbalance.

    The hash's balance depends on the names. This tries `name_sets` sets of names, and picks the one
    whose hottest worker has the median load.
    """
    ranked = []
    for name_set in range(name_sets):
        tenants = [f"tenant-{name_set}-{rank}" for rank in range(TENANTS)]
        loads: dict[int, float] = collections.defaultdict(float)
        for tenant, weight in zip(tenants, WEIGHTS, strict=True):
            async with http.get(f"{url}/tenants/{tenant}") as response:
                worker_pid = await response.json()
                loads[worker_pid] += weight
        ranked.append((max(loads.values()), tenants))
    _, median_tenants = sorted(ranked)[name_sets // 2]
    return median_tenants


async def _send_requests(
    http: aiohttp.ClientSession, url: str, tenants: Sequence[str], seconds: float, *, seed: int
) -> list[float]:
    """Send requests at random (Poisson) times. Return their latencies from those times, sorted."""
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
