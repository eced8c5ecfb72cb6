"""A `SqlStore` works with the lowest drivers that the manual names, and refuses older ones."""

import os
import re
import sqlite3
import subprocess
import sys

import pytest

from shard_coordinator import SqlStore
from tests.client.fencing import servers
from tests.docs.pages import ROOT
from tests.packages import install

LOWEST = dict(re.findall(r"`(\w+)>=([\d.]+)`", (ROOT / "docs/web/stored.md").read_text()))
PROGRAM = """
import asyncio, sys
from shard_coordinator import SqlStore
from shard_coordinator.ownership.lease import Lease
from shard_coordinator.ownership.shard import HandleState, Shard

async def count(epoch):
    lease = Lease()
    lease.renew(sent_at=0.0, ttl_s=10.0, interval_s=2.0)
    state = HandleState("0", epoch, lease, now=0.0)
    state.is_granted = True
    shard = Shard(sys.argv[2], state, lambda: 0.0)
    async with store.open(shard), store.use(shard, "é") as counter:
        counter.value += 1
        await (counter.delete() if epoch == 2 else counter.save())
        print(counter.value)

store = SqlStore(sys.argv[1], default=0, timeout_s=120)
for epoch in range(1, 5):
    asyncio.run(count(epoch))
"""


def run_with(requirement, url, folder):
    environ = os.environ | {"PYTHONPATH": install(folder, requirement), "PSYCOPG_IMPL": "python"}
    command = [sys.executable, "-c", PROGRAM, url, folder.name]
    return subprocess.run(command, env=environ, capture_output=True, text=True, check=False)


@pytest.mark.long
@pytest.mark.parametrize("version", [LOWEST["psycopg"], "3.1.7"], ids=["lowest", "Debian 12"])
def test_an_old_psycopg_finds_the_primary_and_writes(postgresql, version, tmp_path):
    with servers.postgresql_standby(postgresql) as standby:
        hosts = ",".join("{host}:{port}".format(**login) for login in (standby, postgresql))
        url = f"postgresql://{servers.USER}:{servers.PASSWORD}@{hosts}/fence"
        result = run_with(f"psycopg=={version}", url, tmp_path)
    assert result.stdout.split() == ["1", "0", "1", "2"], result.stderr


@pytest.mark.long
def test_the_lowest_pymysql_writes(mariadb, tmp_path):
    url = "mariadb://{user}:{password}@{host}:{port}/fence".format(**mariadb)
    result = run_with(f"pymysql=={LOWEST['pymysql']}", url, tmp_path)
    assert result.stdout.split() == ["1", "0", "1", "2"], result.stderr


@pytest.mark.long
def test_an_older_pymysql_is_refused_by_name(mariadb, tmp_path):
    url = "mariadb://{user}:{password}@{host}:{port}/fence".format(**mariadb)
    result = run_with(f"pymysql<{LOWEST['pymysql']}", url, tmp_path)
    assert f"needs PyMySQL {LOWEST['pymysql']} or later, but 0.10 is installed" in result.stderr


def test_a_sqlite_without_upserts_is_refused_by_name(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 7, 17))
    with pytest.raises(ImportError, match=r"SQLite 3\.24 or later, but this Python has 3\.7\.17"):
        SqlStore(tmp_path / "db")
