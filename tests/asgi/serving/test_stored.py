"""The middleware with `state=Stored(...)`, in workers that run in the test's process."""

import asyncio
import contextlib
import runpy
import sqlite3

import pytest
from fastapi import HTTPException

from shard_coordinator import SqlStore, Stored, shard_for
from shard_coordinator.asgi import Reject, ShardMiddleware, forwarding
from shard_coordinator.testing import LocalCluster
from tests.asgi.examples import write_examples
from tests.asgi.stored_app import build_app
from tests.asgi.workers import WebWorkers
from tests.client.handles import running_shard
from tests.waiting import until

FAILURES = {"gone": Reject(410, "Gone"), "denied": HTTPException(403), "broken": OSError("down")}


class Counts(dict):
    """The saved count of each key."""

    def __init__(self):
        self.loads, self.is_down = [], False

    def load(self, _shard, key):
        self.loads.append(key)
        if key in FAILURES:
            raise FAILURES[key]
        return {"count": self.get(key, 0)}

    def save(self, _shard, key, counter):
        if key == "unsaved" and self.is_down:
            raise OSError("down")
        self[key] = counter["count"]

    def delete(self, _shard, key):
        self.pop(key, None)


@pytest.fixture
def counts():
    return Counts()


async def start(workers, name, counts, *, idle_s=300, **options):
    app = build_app(name)
    state = app.state.store = Stored(counts.load, counts.save, delete=counts.delete, idle_s=idle_s)
    app.state.stored_keys = lambda: [
        e.key for cache in state._caches.values() for e in cache.memory.entries
    ]
    options |= workers.join_options(name)
    app.add_middleware(ShardMiddleware, key="/k/{key}", state=state, **options)
    await workers.serve(name, app)
    return app


async def status_of(workers, path, *, via):
    async with workers.http.post(workers.url(path, via=via)) as response:
        return response.status


@pytest.mark.heavy
@pytest.mark.parametrize("shard_count", [None, 1])
async def test_a_job_keeps_the_key_of_its_request_in_memory(
    workers: WebWorkers, counts, shard_count
):
    app = await start(workers, "a", counts, idle_s=0.1, shard_count=shard_count)
    await workers.post_json("/k/x/job", via="a")
    await workers.post_json("/k/y", via="a")
    # "y" was used later than "x", and is dropped.
    await until(lambda: app.state.stored_keys() == ["x"])
    app.state.job_may_end.set()
    await until(lambda: counts == {"x": 1, "y": 1})
    await until(lambda: not app.state.stored_keys())


async def test_only_a_delete_request_reaches_the_handler_of_an_unreadable_row(
    workers: WebWorkers, tmp_path
):
    def execute(statement):
        with contextlib.closing(sqlite3.connect(tmp_path / "db")) as database, database:
            database.execute(statement)

    app, options = build_app("a"), workers.join_options("a")
    store = SqlStore(tmp_path / "db", default={"count": 0}, timeout_s=120)
    app.add_middleware(ShardMiddleware, key="/k/{key}", state=store, **options)
    execute(store.schema)
    await workers.serve("a", app)
    for key in "xy":
        execute(f"INSERT INTO shard_state VALUES ('{options['namespace']}', '{key}', 1, 0, '')")  # noqa: S608
        assert await status_of(workers, f"/k/{key}/reset", via="a") == 503
    async with workers.http.delete(workers.url("/k/x", via="a")) as response:
        assert response.status == 200
    execute("""UPDATE shard_state SET value = '{"count": 7}'""")
    assert [(await workers.post_json(f"/k/{key}", via="a"))["count"] for key in "xy"] == [1, 8]


@pytest.mark.heavy
async def test_a_replaced_value_is_the_shard_state_of_all_open_requests(
    workers: WebWorkers, counts
):
    await start(workers, "a", counts)
    async with workers.open_websocket("/k/x/ws", via="a") as socket:
        assert await workers.post_json("/k/x/reset", via="a") == 51
        await socket.send_str("")
        assert await socket.receive_json() == 52
    await until(lambda: counts == {"x": 52})


@pytest.mark.heavy
@pytest.mark.parametrize("sender", ["with a Stored", "without one"])
@pytest.mark.parametrize("shard_count", [None, 1])
async def test_each_key_has_its_own_value_through_forwarding_and_an_exit(
    workers: WebWorkers, counts, shard_count, sender, monkeypatch
):
    if sender == "without one":  # the owner learns only the shard's name
        monkeypatch.setattr(forwarding, "_restore_record", lambda _: 0.0)
    await start(workers, "a", counts, shard_count=shard_count)
    for key in "xy":
        await workers.post_json(f"/k/{key}", via="a")
    await start(workers, "b", counts, shard_count=shard_count)
    response = await workers.post_json("/k/x?waits=1", via="b")
    assert (response, counts["x"]) == ({"key": "x", "count": 2, "worker": "a"}, 2)
    assert (await workers.post_json("/k/y", via="b"))["count"] == 2
    await workers.stop("a")
    assert await workers.post_json("/k/y", via="b") == {"key": "y", "count": 3, "worker": "b"}
    assert counts.loads == ["x", "y", "y"]


@pytest.mark.heavy
async def test_changes_of_threads_background_tasks_and_websockets_are_saved(
    workers: WebWorkers, counts, caplog
):
    await start(workers, "a", counts, shard_count=4)
    await workers.post_json("/k/x/in-thread", via="a")
    assert counts["x"] >= 1
    await until(lambda: counts["x"] == 2)
    async with workers.open_websocket("/k/x/ws", via="a") as socket:
        for count in (3, 4):
            await socket.send_str("")
            assert await socket.receive_json() == count
            await until(lambda count=count: counts["x"] == count)
    await status_of(workers, "/k/x/assign", via="a")
    await until(lambda: "assigning to `shard_state` saves nothing" in caplog.text)


@pytest.mark.heavy
async def test_keys_that_are_rejected_invalid_or_idle_leave_no_shard(workers: WebWorkers, counts):
    await start(workers, "a", counts, idle_s=0.5)
    paths = ["/k/gone", "/k/denied", "/k/broken", "/k/%00", "/k/x/unknown-route", "/k/y"]
    statuses = await asyncio.gather(*(status_of(workers, path, via="a") for path in paths))
    assert statuses == [410, 403, 503, 400, 404, 200]
    await until(lambda: not workers["a"].executor.running(), within_s=30)
    assert counts == {"y": 1}
    assert (await workers.post_json("/k/y", via="a"))["count"] == 2


async def test_a_worker_refuses_a_key_that_belongs_to_another_of_its_shards(
    workers: WebWorkers, counts
):
    key = next(key for key in "abcdefgh" if shard_for(key, 2) == "1")
    other = next(key for key in "abcdefgh" if shard_for(key, 2) == "0")
    await start(workers, "a", counts, shard_count=2)
    await workers.post_json(f"/k/{other}", via="a")
    await start(workers, "b", counts, shard_count=1)
    assert await status_of(workers, f"/k/{key}", via="b") == 503
    assert await status_of(workers, "/k/" + "x" * 257, via="b") == 400
    assert counts.loads == [other]


@pytest.mark.parametrize("shard_count", [None, 256])
async def test_a_handler_cannot_change_a_key_of_another_shard(
    workers: WebWorkers, counts, shard_count, caplog
):
    await start(workers, "a", counts, shard_count=shard_count)
    assert await workers.post_json("/k/ann/gift/ann:profile", via="a") == 1
    assert await status_of(workers, "/k/ann/gift/bob", via="a") == 500
    await workers.stop("a")
    assert counts == {"ann:profile": 1}
    assert "key 'bob' belongs to another shard" in caplog.text


async def test_a_deletion_makes_the_keys_websockets_reconnect(workers: WebWorkers, counts):
    await start(workers, "a", counts)
    await workers.post_json("/k/x?waits=1", via="a")
    async with workers.open_websocket("/k/x/ws", via="a") as socket:
        assert await status_of(workers, "/k/x/delete", via="a") == 200
        assert (await socket.receive()).data == 1012
    assert counts == {}
    assert (await workers.post_json("/k/x", via="a"))["count"] == 1


async def test_concurrent_def_handlers_are_saved_before_their_forwarded_responses(
    workers: WebWorkers, tmp_path
):
    async def add_marks(mark):
        await workers.post_json(f"/k/x/marks/{mark}", via="ab"[mark % 2])
        ((text,),) = query(tmp_path / "db", "SELECT value FROM shard_state")
        assert f'"second {mark}"' in text

    for name in "ab":
        app, store = build_app(name), SqlStore(tmp_path / "db", timeout_s=120)
        app.add_middleware(
            ShardMiddleware, key="/k/{key}", state=store, **workers.join_options(name)
        )
        await workers.serve(name, app)
    await asyncio.gather(*map(add_marks, range(60)))


@pytest.mark.heavy
@pytest.mark.parametrize("via", ["a", "b"])
async def test_a_change_that_cannot_be_saved_gets_the_frameworks_500(
    workers: WebWorkers, counts, via
):
    await start(workers, "a", counts)
    await workers.post_json("/k/x", via="a")
    await start(workers, "b", counts)
    assert await status_of(workers, "/k/x/assign", via=via) == 500


@pytest.mark.heavy
@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("is_outermost", [False, True])
async def test_a_save_that_times_out_gives_503_with_its_cause(
    workers: WebWorkers, counts, is_outermost, waits
):
    app, state = build_app("a"), Stored(counts.load, counts.save, timeout_s=2)
    options = {"key": "/k/{key}", "state": state, **workers.join_options("a")}
    if is_outermost:  # the framework then sends its own 500 first
        app = ShardMiddleware(app, **options)
    else:
        app.add_middleware(ShardMiddleware, **options)
    await workers.serve("a", app)

    async def is_loaded():
        return await status_of(workers, "/k/unsaved", via="a") == 200

    await until(is_loaded)
    counts.is_down = True
    async with workers.http.post(workers.url(f"/k/unsaved?{waits=}", via="a")) as response:
        assert (response.status, "Retry-After" in response.headers) == (503, False)
        assert "may still be saved" in await response.text()
    counts.is_down = False
    await until(lambda: counts == {"unsaved": 2})


@pytest.fixture
def example(tmp_path, monkeypatch):
    """Return a function that runs one file of docs/web/stored.md, and returns its globals."""
    write_examples("docs/web/stored.md", tmp_path)
    monkeypatch.chdir(tmp_path)
    return runpy.run_path


def query(file, sql):
    with contextlib.closing(sqlite3.connect(file)) as database, database:
        return database.execute(sql).fetchall()


async def test_the_manuals_carts(workers: WebWorkers, example, monkeypatch):
    monkeypatch.setenv("SHARDCTL_ENDPOINTS", ",".join(workers.endpoints))
    await workers.operator.create_namespace("carts", policy={"initial_hold_s": 0})
    await workers.cluster.close_claim_window("carts")
    await workers.serve("a", example("carts.py")["app"])
    assert (await workers.post_json("/carts/ann/items/tea", via="a"))["items"] == ["tea"]
    await workers.post_json("/carts/ann/order", via="a")
    saved = query("carts.db", "SELECT state_key, value FROM shard_state")
    assert saved == [("ann", '{"items":["tea"],"is_ordered":true}')]
    async with workers.http.delete(workers.url("/carts/ann", via="a")) as response:
        assert (response.status, query("carts.db", "SELECT * FROM shard_state")) == (200, [])
    await workers.stop("a")


async def test_the_manuals_polls(example):
    polls, shard = example("polls.py")["polls"], running_shard().shard
    for count in (1, 2):
        async with polls.open(shard), polls.use(shard) as poll:
            poll.value.votes[7] = poll.value.votes.get(7, 0) + 1
        assert poll.value.votes == {7: count}


async def test_the_manuals_tenants(example):
    names, shard = example("tenants.py"), running_shard().shard
    query("tenants.db", names["fence"].schema)
    query("tenants.db", "CREATE TABLE tenants AS SELECT 'acme' AS name, 5 AS credits")
    async with names["tenants"].open(shard):
        async with names["tenants"].use(shard, "acme") as tenant:
            tenant.value["credits"] -= 1
        with pytest.raises(Reject):
            await names["tenants"].use(shard, "unknown").__aenter__()
    assert query("tenants.db", "SELECT * FROM tenants") == [("acme", 4)]


async def test_the_manuals_accounts(example, monkeypatch):
    async with LocalCluster(namespace="accounts", shard_count=256) as cluster:
        monkeypatch.setenv("SHARDCTL_ENDPOINTS", cluster.url)
        names = example("accounts.py")
        async with names["executor"], cluster.router() as router:
            call = shard_for("ann", 256), names["deposit"], ("ann", 5)
            assert [await router.ask(*call) for _ in range(2)] == [5, 10]
    assert query("balances.db", "SELECT state_key, value FROM shard_state") == [("ann", "10")]
