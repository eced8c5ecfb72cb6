"""A `flask` command with Flask-SQLAlchemy-Lite on PostgreSQL. It has used its own session."""

import asyncio
import contextlib
import logging.handlers
import queue
import sqlite3
import threading
import time

import click
from flask import Flask, g
from flask_sqlalchemy_lite import SQLAlchemy
from sqlalchemy import exc, orm, select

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
app.config["SQLALCHEMY_ENGINES"] = {
    "default": {"url": "postgresql+psycopg2://", "pool_timeout": 10}
}
app.config["SQLALCHEMY_ASYNC_ENGINES"] = {"default": "postgresql+asyncpg://"}
db = SQLAlchemy(app)
log = logging.handlers.BufferingHandler(1000)
MANY = [str(number) for number in range(40)]  # the pool has 15 connections


class Base(orm.DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "lite_entry"
    key: orm.Mapped[str] = orm.mapped_column(primary_key=True)
    count: orm.Mapped[int] = orm.mapped_column(default=0)


@app.teardown_appcontext
def close(_error):
    if "breaks_teardown" in g:
        raise OSError("expected")


def saved():
    with db.sessionmaker() as session:
        return {entry.key: entry.count for entry in session.scalars(select(Entry))}


def logged():
    return {record.getMessage().split()[0] for record in log.buffer}


def begin(session, key):
    session.add(Entry(key=key))
    session.flush()


def end(session, key):
    """Tenant `a` fails before its commit."""
    if key != "a":
        session.commit()


def read(_key):
    return db.session.query(Entry).count()


def tenants_have_own_transactions(kind, session_of=lambda: db.session):
    wait, own = new_barrier(), session_of()

    def bill(key):
        begin(session_of(), key)
        wait()
        end(session_of(), key)
        return session_of()

    with running(kind, bill) as results:
        pass
    assert len({own, *results.values()}) == 4
    assert session_of() is own
    assert db.engine.pool.checkedout() == 0
    assert saved() == {"b": 0, "c": 0}
    assert not logged()


def named_sessions_are_separate_too():
    tenants_have_own_transactions("job", lambda: db.get_session("reports"))


def async_runs_have_own_transactions():
    barrier = asyncio.Barrier(len(KEYS))

    async def bill(key):
        begin(db.session, key)
        await barrier.wait()
        end(db.session, key)

    run_async_job(bill)
    assert saved() == {"b": 0, "c": 0}


def async_runs_have_own_async_sessions():
    async def session(_key):
        return db.async_session

    own = db.async_session
    for slots in (3, 40):
        assert len({own, *run_async_job(session, max_concurrent_jobs=slots).values()}) == 4


def more_async_runs_than_connections_can_read():
    barrier = asyncio.Barrier(len(MANY))

    async def read_and_wait(key):
        count = read(key)
        await barrier.wait()
        return count

    assert run_async_job(read_and_wait, MANY, max_concurrent_jobs=40) == dict.fromkeys(MANY, 0)
    assert logged() == {"flask_session_shared"}


def more_tasks_than_connections_can_read():
    with running("task", read, keys=MANY) as results:
        assert results == dict.fromkeys(MANY, 0)


def more_tasks_than_connections_can_sleep():
    executor, lock, finished = new_executor(MANY), threading.Lock(), queue.SimpleQueue()

    @executor.task
    def count(shard):
        entry = Entry(key=shard.key, count=0)
        while not shard.wait_for_stop(0):
            with lock:
                db.session.add(entry)
                entry.count += 1
                db.session.commit()
                if entry.count == 3:  # this read takes a connection again
                    finished.put(shard.key)
            time.sleep(0.05)

    with executor:
        assert set(take(finished, len(MANY))) == set(MANY)
    assert min(saved().values()) >= 3


def a_check_ends_only_a_read_that_the_command_would_have_shared():
    def is_kept(work):
        executor, results = new_executor(["a"]), queue.SimpleQueue()

        @executor.task
        def task(shard):
            work("a")
            shard.wait_for_stop(0)
            results.put(db.session.in_transaction())
            shard.wait_for_stop()

        with executor:
            return take(results, 1)[0]

    assert is_kept(read)
    with contextlib.ExitStack() as others:
        for _ in range(14):
            others.enter_context(db.engine.connect())
        assert not is_kept(read)
        assert is_kept(lambda key: begin(db.session, key))
        with app.app_context():  # a command that has not used its session
            assert is_kept(read)


def a_timeout_of_the_pool_is_explained():
    executor, restarts = new_executor(["a"]), queue.SimpleQueue()

    @executor.task
    def task(_shard):
        restarts.put(None)
        raise exc.TimeoutError

    with executor:
        take(restarts, 2)
    assert "flask_pool_exhausted" in logged()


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
    assert db.engine.pool.checkedout() == 0


def a_change_to_an_object_of_the_command_is_reported():
    db.session.add(entry := Entry(key="a"))
    db.session.commit()
    with running("job", lambda _: entry.count, keys=["a"]):
        pass
    assert not logged()
    with running("job", lambda _: setattr(entry, "count", 1)):
        pass
    assert logged() == {"flask_changes_not_saved"}


def a_failed_teardown_leaks_no_connection():
    def read_and_break(key):
        g.breaks_teardown = True
        read(key)
        return db.session  # so that the garbage collector does not return the connection

    with running("job", read_and_break) as sessions:
        pass
    assert not any(session.in_transaction() for session in sessions.values())


def dicts_with_other_contents_are_shared():
    values = {
        "cache": {},
        "_settings": {"currency": "EUR"},
        "services": {"default": db.sessionmaker(), "vendor": object()},
        "factories": {"default": db.sessionmaker, "class": orm.Session},
    }
    vars(g).update(values)

    def shared_names(_key):
        return [name for name, value in values.items() if g.setdefault(name, None) is value]

    with running("job", shared_names) as results:
        assert results == {key: list(values) for key in KEYS}
    assert not logged()


def a_dict_with_a_session_for_each_tenant_is_still_found():
    sessions = {key: db.sessionmaker() for key in KEYS}
    g.sessions = g._sessions = sessions
    wait = new_barrier()

    def bill(key):
        assert g.sessions is g._sessions is g.get("sessions") is sessions
        begin(g.sessions[key], key)
        wait()
        end(g.sessions[key], key)

    with running("job", bill):
        pass
    assert saved() == {"b": 0, "c": 0}
    assert sessions["a"].in_transaction()  # no teardown has closed it
    assert not logged()


def a_dict_of_connections_is_not_shared_if_the_program_can_open_them():
    def get_db(_key):
        return g.setdefault("connections", {}).setdefault("main", sqlite3.connect(":memory:"))

    outer = get_db(None)
    with running("job", get_db) as results:
        assert len({outer, *results.values()}) == 4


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
    Base.metadata.drop_all(db.engine)
    Base.metadata.create_all(db.engine)
    read(None)
    db.session.commit()
    logging.getLogger("shard_coordinator.callbacks").addHandler(log)
    logging.getLogger("shard_coordinator.callbacks").setLevel(logging.INFO)
    globals()[name](*args)
