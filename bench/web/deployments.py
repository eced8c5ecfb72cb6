"""Runs the tenant applications behind nginx, with and without the middleware."""

import asyncio
import contextlib
import os
import shutil
from collections.abc import AsyncIterator
from typing import Final, NamedTuple

from tests.ports import free_ports
from tests.rig.web_servers import Servers, wait_for_port

NGINX: Final = shutil.which("nginx", path=f"{os.environ.get('PATH')}:/usr/sbin") or "nginx"
_CONSISTENT_HASH_DIRECTIVE: Final = "hash $tenant consistent;"
_ROUND_ROBIN_DIRECTIVE: Final = ""
"""Round robin is nginx's default way to choose a worker, and so needs no directive."""
_NGINX_CONFIG: Final = """
daemon off; master_process off; pid nginx-{port}.pid; error_log stderr;
events {{ worker_connections 4096; }}
http {{
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
    uwsgi_temp_path .; scgi_temp_path .;
    map $uri $tenant {{ ~^/tenants/([^/]+) $1; }}
    upstream workers {{ {balancing} {upstreams} keepalive 64; keepalive_timeout 2s; }}
    server {{
        listen 127.0.0.1:{port};
        location / {{
            proxy_pass http://workers; proxy_http_version 1.1; proxy_set_header Connection "";
        }}
    }}
}}
"""


class Deployment(NamedTuple):
    """Workers behind nginx."""

    url: str
    worker_pids: list[int]


@contextlib.asynccontextmanager
async def running_pair(
    launcher: Servers, workers: int
) -> AsyncIterator[tuple[Deployment, Deployment]]:
    """Yield a deployment in which the middleware places tenants, and one in which nginx does."""
    async with (
        _running_deployment(launcher, "tenants", _CONSISTENT_HASH_DIRECTIVE, workers) as hashed,
        _running_deployment(
            launcher, "sharded_tenants", _ROUND_ROBIN_DIRECTIVE, workers
        ) as sharded,
    ):
        yield sharded, hashed


@contextlib.asynccontextmanager
async def _running_deployment(
    launcher: Servers, factory: str, balancing: str, workers: int
) -> AsyncIterator[Deployment]:
    """Run nginx and one uvicorn process per worker. `factory` is a function in `bench.web.apps`."""
    port, *worker_ports = free_ports(1 + workers)
    port_by_worker = {f"{factory}-{worker_port}": worker_port for worker_port in worker_ports}
    starts = [
        launcher.start_uvicorn(name, worker_port, f"bench.web.apps:{factory}", "--factory")
        for name, worker_port in port_by_worker.items()
    ]
    await asyncio.gather(*starts)
    upstreams = " ".join(f"server 127.0.0.1:{worker_port};" for worker_port in worker_ports)
    config = launcher.folder / f"nginx-{port}.conf"
    config.write_text(_NGINX_CONFIG.format(balancing=balancing, upstreams=upstreams, port=port))
    proxy = f"nginx-{port}"
    await launcher.processes.start(proxy, [NGINX, "-p", str(launcher.folder), "-c", str(config)])
    await wait_for_port(port)
    pids = [launcher.processes.running[name].pid for name in port_by_worker]
    yield Deployment(f"http://127.0.0.1:{port}", pids)
    await asyncio.gather(*map(launcher.processes.kill, [proxy, *port_by_worker]))
