"""Without `finish_timeout_s`, a stop waits for no block. The first planned one logs that."""

import asyncio
import contextlib

import pytest

from shard_coordinator import Executor, Switchboard
from shard_coordinator.testing import LocalCluster
from tests.client.callback_log import noop


@pytest.mark.parametrize(
    ("stop", "program", "warnings"),
    [
        ("move", "has open blocks", 1),
        ("exit", "has open blocks", 1),
        ("lost lease", "has open blocks", 0),
        ("move", "has no blocks", 0),
        ("move", "passes the option", 0),
        ("move", "waits in its stop", 0),
        ("move", "holds a block across its yield", 0),
    ],
)
async def test_only_a_stop_that_overtakes_work_is_logged(stop, program, warnings, caplog):
    async def run(shard):
        with shard.in_use() if "yield" in program else contextlib.nullcontext():
            yield
        if program == "waits in its stop":
            await Switchboard(executor, cluster.router()).finish_requests(shard)

    async def request(shard):
        with shard.in_use("adding"):
            await shard.wanted_elsewhere()
            await asyncio.sleep(1)

    options = {"finish_timeout_s": 30} if program == "passes the option" else {}
    async with LocalCluster() as cluster, cluster.executor("b", on_start=noop, on_stop=noop):
        executor = Executor(cluster.endpoints, namespace="test", name="a", **options)
        executor.shard(run)
        async with asyncio.TaskGroup() as requests, executor:
            await cluster.place({"x": "a", "y": "a"})
            if program not in ("has no blocks", "holds a block across its yield"):
                for key in "xy":
                    requests.create_task(request(executor.owned(key)))
            await cluster.settle()
            if stop == "move":
                await cluster.place({"x": "b", "y": "b"})
            elif stop == "lost lease":
                await cluster.expire("a")
                await cluster.advance(2)
    lines = [line for line in caplog.messages if "stop_did_not_wait_for_work" in line]
    assert len(lines) == warnings
    assert all("what='adding'" in line and "`finish_timeout_s`" in line for line in lines)
