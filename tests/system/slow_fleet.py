"""Three real workers of `slow_tenants.py` under steady traffic, and what an operator reads."""

import asyncio
import contextlib

import aiohttp

from shard_coordinator import Operator, Router, errors
from tests.client.cli.running import shardctl_at
from tests.ports import free_port
from tests.rig.web_servers import run_servers
from tests.system.slow_tenants import WORK
from tests.waiting import until

PROGRAM = "tests.system.slow_tenants"
KEYS = {"w1": ["slow", "a", "b"], "w2": ["bad", "c", "d"], "w3": ["e", "f", "g"]}


async def start_fleet(servers, operator, way):
    await operator.create_namespace("tenants", kind="open")
    for name in KEYS:
        if way == "calls":
            await servers.start(name, 0, PROGRAM, WORKER_NAME=name)
        else:
            app = f"{PROGRAM}:app"
            await servers.start_uvicorn(name, free_port(), app, "--factory", WORKER_NAME=name)

    async def joined():
        names = sorted(view.executor for view in await operator.executors("tenants"))
        return len(names) == len(KEYS) and names

    for name, keys in zip(await until(joined, 60), KEYS.values(), strict=True):
        await operator.declare_shards("tenants", keys)
        for key in keys:
            await operator.pin_shard("tenants", key, name, reason="a known owner")

    async def are_placed():
        return all([view.executor == view.pinned async for view in operator.shards("tenants")])

    await until(are_placed, 60)


@contextlib.asynccontextmanager
async def busy_fleet(folder, way):
    """Yield the node's URL. `way` is "calls" or "middleware"."""
    async with run_servers(folder) as servers, contextlib.AsyncExitStack() as stack:
        await servers.start_dev_node()
        operator = await stack.enter_async_context(Operator(servers.endpoints, timeout_s=60))
        await start_fleet(servers, operator, way)
        router = await stack.enter_async_context(Router(servers.endpoints, namespace="tenants"))
        http = await stack.enter_async_context(aiohttp.ClientSession())

        async def use(key):
            while True:
                with contextlib.suppress(errors.ShardCoordinatorError, aiohttp.ClientError):
                    if way == "calls":
                        await router.ask(key, WORK, 1)
                    else:
                        (await http.get(f"{servers.urls['w1']}/{key}")).release()
                await asyncio.sleep(0.5)

        for keys in KEYS.values():
            for key in keys:
                stack.callback(asyncio.create_task(use(key)).cancel)

        yield servers.endpoints


async def command_shows(endpoints, expected):
    """Whether `executor list` shows these faults, by executor."""
    await asyncio.sleep(1)
    rows = (await shardctl_at(endpoints, "-n tenants executor list")).rows
    if "MOST-FAILING" not in rows[0]:
        return False
    last = rows[0].index("MOST-FAILING") - len(rows[0]) + 1 or None
    return [faults(row[:last]) for row in rows[1:]] == expected


def faults(row):
    """Read a line of `executor list` as an operator would."""
    *_, median, slowest, most_failing = row
    key, _, latency = slowest.rpartition(":")
    slow = ["host"] if is_slow(median) else [key] if is_slow(latency) else []
    return slow + ([] if most_failing == "-" else [most_failing.partition(":")[0]])


def is_slow(latency):
    return latency != "-" and (not latency.endswith("ms") or float(latency[:-2]) > 100)
