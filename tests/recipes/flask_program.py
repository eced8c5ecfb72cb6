"""A `flask` command that enters executors, with Flask-SQLAlchemy on PostgreSQL."""

import asyncio
import contextlib
import contextvars
import logging.handlers
import queue
import sqlite3
import threading

import click
from flask import Flask, current_app, g
from flask_sqlalchemy import SQLAlchemy

from tests.recipes.programs import (
    KEYS,
    deliver,
    new_barrier,
    new_executor,
    run_async_job,
    running,
    switchboard,
    take,
)

app = Flask("shop")
app.config["SQLALCHEMY_DATABASE_URI"] = "postgresql+psycopg2://"
app.config["SQLALCHEMY_TRACK_MODIFICATIONS"] = False
app.config["SQLALCHEMY_ENGINE_OPTIONS"] = {"pool_timeout": 10}
db = SQLAlchemy(app)
region = contextvars.ContextVar("region")
closed = []
MANY = [str(number) for number in range(40)]  # the pool has 15 connections


class Entry(db.Model):
    key = db.Column(db.Text, primary_key=True)
    count = db.Column(db.Integer, default=0)


@app.teardown_appcontext
def close(_error):
    closed.extend(g.pop(name) for name in ("vendor", "tenant") if name in g)
    if "breaks_teardown" in g:
        raise OSError("expected")


def saved():
    db.session.rollback()
    return {entry.key: entry.count for entry in db.session.query(Entry)}


def begin(key):
    g.tenant = key
    db.session.add(Entry(key=key))
    db.session.flush()


def end(key):
    (db.session.rollback if key == "a" else db.session.commit)()
    db.session.query(Entry).all()  # only the teardown returns this connection
    return g.get("tenant"), g.vendor, region.get(), current_app.name


def assert_separate(results):
    assert results == {key: (key, "vendor", "eu", "shop") for key in KEYS}
    assert sorted(closed) == KEYS
    assert db.engine.pool.checkedout() == 0
    assert saved() == {"b": 0, "c": 0}


def tenants_have_own_transactions(kind):
    wait = new_barrier()

    def bill(key):
        begin(key)
        wait()
        return end(key)

    with running(kind, bill) as results:
        pass
    assert_separate(results)


def async_runs_have_own_transactions():
    barrier = asyncio.Barrier(len(KEYS))

    async def bill(key):
        begin(key)
        await barrier.wait()
        return await asyncio.to_thread(end, key)

    assert_separate(run_async_job(bill))


def more_async_runs_than_connections_can_read():
    barrier = asyncio.Barrier(len(MANY))

    async def read(_key):
        count = db.session.query(Entry).count()
        await barrier.wait()
        return count

    assert run_async_job(read, MANY, max_concurrent_jobs=40) == dict.fromkeys(MANY, 0)


@contextlib.contextmanager
def another_application(**engine_options):
    other = Flask("other")
    other.config["SQLALCHEMY_DATABASE_URI"] = app.config["SQLALCHEMY_DATABASE_URI"]
    session = SQLAlchemy(other, engine_options=engine_options).session
    with other.app_context():
        yield lambda statement: session.execute(db.text(statement)).scalar()


def async_runs_can_read_from_a_pool_that_the_code_limits():
    barrier = asyncio.Barrier(len(KEYS))

    async def read(_key):
        value = query("SELECT 1")
        await barrier.wait()
        return value

    with another_application(pool_size=2, max_overflow=0, pool_timeout=1) as query:
        assert run_async_job(read) == dict.fromkeys(KEYS, 1)


def the_error_of_a_held_session_names_the_remedy():
    def first_error(executor):
        handler = logging.handlers.QueueHandler(queue.SimpleQueue())
        handler.setLevel(logging.ERROR)
        logging.getLogger("shard_coordinator").addHandler(handler)
        may_end.clear()
        with executor:
            (record,) = take(handler.queue, 1)
            may_end.set()
        return record.getMessage()

    def hold_connection(_shard):
        query("SELECT 1")
        may_end.wait(60)

    async def hold_lock(_shard):
        query("SELECT pg_advisory_xact_lock(1)")
        await asyncio.to_thread(may_end.wait, 60)

    may_end, remedy = threading.Event(), "Call `db.session.commit()`"
    with another_application(pool_size=1, max_overflow=0, pool_timeout=1) as query:
        (executor := new_executor()).task(hold_connection)
        assert remedy in first_error(executor)
    with another_application(connect_args={"options": "-c lock_timeout=100"}) as query:
        (executor := new_executor()).job(every=10**7)(hold_lock)
        assert remedy in first_error(executor)
        (executor := new_executor()).task(lambda _: query("SELECT 1 / 0"))
        assert remedy not in first_error(executor)


def more_tasks_than_connections_can_read():
    with running("task", lambda _: db.session.query(Entry).count(), keys=MANY) as results:
        assert results == dict.fromkeys(MANY, 0)


def a_waiting_task_keeps_a_transaction_that_it_needs():
    def is_kept(work):
        executor, results = new_executor(["a"]), queue.SimpleQueue()

        @executor.task
        def task(shard):
            work()
            shard.wait_for_stop(0.01)
            results.put(db.session().in_transaction())
            shard.wait_for_stop()

        with executor:
            return take(results, 1)[0]

    def execute(statement):
        return lambda: db.session.execute(db.text(statement))

    assert is_kept(execute("SELECT 1"))
    with contextlib.ExitStack() as others:
        for _ in range(14):
            others.enter_context(db.engine.connect())
        assert not is_kept(execute("SELECT 1"))
        assert is_kept(execute("INSERT INTO entry VALUES ('a', 0) RETURNING key"))
        assert is_kept(execute("SELECT pg_advisory_xact_lock(1)"))
        assert is_kept(execute("SET LOCAL lock_timeout = 1000"))
        assert is_kept(lambda: db.session.query(Entry).with_for_update().all())
        assert is_kept(lambda: list(db.session.query(Entry).yield_per(10)))


def a_stop_can_roll_back_sql_that_returned_rows():
    def insert(key):
        db.session.execute(db.text("INSERT INTO entry VALUES (:k, 0) RETURNING key"), {"k": key})

    with running("generator", insert, end):
        pass
    assert saved() == {"b": 0, "c": 0}


def a_change_to_an_object_of_the_command_is_reported():
    log = logging.handlers.BufferingHandler(100)
    logging.getLogger("shard_coordinator.callbacks").addHandler(log)
    db.session.add(entry := Entry(key="a"))
    db.session.commit()
    with running("job", lambda _: entry.count, keys=["a"]):
        pass
    assert not log.buffer
    with running("job", lambda _: setattr(entry, "count", 1)):
        pass
    assert {one.getMessage().split()[0] for one in log.buffer} == {"flask_changes_not_saved"}


def runs_in_one_slot_leave_the_session_of_the_command_alone():
    db.session.add(entry := Entry(key="a"))
    db.session.commit()
    entry.count = 1
    with running("job", lambda _: db.session.close(), max_concurrent_jobs=1):
        pass
    db.session.commit()
    assert saved() == {"a": 1}


def a_stop_saves_what_its_start_has_loaded(kind):
    db.session.add_all(Entry(key=key) for key in MANY)
    db.session.commit()
    entries = {}

    def load(key):
        entries[key] = db.session.get(Entry, key)

    with running(kind, load, lambda _: db.session.commit(), MANY):
        for entry in entries.values():
            entry.count += 1
    assert saved() == dict.fromkeys(MANY, 1)


def a_stop_ends_the_transaction_of_its_start(kind):
    with running(kind, begin, end, max_concurrent_callbacks=1):
        assert saved() == {}
    assert saved() == {"b": 0, "c": 0}


def a_connection_in_g_is_not_shared_if_the_program_can_open_one():
    def get_db(_key):
        if "db" not in g:
            g.db = sqlite3.connect(":memory:")
        return g.db

    outer = get_db(None)
    with running("job", get_db) as results:
        assert len({outer, *results.values()}) == 4
    with running("job", lambda _: g.db) as results:
        assert set(results.values()) == {outer}


def a_failed_teardown_leaks_no_connection():
    def read(key):
        g.breaks_teardown = True
        end(key)

    with running("job", read):
        pass
    assert db.engine.pool.checkedout() == 0


def each_read_of_the_keys_has_a_new_session():
    sessions = queue.SimpleQueue()

    def tenants():
        sessions.put(db.session())
        return db.session.query(Entry.key)

    with new_executor(tenants, keys_interval_s=1, on_start=str, on_stop=str):
        assert len({db.session(), *take(sessions, 2)}) == 3


def the_handlers_of_a_batch_lose_no_row(end):
    def add(key):
        g.key = key
        db.session.add(Entry(key=key))
        assert g.key == key  # after the wait for its turn
        if end != "nothing":
            getattr(db.session, end)()

    with switchboard() as board:
        deliver(board, MANY, add)
    db.session.commit()
    assert saved().keys() == set(MANY)


@app.cli.command("check")
@click.argument("name")
@click.argument("args", nargs=-1)
def check(name, args):
    db.drop_all()
    db.create_all()
    g.vendor = "vendor"
    region.set("eu")
    globals()[name](*args)
