"""A worker that uses the kit: `python -m bench.jobs.worker KIND NAME ENDPOINTS LEDGER`."""

import asyncio
import random
import sys
import time
from datetime import datetime
from importlib import import_module

from bench.jobs.ledger import JOB_S, record_run
from shard_coordinator import Executor, Shard


def cron_job(executor: Executor, ledger: str) -> None:
    @executor.job(cron="* * * * *")
    async def sync(shard: Shard, due: datetime) -> None:
        began_s = time.time()
        await asyncio.sleep(JOB_S)
        record_run(ledger, shard.key, due.timestamp(), began_s)


def apscheduler(executor: Executor, ledger: str) -> None:
    scheduler = import_module("apscheduler.schedulers.asyncio").AsyncIOScheduler(timezone="UTC")
    scheduler.start()

    async def sync(shard: Shard) -> None:
        with shard.in_use():
            began_s = time.time()
            await asyncio.sleep(JOB_S)
            record_run(ledger, shard.key, began_s // 60 * 60, began_s)

    @executor.task
    async def run_tenant(shard: Shard) -> None:
        job = scheduler.add_job(sync, "cron", [shard], minute="*", misfire_grace_time=None)
        try:
            await asyncio.Event().wait()
        finally:
            job.remove()


def hourly_job(executor: Executor, ledger: str) -> None:
    @executor.job(every=3600)
    async def sync(shard: Shard) -> None:
        record_run(ledger, shard.key, 0, 0)


def own_periods(executor: Executor, ledger: str) -> None:
    @executor.job(every=lambda shard: random.Random(shard.key).uniform(3300, 3900))
    async def sync(shard: Shard) -> None:
        record_run(ledger, shard.key, 0, 0)


def three_jobs(executor: Executor, ledger: str) -> None:
    hourly_job(executor, ledger)

    @executor.job(every=3600, retries=0)
    async def mail(shard: Shard) -> None:
        if int(shard.key) % 20 == 0:
            raise PermissionError("the token was revoked")

    @executor.job(cron="* * * * *")
    async def export(_shard: Shard) -> None:
        await asyncio.sleep(10)


def sleep_loop(executor: Executor, ledger: str) -> None:
    @executor.task
    async def run_tenant(shard: Shard) -> None:
        wait_s = random.uniform(0, 3600)  # so that it runs as often as the job while measured
        while True:
            with shard.in_use():
                record_run(ledger, shard.key, 0, 0)
            await asyncio.sleep(wait_s)
            wait_s = 3600


async def main(kind: str, name: str, endpoints: str, ledger: str) -> None:
    executor = Executor(endpoints, namespace="jobs", name=name)
    kinds = {
        one.__name__: one
        for one in (cron_job, apscheduler, hourly_job, own_periods, three_jobs, sleep_loop)
    }
    kinds[kind](executor, ledger)
    async with executor:
        await executor.run_until_signalled()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
