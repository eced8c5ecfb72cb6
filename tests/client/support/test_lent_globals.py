"""The functions of a blocking batch share Flask's `g` with their caller, but keep their tenant."""

import contextvars
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor

import flask
import pytest
from flask import g

from shard_coordinator._support.frameworks.calls import lend_state
from tests.waiting import PATIENCE_S


@pytest.fixture
def closed():
    """Enter an application context, and yield the connections that teardowns have closed."""
    app, closed = flask.Flask("program"), []

    @app.teardown_appcontext
    def close_db(_error):
        if (db := g.pop("db", None)) is not None:
            db.close()
            closed.append(db)

    with app.app_context():
        yield closed


def in_threads(function, count=3):
    with lend_state() as call, ThreadPoolExecutor(count) as pool:
        calls = [
            pool.submit(contextvars.copy_context().run, call, lambda n=n: function(n))
            for n in range(count)
        ]
        return [one.result() for one in calls]


@pytest.mark.usefixtures("closed")
def test_the_caller_gets_results_and_counters():
    g.count, g.token = 0, "old"
    lock, round_ends = threading.Lock(), threading.Barrier(3, timeout=PATIENCE_S)

    def send(number):
        g.setdefault("audit", []).append(number)
        g.pop("token", None)
        g.has_sent = True
        for _ in range(2):
            with lock:
                g.count += 1
            round_ends.wait()

    in_threads(send)
    assert (sorted(g.audit), g.count, g.has_sent, "token" in g) == ([0, 1, 2], 6, True, False)


@pytest.mark.usefixtures("closed")
def test_a_function_reads_back_its_own_tenant():
    all_assigned = threading.Barrier(3, timeout=PATIENCE_S)

    def handle(number):
        g.tenant = number
        all_assigned.wait()
        tenants = g.tenant, g.get("tenant")
        del g.tenant
        return tenants

    assert in_threads(handle) == [(0, 0), (1, 1), (2, 2)]


def test_the_caller_can_commit_a_connection_that_a_function_has_opened(closed, tmp_path):
    lock = threading.Lock()

    def get_db():
        if "db" not in g:
            g.db = sqlite3.connect(tmp_path / "rows.db", check_same_thread=False)
            g.db.execute("CREATE TABLE IF NOT EXISTS rows (id)")
        return g.db

    def add(number):
        with lock:
            get_db().execute("INSERT INTO rows VALUES (?)", [number])

    in_threads(add)
    get_db().commit()
    assert (get_db().execute("SELECT count(*) FROM rows").fetchone(), closed) == ((3,), [])


@pytest.mark.parametrize(("check_same_thread", "own_count"), [(True, 3), (False, 2)])
def test_a_connection_that_the_caller_cannot_take_is_closed(closed, check_same_thread, own_count):
    all_here = threading.Barrier(3, timeout=PATIENCE_S)

    def use(_number):
        assert "db" not in g
        all_here.wait()
        g.db = db = sqlite3.connect(":memory:", check_same_thread=check_same_thread)
        all_here.wait()
        return g.db is db

    assert in_threads(use) == [True] * 3
    assert (len(closed), "db" in g) == (own_count, not check_same_thread)


def test_the_teardown_and_the_signals_come_once_for_the_caller():
    app, events = flask.Flask("program"), []
    app.teardown_appcontext(lambda _error: events.append(g.get("lock")))

    def note_push(_app):
        events.append("pushed")

    with flask.appcontext_pushed.connected_to(note_push, app), app.test_request_context("/a"):
        g.lock = "released"
        assert in_threads(lambda _number: flask.request.path) == ["/a"] * 3
    assert events == ["pushed", "released"]
