"""Compares local and forwarded requests with the bare application, under load from wrk."""

import asyncio
import re
import statistics
import subprocess
from typing import Final

import aiohttp

from tests.rig.cpu import cpu_s
from tests.rig.processes import free_ports
from tests.rig.results import Row, higher_is_better
from tests.rig.web_servers import Servers

APP: Final = "bench.asgi.app:app"
CONNECTIONS: Final = 32
_PATH: Final = "/tenants/acme"
# The server that gets the requests comes first. The CPU of all of them counts.
_KINDS: Final = {"bare": ["bare"], "local": ["owner"], "forwarded": ["other", "owner"]}


async def measure(servers: Servers, http: aiohttp.ClientSession, rounds: int) -> list[Row]:
    """Load each kind in turn for one second per round, and return the medians."""
    await servers.start_uvicorn("bare", free_ports(1)[0], APP)
    for name in ("owner", "other"):
        await servers.start_uvicorn(name, free_ports(1)[0], APP, NAMESPACE="overhead")
        await _require_owner(servers, http, name)
    per_core_s: dict[str, list[float]] = {kind: [] for kind in _KINDS}
    per_s: dict[str, list[float]] = {kind: [] for kind in _KINDS}
    for _ in range(1 + rounds):  # the first round is a warm-up
        for kind, names in _KINDS.items():
            pids = [servers.processes.running[name].pid for name in names]
            before_s = cpu_s(pids)
            count, rate = await asyncio.to_thread(_run_wrk, servers.urls[names[0]] + _PATH)
            per_core_s[kind].append(count / (cpu_s(pids) - before_s))
            per_s[kind].append(rate)
    await _require_owner(servers, http, "other")
    await asyncio.gather(*map(servers.stop, ("bare", "owner", "other")))
    return [
        higher_is_better(
            f"{kind}_{suffix}",
            statistics.median(rates[kind][1:]),
            unit,
            "bare",
            statistics.median(rates["bare"][1:]),
        )
        for suffix, unit, rates in [
            ("per_core_s", "per core s", per_core_s),
            ("per_s", "/s", per_s),
        ]
        for kind in ("local", "forwarded")
    ]


async def _require_owner(servers: Servers, http: aiohttp.ClientSession, via: str) -> None:
    async with http.get(servers.urls[via] + _PATH) as response:
        if (await response.json())["worker"] != servers.processes.running["owner"].pid:
            raise RuntimeError("the shard moved, so local and forwarded requests were mixed")


def _run_wrk(url: str) -> tuple[int, float]:
    argv = ["wrk", "-t1", f"-c{CONNECTIONS}", "-d1s", url]
    report = subprocess.run(argv, capture_output=True, text=True, check=True).stdout
    match = re.search(r"(\d+) requests in.*Requests/sec:\s*([\d.]+)", report, re.DOTALL)
    if match is None or "Non-2xx" in report or "Socket errors" in report:
        raise RuntimeError(f"requests failed:\n{report}")
    return int(match[1]), float(match[2])
