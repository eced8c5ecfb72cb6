"""A `SqlStore` follows a failover, although each server of its URL is behind a PgBouncer."""

import contextlib
import threading

import psycopg
import pytest

from shard_coordinator import SqlStore, Unavailable
from shard_coordinator.stored.database.databases import connect
from shard_coordinator.stored.database.urls import find_database
from tests.client.fencing import servers
from tests.client.stored.database.sql_counters import shard_at
from tests.waiting import until

pytestmark = pytest.mark.long


def query(login, sql):
    with psycopg.connect(**login, autocommit=True) as connection:
        return connection.execute(sql).fetchone()[0]


class Site:
    """A primary and its standby. Each pooler has had a client, and remembers its server's role."""

    def __init__(self, stack):
        self.stack = stack
        self.old_server, self.old_pooler = (
            stack.enter_context(contextlib.ExitStack()) for _ in range(2)
        )
        self.old = self.old_server.enter_context(servers.postgresql())
        self.new = stack.enter_context(servers.postgresql_standby(self.old))
        self.poolers = [
            self.old_pooler.enter_context(servers.pgbouncer(self.old)),
            stack.enter_context(servers.pgbouncer(self.new)),
        ]
        assert [query(one, "SELECT pg_is_in_recovery()") for one in self.poolers] == [False, True]

    def url(self, poolers=None):
        hosts = ",".join("{host}:{port}".format(**one) for one in poolers or self.poolers)
        return f"postgresql://{servers.USER}:{servers.PASSWORD}@{hosts}/fence"

    async def fail_over(self, old_server):
        written = query(self.old, "SELECT pg_current_wal_lsn()")
        has_replayed = f"SELECT pg_last_wal_replay_lsn() >= '{written}'"
        await until(lambda: query(self.new, has_replayed), within_s=60)
        self.old_server.close()
        query(self.new, "SELECT pg_promote()")
        if old_server == "gone with its pooler":
            self.old_pooler.close()
        elif old_server == "a standby":
            self.stack.enter_context(servers.postgresql_standby(self.new, self.old["port"]))


@pytest.fixture
def site():
    with contextlib.ExitStack() as stack:
        yield Site(stack)


@pytest.mark.parametrize("old_server", ["gone with its pooler", "a standby", "dead"])
async def test_the_store_goes_on_with_the_new_primary(site, old_server):
    async def copy_count():
        with contextlib.suppress(Unavailable, OSError, psycopg.OperationalError):
            async with store.use(shard, "k") as first, store.use(shard, "copy") as copy:
                copy.value = first.value
                await copy.save()
                return True
        return False

    store, shard = SqlStore(site.url(), default=0), shard_at(1)
    async with store.open(shard):
        async with store.use(shard, "k") as counter:
            counter.value = 7
            await counter.save()
        await site.fail_over(old_server)
        await until(copy_count, within_s=60)
    assert query(site.new, "SELECT value FROM shard_state WHERE state_key = 'copy'") == "7"


async def test_the_search_trusts_no_poolers_login(site):
    def is_standby(url):
        with contextlib.closing(connect(find_database(url), 60, 60)) as connection:
            return connection.select("pg_is_in_recovery()", "") == [[b"t"]]

    await site.fail_over("a standby")
    assert not is_standby(site.url())
    assert not is_standby(site.url(site.poolers[1:]) + "?target_session_attrs=read-write")


async def test_the_search_ends_if_a_pooler_holds_the_statement(site):
    threads = set(threading.enumerate())
    site.old_server.close()
    with pytest.raises(psycopg.OperationalError, match="did not answer a statement"):
        connect(find_database(site.url()), timeout_s=60, search_s=1)
    await until(lambda: set(threading.enumerate()) <= threads)
