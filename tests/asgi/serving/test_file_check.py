"""A worker whose SQLite file is not the database of the serving workers takes no keys."""

import asyncio
import contextlib
import sqlite3

import pytest
from fastapi import FastAPI, Request

from shard_coordinator import SqlStore
from shard_coordinator.asgi import ShardMiddleware, incoming
from shard_coordinator.asgi.link.members import Members
from shard_coordinator.asgi.serving import file_check
from shard_coordinator.asgi.serving.file_check import deciding_answer
from shard_coordinator.executor import file_verdict
from shard_coordinator.executor.file_verdict import Answer, Stage
from shard_coordinator.link.channels import Kind
from shard_coordinator.link.control import Control
from shard_coordinator.stored.database.marks import Marks
from tests.asgi.stored_app import build_app
from tests.asgi.workers import executor_name
from tests.client.cluster import NAMESPACE
from tests.waiting import until

REFUSED, UNDECIDED, SERVING, SETTLED = Stage


@pytest.fixture(autouse=True)
def patient_check(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(file_check, "_RETRY_S", 0.05)
    for name in ("_ANSWER_S", "_UNDECIDED_S"):
        monkeypatch.setattr(file_check, name, 60)
    monkeypatch.setattr(file_verdict, "_RESTART_S", 60)


async def start(workers, name, file, **options):
    app, state = build_app(name), SqlStore(file, default={"count": 0})
    options |= workers.join_options(name)
    app.add_middleware(ShardMiddleware, key="/k/{key}", state=state, ready_path="/ready", **options)
    await workers.serve(name, app)


async def count(workers, key, *, via):
    response = await workers.post_json(f"/k/{key}", via=via)
    return response["worker"], response["count"]


async def view_of(workers, name):
    return await workers.operator.executor(NAMESPACE, executor_name(name))


def is_settled(workers, name):
    return workers[name].shards.file_check._stage is Stage.SETTLED


@pytest.mark.heavy
async def test_a_worker_whose_generator_opens_its_own_file_forwards_the_key(workers, caplog):
    async def serve(name):
        async def state(shard):
            async with store.open(shard), store.use(shard) as stored:
                yield stored.value

        app, store = FastAPI(), SqlStore(f"{name}.db", default={"count": 0})

        @app.post("/k/{key}")
        async def add(request: Request, key: str):
            request.state.shard_state["count"] += 1
            return {"worker": name, "key": key} | request.state.shard_state

        app.add_middleware(
            ShardMiddleware, key="/k/{key}", state=state, **workers.join_options(name)
        )
        await workers.serve(name, app)

    await serve("a")
    assert await count(workers, "k", via="a") == ("a", 1)
    await serve("b")
    await workers.operator.move_shard(NAMESPACE, "k", executor_name("b"), reason="test")
    await until(lambda: "store_not_shared" in caplog.text)
    assert not workers["b"].is_ready
    assert await count(workers, "k", via="b") == ("a", 2)


def connect(file):
    return contextlib.closing(sqlite3.connect(file, isolation_level=None))


@pytest.mark.heavy
@pytest.mark.parametrize("is_cloned", [False, True])
async def test_a_worker_with_its_own_file_takes_no_keys_and_says_why(workers, is_cloned, caplog):
    async def is_closed():
        return (await view_of(workers, "b")).leaving

    await start(workers, "a", "a.db")
    await count(workers, "k", via="a")
    if is_cloned:
        with connect("a.db") as source, connect("b.db") as copy:
            source.backup(copy)
    await start(workers, "b", "b.db")
    response = await workers.get("/ready", via="b")
    assert response.status == 503
    assert "SQLite file" in await response.text()
    assert "store_not_shared" in caplog.text
    await until(is_closed)
    assert await count(workers, "k", via="b") == ("a", 2)
    assert {await count(workers, key, via="b") for key in range(8)} == {("a", 1)}
    assert workers["a"].is_ready


async def test_a_shard_that_arrives_before_the_decision_serves_no_request(workers, monkeypatch):
    async def has_mark_later(marks, mark):
        await may_answer.wait()
        return await has_mark(marks, mark)

    await start(workers, "a", "a.db")
    await count(workers, "k", via="a")
    may_answer, has_mark = asyncio.Event(), Marks.has
    monkeypatch.setattr(Marks, "has", has_mark_later)
    starting = asyncio.create_task(start(workers, "b", "b.db"))
    await until(lambda: executor_name("b") in workers["a"].router.executors())
    await workers.begin_handoff("k", to="b")
    await until(workers["b"].shards.running)
    counting = asyncio.create_task(count(workers, "k", via="a"))
    await asyncio.wait([counting], timeout=0.5)
    may_answer.set()
    await starting
    assert await counting == ("a", 2)


@pytest.mark.heavy
async def test_workers_that_reach_one_file_by_other_paths_serve_and_leave_no_mark(
    workers, tmp_path, caplog
):
    (tmp_path / "folder").symlink_to(tmp_path)
    (tmp_path / "link.db").symlink_to("a.db")
    files = {"a": "a.db", "b": "folder/a.db", "c": "link.db", "d": tmp_path / "a.db"}
    await asyncio.gather(*(start(workers, name, file) for name, file in files.items()))
    assert all(workers[name].is_ready for name in files)
    await until(lambda: all(is_settled(workers, name) for name in files))
    with connect("a.db") as database:
        await until(lambda: not database.execute("SELECT * FROM shard_fence").fetchall())
    assert "store_not_shared" not in caplog.text


@pytest.mark.heavy
async def test_of_two_machines_that_start_together_exactly_one_serves(workers):
    def ready():
        return {name for name in names if workers[name].is_ready}

    names = ["a1", "b1", "a2", "b2"]
    await asyncio.gather(*(start(workers, name, f"{name[0]}.db") for name in names))
    await until(lambda: len(ready()) >= 2)
    assert ready() in ({"a1", "a2"}, {"b1", "b2"})


async def test_a_worker_waits_for_one_that_does_not_know_of_its_join_yet(workers, monkeypatch):
    async def find_later(members, name, is_proven):
        callers.append(name)
        return await find(members, name, is_proven) if callers.count(name) > 3 else None

    await start(workers, "a", "a.db")
    callers, find = [], Members.find
    monkeypatch.setattr(Members, "find", find_later)
    await start(workers, "b", "b.db")
    assert not workers["b"].is_ready


async def test_a_worker_waits_for_the_decision_of_the_one_that_it_follows(workers, monkeypatch):
    async def answer_as_planned(_check, _question):
        return Kind.END, planned.pop(0) if len(planned) > 1 else planned[0]

    def rank_last(answers, stage, _address):
        return deciding_answer(answers, stage, "")

    await start(workers, "a", "a.db")
    planned = [(int(UNDECIDED), True), (int(SETTLED), False)]  # a third worker has gone ahead
    monkeypatch.setattr(file_check.FileCheck, "answer", answer_as_planned)
    monkeypatch.setattr(file_check, "deciding_answer", rank_last)
    await start(workers, "b", "a.db")
    assert not workers["b"].is_ready


@pytest.mark.heavy
async def test_a_refusal_outlasts_a_restart_but_not_the_end_of_the_others(workers, monkeypatch):
    await start(workers, "a", "a.db")
    await count(workers, "k", via="a")
    await start(workers, "b", "b.db")
    await workers.stop("a")
    await asyncio.sleep(10 * file_check._RETRY_S)
    await start(workers, "a", "a.db")
    assert (workers["a"].is_ready, workers["b"].is_ready) == (True, False)
    assert await count(workers, "k", via="b") == ("a", 2)
    await workers.stop("a")
    monkeypatch.setattr(file_verdict, "_RESTART_S", 0)
    await until(lambda: workers["b"].is_ready)
    assert await count(workers, "new", via="b") == ("b", 1)


async def test_a_worker_that_does_not_know_the_question_refuses_nobody(workers, monkeypatch):
    monkeypatch.delitem(incoming._CONTROLS, Control.HAS_MARK)
    await start(workers, "a", "a.db")
    await start(workers, "b", "a.db")
    assert is_settled(workers, "b")


async def test_pools_may_have_a_file_each(workers):
    await start(workers, "a", "a.db", labels={"region": "eu"})
    await start(workers, "b", "b.db", labels={"region": "us"})
    assert workers["b"].is_ready


@pytest.mark.heavy
@pytest.mark.parametrize("file", ["a.db", "b.db"])
@pytest.mark.parametrize("failing", ["has", "written"])
async def test_an_error_is_no_evidence_and_the_check_goes_on(workers, monkeypatch, file, failing):
    def fail(*_):
        raise OSError("disk I/O error")

    await start(workers, "a", "a.db")
    with monkeypatch.context() as patched:
        patched.setattr(file_check, "_UNDECIDED_S", 0.2)
        patched.setattr(Marks, failing, fail)
        await start(workers, "b", file)
        assert workers["b"].is_ready
    await until(lambda: is_settled(workers, "b") or workers["b"].refusal)
    assert workers["b"].is_ready == (file == "a.db")


@pytest.mark.parametrize(
    ("stage", "answers", "deciding"),
    [
        (UNDECIDED, [(UNDECIDED, False, "a"), (REFUSED, False, "z")], None),
        (UNDECIDED, [(UNDECIDED, True, "y"), (UNDECIDED, False, "z")], "z"),
        (UNDECIDED, [(UNDECIDED, True, "z"), (SERVING, False, "a")], "a"),
        (UNDECIDED, [(SETTLED, False, "z"), (SETTLED, True, "a")], "a"),
        (SERVING, [(UNDECIDED, False, "z")], None),
        (REFUSED, [(REFUSED, True, "z")], None),
    ],
)
def test_whom_the_worker_at_address_m_follows(stage, answers, deciding):
    answer = deciding_answer([Answer(*one) for one in answers], stage, "m")
    assert (answer and answer.address) == deciding
