"""Which states can have `once`, who can send, and what the executor checks at its start."""

import asyncio
import types

import psycopg
import pytest

from shard_coordinator import CallFailed, Executor, Method, SqlStore, Stored
from shard_coordinator.fencing import SqlFence
from shard_coordinator.stored.database import databases
from tests.client.fencing.databases import run_on_databases
from tests.client.once.bank import Work, plain, read, send, work


async def generator(_shard):
    yield {}


@pytest.mark.parametrize(
    ("state", "text"),
    [
        (None, "there is no `state`"),
        (generator, "pass its store as `store`"),
        (Stored(lambda *_: {}, lambda *_: None), "a Stored with your own functions"),
        (SqlStore("sqlite:///x", default=set, encode=sorted, decode=set), "pass `protect="),
    ],
    ids=["none", "generator", "functions", "encode"],
)
def test_a_state_that_cannot_keep_receipts_is_refused_by_name(state, text):
    executor = Executor("http://127.0.0.1:1", namespace="n", state=state)
    with pytest.raises(TypeError, match=text):
        executor.serve(work)(lambda _shard, _request: [])


async def serve_generator(bank, make_state, stored_of):
    store = bank.store()

    async def open_account(shard):
        async with store.open(shard), store.use(shard) as stored:
            yield make_state(stored)

    executor = bank.cluster.executor("a", state=open_account, store=store, idle_timeout_s=1)

    @executor.serve(work)
    async def on_work(shard, request, state):
        stored = stored_of(state)
        return await bank.handle(shard, request, state if stored is None else stored.value, stored)

    await bank.enter(executor)


async def test_a_generator_around_the_store_receives_even_while_no_shard_runs(bank):
    await serve_generator(bank, lambda stored: {"stored": stored}, lambda state: state["stored"])
    for _ in range(2):
        assert await bank.ask("ann", "x", send("bob", "y", after=20), id=1) == ["x"]
    await bank.cluster.until(lambda: not bank.cluster.owners(), within_s=15)
    await bank.delivered()
    assert bank.saved("bob") == ["y"]
    await bank.ask("bob", delete=True)
    assert await bank.ask("bob", "new") == ["new"]


async def test_a_generator_may_yield_the_value_itself(bank):
    await serve_generator(bank, lambda stored: stored.value, lambda _state: None)
    bank.errors["bad"] = KeyError
    with pytest.raises(CallFailed):
        await bank.ask("ann", "bad")
    assert await bank.ask("ann", "x") == ["x"] == bank.saved("ann")


@pytest.mark.parametrize(
    "make_state",
    [lambda stored: types.SimpleNamespace(log=stored.value.log), lambda stored: [stored.value]],
    ids=["part", "whole"],
)
async def test_a_state_that_would_bypass_the_transaction_is_refused(bank, make_state):
    await serve_generator(bank, make_state, lambda _state: None)
    with pytest.raises(CallFailed, match="let it keep `stored`"):
        await bank.ask("ann", "x")


async def test_a_task_and_a_job_in_a_thread_can_send(bank):
    await bank.add()
    await bank.cluster.create_namespace("senders")
    executor = bank.cluster.executor("s", namespace="senders", state=bank.store())

    @executor.task
    async def task(_shard, stored):
        async with stored.transaction():
            stored.send("bob", work, Work("task"), namespace="test")
        await asyncio.Future()

    @executor.job(every=20)
    def job(_shard, stored):
        with stored.transaction():
            stored.send("bob", work, Work("job"), namespace="test")

    await bank.enter(executor)
    await bank.cluster.declare("one", namespace="senders")
    await bank.cluster.until(lambda: sorted(bank.saved("bob") or []) == ["job", "task"])


async def test_another_key_that_the_handler_has_changed_is_saved_before_its_receipt(bank):
    rows, is_up, other = {}, asyncio.Event(), Method[None, None]("other", once=True)

    async def save(_shard, key, value):
        await is_up.wait()
        rows[key] = value

    store, executor = Stored(lambda *_: [], save), bank.executor()

    @executor.task
    async def open_store(shard):
        async with store.open(shard):
            await asyncio.Future()

    @executor.serve(other)
    async def on_other(shard, _request):
        async with store.use(shard) as stored:
            stored.value.append("x")

    await bank.enter(executor)
    await bank.ask("ann", method=plain)
    call = asyncio.create_task(bank.router.ask("ann", other, None))
    await bank.cluster.advance(5)
    receipts = bank.column("id", "shard_receipt")
    is_up.set()
    await call
    assert (receipts, rows) == ([], {"ann": ["x"]})


@pytest.mark.parametrize("kind", ["sqlite"])
async def test_a_program_without_once_has_no_statement_about_notes(bank, monkeypatch):
    statements, run = [], databases._Sqlite._run
    monkeypatch.setattr(
        databases._Sqlite,
        "_run",
        lambda self, sql, *rest, **options: (
            statements.append(sql) or run(self, sql, *rest, **options)
        ),
    )
    executor = bank.cluster.executor("a", state=bank.store())
    executor.serve(plain)(bank.handle)
    await bank.enter(executor)
    await bank.ask("ann", "x", method=plain)
    await bank.ask("ann", delete=True, method=plain)
    await bank.cluster.advance(70)
    assert statements
    assert [one for one in statements if "shard_receipt" in one or "shard_message" in one] == []


@run_on_databases("postgresql")
async def test_a_missing_grant_stops_the_start_and_fails_only_a_senders_transaction(bank):
    def store():
        return bank.store(url=bank.url.replace("//fence:", "//app:"))

    password = psycopg.sql.quote(bank.db.login["password"])
    for statement in (
        *(store().schema, SqlFence().schema, *store().once_schemas),
        f"CREATE ROLE app LOGIN PASSWORD {password}",
        "GRANT ALL ON shard_state, shard_fence, shard_receipt TO app",
        "GRANT SELECT, INSERT, DELETE ON shard_message TO app",
    ):
        bank.db.execute(statement)
    with pytest.raises(PermissionError, match="UPDATE and DELETE on both"):
        await bank.add(state=store())
    executor = bank.cluster.executor("b", state=store())
    executor.serve(read)(bank.read)

    @executor.serve(plain)
    async def on_plain(shard, request, stored):
        async with stored.transaction() as account:
            return await bank.handle(shard, request, account, stored)

    await bank.enter(executor)
    with pytest.raises(CallFailed, match="UPDATE and DELETE on both"):
        await bank.ask("ann", "x", send("bob", "y"), method=plain)
    assert await bank.ask("ann", "z", method=plain) == ["z"]
