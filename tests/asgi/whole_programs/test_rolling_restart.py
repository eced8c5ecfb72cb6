"""A rolling restart by the manual loses no job, and the jobs' keys keep serving.

Two uvicorn servers run `exports.py` of docs/web/web.md. Each is drained, restarted and undrained
while twenty jobs run. A job prints a line when it is done.
"""

import asyncio
import itertools
import time

import pytest

from shard_coordinator import Operator
from tests.asgi.examples import write_examples
from tests.ports import free_port
from tests.rig.web_servers import Servers
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.mark.parametrize("job_s", [8, pytest.param(120, marks=pytest.mark.slow)])
async def test_a_rolling_restart_loses_no_job(
    servers: Servers, dev_node: Operator, http, job_s, record_property
):
    write_examples("docs/web/web.md", servers.folder)
    ports = {name: free_port() for name in "ab"}
    latencies_s = []

    async def send(method, via, team, job, **query):
        began_at = time.monotonic()
        url = f"{servers.urls[via]}/teams/{team}/exports/{job}"
        async with http.request(method, url, params=query) as response:
            assert response.status == 200
            latencies_s.append(time.monotonic() - began_at)
            return await response.json()

    def done_jobs():
        lines = "".join(map(servers.read_log, ports)).splitlines()
        return [line.split()[1] for line in lines if line.endswith(" is done")]

    for name, port in ports.items():
        await servers.start_uvicorn(name, port, "exports:app")
    names = sorted(executor.executor for executor in await dev_node.executors("exports"))
    for (name, other), executor in zip(("ab", "ba"), names, strict=True):
        for team in range(20):
            await send("PUT", other, team, f"{name}{team}", seconds=job_s)
            await send("PUT", other, team, "endless", seconds=10_000)
        shards = [await dev_node.shard("exports", str(team)) for team in range(20)]
        assert executor in {shard.executor for shard in shards}
        drain = await dev_node.drain_executor("exports", executor, reason="deploy", force=True)
        latencies_s.clear()
        # The endless jobs hold every move, so these requests reach owners that wait.
        for team in itertools.cycle(range(20)):
            assert await send("GET", "ab"[len(latencies_s) % 3 % 2], team, "endless") is True
            if sum(job.startswith(name) for job in done_jobs()) == 20:
                break
            await asyncio.sleep(0.05)
        for team in range(20):
            assert await send("DELETE", other, team, "endless") is True
        record_property(f"slowest_request_s_{name}", max(latencies_s))
        await dev_node.wait_drained("exports", drain.id)
        await servers.stop(name)
        await servers.start_uvicorn(name, ports[name], "exports:app")
        await dev_node.undrain_executor("exports", executor)
    await until(lambda: len(done_jobs()) == 40)
    assert sorted(done_jobs()) == sorted(f"{name}{team}" for name in "ab" for team in range(20))
    assert "Traceback" not in servers.read_log("a") + servers.read_log("b")
