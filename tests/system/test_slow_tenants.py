"""On real processes, one command names a slow tenant, a failing tenant and a slow host."""

import asyncio
import contextlib

import aiohttp
import pytest

from shard_coordinator import Operator, Router, errors
from tests.client.cli.running import shardctl_at
from tests.ports import free_port
from tests.rig.web_servers import run_servers
from tests.system.slow_tenants import WORK
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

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


@pytest.mark.parametrize("way", ["calls", "middleware"])
async def test_the_list_of_executors_names_all_three_until_their_repair(tmp_path, way):
    async with run_servers(tmp_path) as servers, contextlib.AsyncExitStack() as stack:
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

        async def shows(expected):
            await asyncio.sleep(2)
            rows = (await shardctl_at(servers.endpoints, "-n tenants executor list")).rows
            return (
                rows[0][-2] == "MOST-FAILING" and [faults(row[:-1]) for row in rows[1:]] == expected
            )

        await until(lambda: shows([["slow"], ["bad"], ["host"]]), 60)
        (tmp_path / "repaired").touch()
        await until(lambda: shows([[], [], []]), 120)


def faults(row):
    """Read a line of `executor list` as an operator would."""
    *_, median, slowest, most_failing = row
    key, _, latency = slowest.rpartition(":")
    slow = ["host"] if is_slow(median) else [key] if is_slow(latency) else []
    return slow + ([] if most_failing == "-" else [most_failing.partition(":")[0]])


def is_slow(latency):
    return latency != "-" and (not latency.endswith("ms") or float(latency[:-2]) > 100)
