"""Runs the programs of docs/workers/jobs.md, and the Django job of frameworks.md on PostgreSQL."""

import asyncio
import re
import subprocess
import sys
from datetime import date
from pathlib import Path

import psycopg
import pytest

from shard_coordinator import Executor
from tests.asgi.examples import write_examples
from tests.client.fencing import servers
from tests.docs.pages import ROOT
from tests.waiting import until

PAGE = (ROOT / "docs/workers/jobs.md").read_text()
BLOCKS = dict(re.findall(r"```python (\S+)\n(.*?)```", PAGE, re.DOTALL))
MODELS = """
from django.db import connection, models

class Tenant(models.Model):
    sync_interval = models.DurationField(null=True)

    def sync(self):
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO runs SELECT %s FROM pg_sleep(0.05)", [self.id])
"""
ASYNC_JOB = """async def sync(shard):
            from asgiref.sync import sync_to_async
            await sync_to_async((await Tenant.objects.aget(id=shard.key)).sync)()"""
TABLES = """
CREATE TABLE shop_tenant AS
SELECT generate_series(1, 1000) AS id, interval '1 day' AS sync_interval;
CREATE TABLE runs (id int)
"""


def run_block(name, **variables):
    exec(BLOCKS[name], variables)  # noqa: S102 - our own page
    return variables


@pytest.mark.long
async def test_the_first_example(shard_cluster):
    executor = Executor(shard_cluster.endpoints, namespace="test", name="a", keys=["acme"])
    fetched, days = [], []

    async def fetch(key):
        fetched.append(key)

    run_block(
        "jobs", executor=executor, fetch_orders=fetch, send_report=lambda _, day: days.append(day)
    )
    async with executor:
        await shard_cluster.run_jobs(4 * 86_400 - 300)
    assert (len(fetched), days) == (4 * 288, [date(2027, 1, 18)])


async def test_the_test(shard_cluster):
    await run_block("test")["test_a_week_of_reports"](shard_cluster)


@pytest.mark.long
@pytest.mark.timeout(500)
@pytest.mark.usefixtures("shard_node")
@pytest.mark.parametrize(("max_age", "is_async"), [(0, False), (None, False), (0, True)])
async def test_django_serves_a_thousand_tenants(
    tmp_path, processes, monkeypatch, max_age, is_async
):
    monkeypatch.chdir(tmp_path)
    (commands := tmp_path / "shop/management/commands").mkdir(parents=True)
    write_examples("docs/workers/frameworks.md", commands)
    if is_async:
        program = commands / "run_jobs.py"
        program.write_text(re.sub(r"def sync\(shard\):\n.*", ASYNC_JOB, program.read_text()))
    (tmp_path / "shop/models.py").write_text(MODELS)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "fence", "CONN_MAX_AGE": max_age}
    settings = f"INSTALLED_APPS = ['shop']\nDATABASES = {{'default': {database}}}"
    (tmp_path / "settings.py").write_text(settings)
    with servers.postgresql() as login, psycopg.connect(**login, autocommit=True) as db:
        for name, value in login.items():
            monkeypatch.setenv(f"PG{name.upper()}", str(value))

        def served():
            return db.execute("SELECT count(DISTINCT id) FROM runs").fetchone()[0]

        db.execute(TABLES)
        command = [sys.executable, "-m", "django", "run_jobs", "--settings=settings"]
        workers = [await processes.start(name, command) for name in "ab"]
        await until(lambda: served() >= 100, 120)
        db.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE pid != pg_backend_pid() AND datname = 'fence'"
        )
        await until(lambda: served() == 1000, 300)
        db.execute("DELETE FROM runs; UPDATE shop_tenant SET sync_interval = '1 s' WHERE id = 42")
        await until(lambda: db.execute("SELECT FROM runs WHERE id = 42").rowcount >= 3, 60)
        show = ["--endpoints", "local://", "-n", "jobs", "shard", "show", "42"]
        shardctl = str(Path(sys.executable).with_name("shardctl"))
        shown = await asyncio.to_thread(subprocess.check_output, [shardctl, *show], text=True)
        assert re.search(r"JOB +LAST-RUN.*\nsync ", shown)
        for worker in workers:
            worker.terminate()
            assert await worker.wait() == 0
