"""A connection counts the statements that its process has left running on the server."""

import asyncio
import contextlib

from shard_coordinator.stored.database import databases
from shard_coordinator.stored.database.databases import connect
from shard_coordinator.stored.database.urls import find_database
from tests.client.fencing.databases import run_on_databases
from tests.waiting import until


@run_on_databases("postgresql", "mariadb")
async def test_only_the_slow_statements_of_this_process_count(db, url, monkeypatch):
    def open_connection():
        return stack.enter_context(contextlib.closing(connect(find_database(url), timeout_s=60)))

    sleep = "pg_sleep(6)" if db.kind == "postgresql" else "SLEEP(6)"
    with contextlib.ExitStack() as stack:
        with monkeypatch.context() as patched:
            patched.setattr(databases, "_PROGRAM_ID", "another")
            foreign = open_connection()
        own, observer = open_connection(), open_connection()
        slow = asyncio.gather(*(asyncio.to_thread(one.select, sleep, "") for one in (foreign, own)))
        counts = set()
        await until(lambda: counts.add(observer.count_stalled()) or slow.done(), within_s=60)
        assert (max(counts), observer.count_stalled()) == (1, 0)
