"""The kit's hooks on the event loop keep the program's own, and end with the last executor."""

import asyncio
import functools
import sys

import anyio
import httpx
import pytest

from shard_coordinator import LoadRecorder
from shard_coordinator.testing import LocalCluster
from tests.client.support.hooked_executors import executor_with, wait_forever


def own_factory(loop, work, **options):
    return asyncio.Task(work, loop=loop, **options)


def hooks():
    loop = asyncio.get_running_loop()
    return loop.get_task_factory(), loop.run_in_executor, sys.get_asyncgen_hooks().firstiter


@pytest.mark.parametrize("factory", [None, own_factory, asyncio.eager_task_factory])
async def test_the_last_executor_restores_the_loop(factory):
    loop = asyncio.get_running_loop()
    async with LocalCluster(shard_count=1) as cluster:
        loop.set_task_factory(factory)
        if factory is own_factory:
            loop.run_in_executor = functools.partial(loop.run_in_executor)
        before = hooks()
        async with executor_with(cluster, "a", wait_forever) as executor:
            await cluster.until(executor.running)
            async with executor_with(cluster, "b", wait_forever):
                await cluster.advance(1)
            assert not set(before) & set(hooks())
        assert hooks() == before


async def test_a_factory_that_the_program_sets_later_stays():
    async with LocalCluster(shard_count=1) as cluster:
        async with executor_with(cluster, "a", wait_forever) as executor:
            await cluster.until(executor.running)
            asyncio.get_running_loop().set_task_factory(own_factory)
        assert hooks()[0] is own_factory


@pytest.mark.parametrize("factory", [None, asyncio.eager_task_factory])
async def test_httpx_works_and_only_anyios_tasks_do_not_start_eagerly(factory):
    started = []

    async def start(name):
        started.append(name)

    async def respond(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        writer.close()

    async def work(port):
        async with anyio.create_task_group() as group, asyncio.TaskGroup() as tasks:
            group.start_soon(start, "anyio")
            tasks.create_task(start("asyncio"))
            assert started == (["asyncio"] if factory else [])
        async with httpx.AsyncClient(trust_env=False, timeout=50) as client:
            return await client.get(f"http://127.0.0.1:{port}")

    asyncio.get_running_loop().set_task_factory(factory)
    async with await asyncio.start_server(respond, "127.0.0.1") as server:
        response = await LoadRecorder().measure("a", work(server.sockets[0].getsockname()[1]))
    assert response.status_code == 204
