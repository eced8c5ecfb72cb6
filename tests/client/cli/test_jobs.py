"""`shardctl job`, with a real worker and node."""

import asyncio
import contextlib
import json
import shlex
from urllib.parse import quote

import aiohttp
import pytest
from aiohttp import web

from shard_coordinator import Executor, Operator, blocking
from tests.client.cli.running import shardctl_at
from tests.client.cluster import NAMESPACE
from tests.client.scripted import scripted_server

NAME = "mail/{täglich} 100%2F?"
JOB = shlex.quote(NAME)


@contextlib.asynccontextmanager
async def worker(endpoints, namespace):
    keys = ["eu/good", "bad", "slow"]
    executor = Executor(endpoints, namespace=namespace, name="e1", keys=keys, leave_timeout_s=0.05)

    @executor.job(cron="0 0 29 2 *", name=NAME)
    async def send(shard):
        if shard.key == "bad":
            raise PermissionError("token \x1b[2J revoked")
        if shard.key == "slow":
            await asyncio.Event().wait()

    async with executor, Operator(endpoints) as operator, asyncio.timeout(120):
        while not any(job.shards >= 3 and job.schedule for job in await operator.jobs(namespace)):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        yield


@pytest.mark.long
@pytest.mark.asyncio(loop_scope="session")
async def test_run_exits_with_the_result_and_list_shows_it(cluster, namespace, shardctl):
    async with worker(cluster.endpoints, namespace):
        assert "would run job" in (await shardctl(f"job run {JOB} bad --dry-run --wait")).err
        assert (await shardctl(f"job run {JOB} slow --wait --timeout 0.1")).status == 6
        good = await shardctl(f"job run {JOB} eu/good --wait -o json")
        assert (good.status, json.loads(good.out)["state"]) == (0, "succeeded")
        assert (await shardctl(f"job list {JOB} --state failing -o name")).out == ""
        bad = await shardctl(f"job run {JOB} bad --wait")
        assert bad.status == 1
        assert "failed on e1: PermissionError: token" in bad.err

        header, row = (await shardctl("job list")).out.splitlines()
        assert header.split()[:6] == ["JOB", "SCHEDULE", "SHARDS", "RUNNING", "LATE", "FAILING"]
        assert row.startswith(f"{NAME}  0 0 29 2 *")
        assert row[header.index("SHARDS") :].split()[:5] == ["3", "1", "0", "1", "slow"]
        listed = await shardctl(f"job list {JOB} --limit 2 --no-header")
        rows = [line.split()[:2] for line in listed.out.splitlines()]
        assert rows == [["bad", "failing"], ["slow", "running"]]
        assert "revoked" in listed.out
        assert "\x1b" not in listed.out + bad.err
        assert "2 of 3 shards" in listed.err

        assert " bad`" in (await shardctl("shard undrain bad")).err.partition(" job run ")[2]
        await shardctl("shard park bad --reason test")
        statuses = {f"run {JOB} bad": 4, "run x slow": 3, "list x": 3, "list --state late": 2}
        assert {line: (await shardctl(f"job {line}")).status for line in statuses} == statuses


async def test_a_lost_request_is_no_success():
    def respond(request):
        if request.method == "GET":
            return web.json_response({"reason": "job_run_not_found"}, status=404)
        run = {"id": "1", "job": "sync", "key": "a", "state": "waiting", "requested_at": ""}
        return web.json_response(run, status=202)

    async with scripted_server(respond, respond) as node:
        result = await shardctl_at(node.url, "-n jobs job run sync a --wait")
    assert result.status == 5
    assert "was lost, and may or may not have run" in result.err


@pytest.mark.long
async def test_every_node_takes_a_request_and_a_retry_gets_the_same_run(three_nodes):
    def wait(run_id):
        with blocking.Operator(three_nodes.endpoints) as operator:
            return operator.wait_job_run(NAMESPACE, operator.job_run(NAMESPACE, run_id))

    async with (
        worker(three_nodes.endpoints, NAMESPACE),
        aiohttp.ClientSession(headers={"Idempotency-Key": "click"}) as http,
    ):
        results, job = set(), quote(NAME, safe="")
        for url in three_nodes.endpoints:
            base = f"{url}/v1/namespaces/{NAMESPACE}"
            async with http.post(f"{base}/shards/eu%2Fgood/jobs/{job}/run") as response:
                assert response.status == 202
                results.add(await asyncio.to_thread(wait, (await response.json())["id"]))
            async with http.post(f"{base}/shards/bad/jobs/{job}/run") as response:
                assert (await response.json())["reason"] == "idempotency_key_reused"
            async with http.get(f"{base}/jobs/{job}/shards") as response:
                assert (await response.json())["shards"][-1]["last_run"]
        assert [result.state for result in results] == ["succeeded"]
