"""A deletion erases its key, and a restore takes a key back together with its notes."""

import asyncio
import logging

import pytest

from shard_coordinator import CallFailed, Method
from shard_coordinator.stored.database.sql import SqlBackend
from tests.client.once.bank import Send, Work, on_all_databases, plain, send, work


@on_all_databases
@pytest.mark.parametrize("method", [work, plain], ids=["once", "plain"])
async def test_it_removes_timers_and_answers_but_no_id_and_no_message_to_another_key(bank, method):
    await bank.add()
    sends = send("ann", "timer", after=5), send("bob", "credit", after=5)
    await bank.ask("ann", "address", *sends, id=1)
    await bank.ask("ann", delete=True, method=method)
    with pytest.raises(CallFailed, match="answer was deleted"):
        await bank.ask("ann", "address", *sends, id=1)
    await bank.delivered()
    assert (bank.saved("ann"), bank.saved("bob")) == (None, ["credit"])
    assert bank.runs["address"] == 1


async def test_a_deletion_outside_a_transaction_removes_its_timers(bank):
    await bank.add()
    await bank.ask("ann", "address", send("ann", "timer", after=5))
    await bank.ask("ann", delete=True, method=plain)
    assert bank.column("id") == []


@on_all_databases
async def test_a_repeated_deletion_gets_its_answer_and_deletes_nothing(bank, caplog):
    await bank.add()
    await bank.ask("ann", "1")
    for key, answer in ("ann", ["1"]), ("new", []):
        assert await bank.ask(key, delete=True, id=1) == answer
        await bank.ask(key, "2")
        assert await bank.ask(key, delete=True, id=1) == answer
        assert bank.saved(key) == ["2"]
    events = {one.message.split()[0] for one in caplog.records if one.levelno >= logging.WARNING}
    assert events <= {"commits_not_durable"}  # of the tests' servers


async def test_a_timer_can_delete_its_key_before_other_keys_messages(bank):
    await bank.add()
    await bank.ask(
        "ann", "old", Send("ann", Work(delete=True), after=2), send("ann", "own", after=2)
    )
    await bank.ask("bob", "", send("ann", "credit", after=2))
    await bank.delivered()
    assert bank.saved("ann") == ["credit"]


async def test_an_error_undoes_a_deletion(bank):
    await bank.add()
    await bank.ask("ann", "1", send("ann", "timer", after=5))
    bank.errors["x"] = KeyError
    with pytest.raises(CallFailed):
        await bank.ask("ann", "x", delete=True)
    await bank.delivered()
    assert bank.saved("ann") == ["1", "timer"]


@on_all_databases
async def test_a_change_after_a_deletion_begins_a_new_value(bank):
    executor, reset = bank.executor(), Method[None, None]("reset", once=True)

    @executor.serve(reset)
    async def on_reset(shard, _request, stored):
        await stored.delete()
        stored.value.log.append("welcome")
        stored.send(shard.key, work, Work("new timer"), after=5)

    await bank.enter(executor)
    await bank.ask("ann", "old", send("ann", "old timer", after=5))
    await bank.router.ask("ann", reset, None)
    await bank.delivered()
    assert bank.saved("ann") == ["welcome", "new timer"]


@pytest.mark.parametrize("has_once", [True, False])
async def test_a_transaction_can_send_after_its_deletion(bank, has_once):
    executor = bank.executor() if has_once else bank.cluster.executor("a", state=bank.store())

    @executor.serve(close := Method[str, None]("close"))
    async def on_close(_shard, heir, stored):
        async with stored.transaction() as account:
            account.log.append("cents")
        async with stored.transaction():
            await stored.delete()
            stored.send(heir, work, Work("cents"), after=60)

    await bank.enter(executor)
    if has_once:
        with pytest.raises(CallFailed):
            await bank.router.ask("ann", close, "")
        assert bank.saved("ann") == ["cents"]
    await bank.router.ask("ann", close, "bob")
    assert (bank.saved("ann"), bank.column("state_key")) == (None, ["bob"])


async def test_a_deletion_that_overtakes_a_call_commits_its_message_once(bank, monkeypatch):
    async def send_slowly(*arguments):
        await asyncio.sleep(1)
        return await send_now(*arguments)

    await bank.add()
    await bank.ask("ann")
    send_now = SqlBackend._send
    monkeypatch.setattr(SqlBackend, "_send", send_slowly)
    calls = [bank.ask("ann", "first")]
    await bank.cluster.advance(0.1)
    calls += [bank.ask("ann", "second", send("bob", "credit")), bank.ask("ann", delete=True)]
    assert (await asyncio.gather(*calls))[1] == ["first", "second"]
    await bank.delivered()
    assert (bank.saved("ann"), bank.saved("bob")) == (None, ["credit"])


@pytest.mark.parametrize("has_arrived", [False, True], ids=["waiting", "arrived"])
async def test_a_restore_under_running_workers_conserves_a_transfer(bank, has_arrived):
    await bank.add()
    await bank.ask("ann", "debit 1", send("bob", "credit 1", after=3), id=1)
    await bank.ask("bob", "open")
    tables = "shard_state", "shard_fence", "shard_receipt", "shard_message"
    for table in tables:
        bank.db.execute(f"DROP TABLE IF EXISTS backup_{table}")
        bank.db.execute(f"CREATE TABLE backup_{table} AS SELECT * FROM {table}")  # noqa: S608
    await bank.ask("ann", "debit 2", send("bob", "credit 2", after=3), id=2)
    await bank.cluster.advance(5 * has_arrived)
    cursor = (connection := bank.db.connect()).cursor()
    for table in tables:
        cursor.execute(f"DELETE FROM {table}")  # noqa: S608
        cursor.execute(f"INSERT INTO {table} SELECT * FROM backup_{table}")  # noqa: S608
    connection.commit()
    await bank.ask("ann", "debit 3", send("bob", "credit 3", after=3))
    await bank.delivered()
    assert bank.saved("ann") == ["debit 1", "debit 3"]
    assert sorted(bank.saved("bob")) == ["credit 1", "credit 3", "open"]
    await bank.ask("ann", "debit 2", send("bob", "credit 2", after=3), id=2)
    await bank.delivered()
    assert bank.saved("bob")[-1] == "credit 2"
