"""A worker that writes with a function of docs/fencing.md keeps each item that it has confirmed.

Each store has `append(shard, item)`, which blocks, `items()` and `outage`. An async function runs
on an event loop of its own, because virtual time would not wait for its sockets.
"""

import asyncio
import contextlib
import json
import types

import asyncpg
import psycopg
import pytest
import redis
import redis.asyncio
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from shard_coordinator import Executor, FencedOut, Method
from shard_coordinator.fencing import SqlFence, Token
from tests.client.fencing.examples import run_example
from tests.docs.copied.site import KEY, SqliteFile

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture
def in_postgresql(site, function):
    page = run_example("several", **run_example("async"))

    async def append_async(shard, item):
        if function == "save_with_sqlalchemy":
            engine = create_async_engine(site.url.replace("postgresql", "postgresql+asyncpg"))
            try:
                await page[function](async_sessionmaker(engine), shard, item)
            finally:
                await engine.dispose()
            return
        async with asyncpg.create_pool(site.url, min_size=1, ssl=False) as pool:
            shards = shard if function == "save_with_asyncpg" else [shard]
            if await page[function](pool, shards, item):
                raise LookupError("rejected")

    def append(shard, item):
        if function != "save":
            return asyncio.run(append_async(shard, item))
        with psycopg.connect(site.url, autocommit=True) as connection:
            return run_example("sql")["save"](connection, shard, item)

    site.query(SqlFence().schema)
    site.query("CREATE TABLE jobs (shard TEXT, state TEXT)")
    return types.SimpleNamespace(
        append=append,
        items=lambda: [item for (item,) in site.query("SELECT state FROM jobs")],
        outage=None,
    )


@pytest.fixture
def in_one_row(tmp_path):
    def items():
        return json.loads(file.query("SELECT state FROM rooms")[0][0])

    def append(shard, item):
        with contextlib.closing(file.connect()) as database, database:
            database.execute("BEGIN IMMEDIATE")
            run_example("conditional")["save_row"](database, shard, json.dumps([*items(), item]))

    file = SqliteFile(tmp_path / "rooms.db")
    file.query(f"CREATE TABLE rooms AS SELECT '{KEY}' AS shard, '[]' AS state, 0 AS epoch")
    return types.SimpleNamespace(append=append, items=items, outage=file.locked())


@pytest.fixture
def in_redis(redis_port, function):
    page, url = run_example("redis"), f"redis://127.0.0.1:{redis_port}"

    async def save_async(shard, state):
        async with redis.asyncio.Redis.from_url(url) as async_client:
            await page["save_async"](async_client, shard, state)

    def append(shard, item):
        # A former owner has loaded the state before it froze.
        loaded = None if item == "late" else page["load"](client, shard)
        state = json.dumps([*json.loads(loaded or "[]"), item])
        if function == "save":
            page["save"](client, shard, state)
        else:
            asyncio.run(save_async(shard, state))

    @contextlib.contextmanager
    def outage():
        admin.config_set("port", 0)  # it stops listening
        admin.client_kill_filter(_type="normal", skipme=True)
        yield
        admin.config_set("port", redis_port)

    with redis.Redis.from_url(url) as admin, redis.Redis.from_url(url) as client:
        admin.flushall()
        yield types.SimpleNamespace(
            append=append,
            items=lambda: json.loads(admin.get(page["state_key"](Token("jobs", KEY, 1)))),
            outage=outage(),
        )


@pytest.fixture
def store(request, place):
    return request.getfixturevalue(f"in_{place}")


@pytest.mark.parametrize(
    ("place", "function"),
    [
        ("postgresql", "save"),
        ("postgresql", "save_with_asyncpg"),
        ("postgresql", "save_with_sqlalchemy"),
        ("postgresql", "save_all_or_none"),
        ("postgresql", "save_owned"),
        ("one_row", "save_row"),
        ("redis", "save"),
        ("redis", "save_async"),
    ],
)
@pytest.mark.usefixtures("function")
async def test_the_confirmed_items_stay_and_former_owners_are_rejected(site, store):
    def start():
        executor, one_at_a_time = Executor(namespace="jobs"), asyncio.Lock()

        @executor.serve(add)
        async def on_add(shard, item):
            epochs.add(shard.epoch)
            async with one_at_a_time:
                await asyncio.to_thread(store.append, shard, item)

        return site.enter(executor)

    add, epochs, router = Method[str, None]("add"), set(), await site.open("jobs")
    ledger = await site.live_through_faults(
        ["jobs"], start, lambda number: router.ask(KEY, add, str(number)), outage=store.outage
    )
    for epoch in sorted(epochs)[:2]:  # of the drained and of the killed worker
        with pytest.raises((FencedOut, LookupError)):
            await asyncio.to_thread(store.append, Token("jobs", KEY, epoch), "late")
    ledger.check_items(store.items())
