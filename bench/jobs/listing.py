"""Times `shardctl job list`, and the requests that it makes."""

import asyncio
import subprocess
import sys
import time
from typing import Final

from bench.samples import Samples
from shard_coordinator import Operator
from tests.rig.cpu import cpu_s

REPEATS: Final = 5


async def measure_lists(
    endpoints: str, node_pids: list[int], tenants: int, samples: Samples
) -> None:
    """Measure a fleet of `three_jobs` workers, once all tenants are listed and many are late."""
    async with Operator(endpoints, timeout_s=60) as operator:
        async with asyncio.timeout(600):
            while not await _is_ready(operator, tenants):  # noqa: ASYNC110
                await asyncio.sleep(5.0)
        for job in ("", "export") * REPEATS:
            column = "`job list JOB`" if job else "`job list`"
            began_at, before_s = time.monotonic(), cpu_s(node_pids)
            await (operator.job_shards("jobs", job) if job else operator.jobs("jobs"))
            samples.add("Response", column, time.monotonic() - began_at, "s")
            samples.add("Leader's CPU meanwhile", column, cpu_s(node_pids) - before_s, "s")
            command_s = await asyncio.to_thread(_time_command, endpoints, job)
            samples.add("Whole command", column, command_s, "s")


async def _is_ready(operator: Operator, tenants: int) -> bool:
    jobs = await operator.jobs("jobs")
    return [job.shards for job in jobs] == [tenants] * 3 and any(job.late for job in jobs)


def _time_command(endpoints: str, job: str) -> float:
    arguments = f"-m shard_coordinator.cli.main --endpoints {endpoints} -n jobs job list {job}"
    began_at = time.monotonic()
    subprocess.run([sys.executable, *arguments.split()], check=True, capture_output=True)
    return time.monotonic() - began_at
