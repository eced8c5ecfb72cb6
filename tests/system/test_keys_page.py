"""Runs the lists of docs/workers/commands.md and the tasks of frameworks.md, with real servers."""

import contextlib
import os
import re
import signal
import sqlite3
import sys
from pathlib import Path

import psycopg
import pymysql
import pytest

from shard_coordinator import Operator
from shard_coordinator.command.listing import ListingCommand
from tests.asgi.examples import write_examples
from tests.client.fencing import servers
from tests.docs.pages import ROOT
from tests.system.cluster import NodeProcesses
from tests.system.command_programs import lines
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

PATIENCE_S = 90.0
(BLOCK,) = re.findall(
    r"```bash listings\n(.*?)```", (ROOT / "docs/workers/commands.md").read_text(), re.DOTALL
)
LISTINGS = {line.split()[0]: line for line in BLOCK.splitlines()}
CREATE = "CREATE TABLE tenants AS SELECT 'a|b c' AS id, 1 AS settings_version UNION SELECT 'd', 2"
MODELS = """
from django.db import models

class Tenant(models.Model):
    id = models.TextField(primary_key=True)
    settings_version = models.IntegerField()

    class Meta:
        db_table = "tenants"

    async def poll(self):
        count = await Tenant.objects.acount()
        with open("notes", "a") as notes:
            notes.write(f"{self.id} version {self.settings_version} of {count}\\n")
"""
WORK = """
import asyncio, pathlib
tenants = ["acme"]

async def run_tenant(shard):
    pathlib.Path("notes").write_text("runs\\n")
    await asyncio.Event().wait()
"""


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))


@pytest.fixture(scope="module")
def postgresql():
    with servers.postgresql() as login:
        yield login


def execute(statement):
    with psycopg.connect(autocommit=True) as connection:
        connection.execute(statement)


# The next four fixtures create the table, and yield a function that makes its query fail.
@pytest.fixture
def psql(postgresql, monkeypatch):
    for name, value in postgresql.items():
        monkeypatch.setenv(f"PG{name.upper()}", str(value))
    Path(".psqlrc").write_text("\\timing on\n")
    execute(f"DROP TABLE IF EXISTS tenants; {CREATE}")
    return lambda: execute("DROP TABLE tenants")


@pytest.fixture
def mysql():
    with servers.mariadb() as login, pymysql.connect(**login, database="fence") as connection:
        options = "".join(f"{name}={value}\n" for name, value in login.items())
        Path(".my.cnf").write_text(f"[mysql]\ndatabase=fence\n{options}")
        connection.query(CREATE)
        yield lambda: connection.query("DROP TABLE tenants")


@pytest.fixture(name="sqlite3")
def sqlite():
    with contextlib.closing(sqlite3.connect("app.db")) as connection:
        connection.execute(CREATE)
    return Path("app.db").unlink


@pytest.fixture
def jq():
    file = Path("tenants.json")
    file.write_text('[{"id": "a|b c", "settings_version": 1}, {"id": "d", "settings_version": 2}]')
    return lambda: file.write_text("")


@pytest.mark.parametrize("program", LISTINGS)
async def test_a_listing_prints_rows_or_fails(request, program):
    servers.find_program(program, program)
    break_query = request.getfixturevalue(program)
    command = ListingCommand(LISTINGS[program])
    assert sorted(await command()) == [("a|b c", "1"), ("d", "2")]
    break_query()
    with pytest.raises(ChildProcessError):
        await command()


@pytest.fixture
async def operator(tmp_path, processes, monkeypatch):
    write_examples("docs/workers/frameworks.md", tmp_path)
    async with (
        NodeProcesses(tmp_path, processes, size=1) as nodes,
        Operator(nodes.urls, timeout_s=PATIENCE_S) as operator,
    ):
        await operator.create_namespace("jobs", policy={"initial_hold_s": 0})
        monkeypatch.setenv("SHARDCTL_ENDPOINTS", ",".join(nodes.urls))
        yield operator


def restart_postgresql():
    """Kill a session's process, after which the server ends all sessions and recovers."""
    with contextlib.closing(psycopg.connect()) as connection:
        os.kill(connection.info.backend_pid, signal.SIGKILL)


def try_execute(statement):
    try:
        execute(statement)
    except psycopg.OperationalError:
        return False
    return True


@pytest.mark.usefixtures("operator", "psql")
@pytest.mark.parametrize(
    "options", [{"OPTIONS": {"pool": {"min_size": 2}}}, {"CONN_MAX_AGE": None}]
)
async def test_the_django_command_survives_a_restart_of_its_database(tmp_path, processes, options):
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "fence", **options}
    settings = f"INSTALLED_APPS = ['shop']\nDATABASES = {{'default': {database}}}"
    (tmp_path / "settings.py").write_text(settings)
    (tmp_path / "shop/management/commands").mkdir(parents=True)
    (tmp_path / "run_tenants.py").rename("shop/management/commands/run_tenants.py")
    (tmp_path / "shop/models.py").write_text(MODELS)
    command = [sys.executable, "-m", "django", "run_tenants", "--settings=settings"]
    process = await processes.start("django", command)
    await until(lambda: "d version 2 of 2" in lines("notes"), PATIENCE_S)
    restart_postgresql()
    await until(lambda: "shard_body_failed" in "".join(lines("django.log")), PATIENCE_S)
    await until(lambda: try_execute("INSERT INTO tenants VALUES ('new', 1)"), PATIENCE_S)
    await until(lambda: {"d version 2 of 3", "new version 1 of 3"} <= {*lines("notes")}, PATIENCE_S)
    execute("UPDATE tenants SET settings_version = 9 WHERE id = 'd'")
    await until(lambda: "d version 9 of 3" in lines("notes"), PATIENCE_S)
    process.terminate()
    assert await process.wait() == 0


async def test_the_fastapi_server_stops_when_its_executor_ends(tmp_path, processes, operator):
    (tmp_path / "work.py").write_text(WORK)
    process = await processes.start(
        "web", [sys.executable, "-m", "uvicorn", "main:app", "--port=0"]
    )
    await until(lambda: lines("notes"), PATIENCE_S)
    (view,) = await operator.executors("jobs")
    await operator.evict_executor("jobs", view.executor, reason="test")
    await until(lambda: process.returncode is not None, PATIENCE_S)
    assert "executor_ended" in "".join(lines("web.log"))
