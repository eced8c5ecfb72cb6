"""A Django program that enters executors, on PostgreSQL."""

import asyncio
import contextlib
import multiprocessing
import queue
import sys
import time

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache import caches
from django.db import Error, connection, transaction
from django.utils import timezone

from shard_coordinator import Stored
from tests.recipes.programs import (
    KEYS,
    TIMEOUT_S,
    deliver,
    new_barrier,
    new_executor,
    run_async_job,
    running,
    switchboard,
    take,
)

ZONES = dict(zip(KEYS, ["Europe/Paris", "Asia/Tokyo", "America/Lima"], strict=True))


def execute(statement, *args):
    with connection.cursor() as cursor:
        cursor.execute(statement, args)
        return cursor.description and [value for (value,) in cursor.fetchall()]


def save(key):
    execute("INSERT INTO saves VALUES (%s)", key)


def saved():
    return execute("SELECT key FROM saves ORDER BY key")


def end_other_connections():
    assert execute(
        "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity"
        " WHERE datname = current_database() AND pid != pg_backend_pid()"
    )


def tenants_have_own_zones_and_cache_clients(kind):
    wait, outer = new_barrier(), caches["default"]
    timezone.activate("UTC")

    def work(key):
        timezone.activate(ZONES[key])
        wait()
        return timezone.get_current_timezone_name(), caches["default"]

    with running(kind, work) as results:
        assert {key: zone for key, (zone, _) in results.items()} == ZONES
        assert len({outer, *(client for _, client in results.values())}) == 4
    assert (timezone.get_current_timezone_name(), caches["default"]) == ("UTC", outer)


def a_run_does_not_get_the_zone_of_the_last():
    def work(key):
        before = timezone.get_current_timezone_name()
        timezone.activate(ZONES[key])
        return before

    with running("job", work, max_concurrent_jobs=1) as results:
        assert set(results.values()) == {settings.TIME_ZONE}


def async_runs_have_own_zones():
    barrier = asyncio.Barrier(len(KEYS))
    timezone.activate("UTC")

    async def work(key):
        timezone.activate(ZONES[key])
        await barrier.wait()
        return timezone.get_current_timezone_name()

    assert run_async_job(work) == ZONES


def no_async_run_gets_a_connection_that_broke_before():
    async def work(key):
        with contextlib.suppress(Error):
            await sync_to_async(save)(key)

    run_async_job(work)
    end_other_connections()
    run_async_job(work)
    assert saved() == sorted(2 * KEYS)


def an_async_task_that_catches_errors_reconnects():
    executor, connected, seen = new_executor(["a"]), queue.SimpleQueue(), set()

    @executor.task
    async def poll(_shard):
        while True:
            with contextlib.suppress(Error):
                (backend,) = await sync_to_async(execute)("SELECT pg_backend_pid()")
                if backend not in seen:
                    seen.add(backend)
                    connected.put(backend)
            await asyncio.sleep(0.1)

    with executor:
        first = take(connected, 1)
        end_other_connections()
        assert take(connected, 1) != first


def a_forked_child_can_query_asynchronously():
    def fork(key):
        child = multiprocessing.get_context("fork").Process(
            target=lambda: asyncio.run(sync_to_async(save)(key))
        )
        child.start()
        child.join(30)
        child.kill()
        return child.exitcode

    run_async_job(lambda _: asyncio.sleep(0))  # the kit checks the connections in asgiref's thread
    with running("job", fork, keys=["a"]) as results:
        assert results == {"a": 0}
    assert saved() == ["a"]


def a_generators_stop_reconnects():
    with running("generator", lambda _: saved(), save):
        end_other_connections()
    assert saved() == KEYS


def generators_in_one_thread_have_own_transactions():
    blocks = {key: transaction.atomic() for key in "abcdef"}

    def start(key):
        blocks[key].__enter__()
        save(key)

    def stop(key):
        transaction.set_rollback(key == "a")
        blocks[key].__exit__(None, None, None)

    with running("generator", start, stop, list(blocks), max_concurrent_callbacks=1):
        pass
    assert saved() == list("bcdef")


def a_stores_functions_reconnect():
    store = Stored(lambda *_: saved(), lambda _shard, key, _value: save(key))
    executor, loaded = new_executor(["a"]), queue.SimpleQueue()

    @executor.shard
    async def run(shard):
        async with store.open(shard), store.use(shard) as stored:
            loaded.put(True)
            yield
            stored.value = ["changed"]

    with executor:
        take(loaded, 1)
        end_other_connections()
    assert saved() == ["a"]


def the_threads_of_a_batch_close_their_connections():
    used = []

    def query(key):
        save(key)
        used.append(connection.connection)  # so that no garbage collection closes it

    with switchboard() as board:
        deliver(board, KEYS, query)
    deadline = time.monotonic() + TIMEOUT_S
    while not all(one.closed for one in used):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    assert saved() == KEYS


if __name__ == "__main__":
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "fence"}
    settings.configure(DATABASES={"default": database}, USE_TZ=True)
    django.setup()
    execute("DROP TABLE IF EXISTS saves; CREATE TABLE saves (key text)")
    globals()[sys.argv[1]](*sys.argv[2:])
