"""A message that is saved with a change takes effect once, or stays and is reported."""

import asyncio
import threading
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import pydantic
import pytest

from shard_coordinator import CallFailed, Method
from shard_coordinator.stored.database.note_access import NoteAccess
from shard_coordinator.stored.database.sql import SqlBackend
from shard_coordinator.stored.saver import Saver
from tests.client.once.bank import (
    DAY_S,
    RejectedError,
    Send,
    Work,
    on_all_databases,
    plain,
    send,
    work,
)


@on_all_databases
async def test_messages_arrive_in_order_and_a_timer_starts_its_key_at_its_time(bank):
    await bank.add(idle_timeout_s=2)
    texts = [str(n) for n in range(120)]
    await bank.ask("ann", "", send("bob", "timer", after=10), *(send("bob", one) for one in texts))
    await bank.cluster.advance(0.5)
    assert bank.saved("bob") == texts
    await bank.cluster.advance(9)
    assert (bank.saved("bob"), bank.cluster.owners()) == (texts, {})
    await bank.delivered(within_s=2)
    assert bank.saved("bob") == [*texts, "timer"]


async def test_a_message_reaches_another_executor_without_a_poll(bank):
    await bank.add("a")
    await bank.add("b")
    await bank.cluster.place({"ann": "a", "bob": "b"})
    await bank.ask("ann", "", send("bob", "x"))
    await bank.cluster.advance(0.05)
    assert bank.saved("bob") == ["x"]


@pytest.mark.parametrize("error", [RejectedError, KeyError])
async def test_nothing_is_sent_without_its_change(bank, error):
    await bank.add()
    bank.errors["x"] = error
    with pytest.raises((error, CallFailed)):
        await bank.ask("ann", "x", send("bob", "y"))
    assert bank.column("id") == []


@pytest.mark.parametrize(
    ("sends", "method", "text"),
    [
        ([send("bob", "x")], plain, "inside `stored.transaction"),
        ([send("", "x")], work, "a key must be"),
        ([send("bob", "x", name="")], work, "name must be"),
        ([send("bob", "x", namespace="a/b")], work, "no namespace"),
        ([send("bob", "x", after=1.8e9)], work, "seconds from now"),
        ([send("bob", "x" * 300_000)], work, "at most 262144 bytes"),
        ([send("bob", "x" * 250_000)] * 17, work, "at most 4 MiB"),
    ],
    ids=lambda one: one if isinstance(one, str) else "",
)
async def test_a_bad_message_fails_its_sender(bank, sends, method, text):
    await bank.add()
    with pytest.raises(CallFailed, match=text):
        await bank.ask("ann", "", *sends, method=method)
    assert bank.column("id") == []


async def test_a_request_of_the_wrong_type_fails_its_sender_and_names_its_method(bank):
    executor, pay = bank.executor(), Method[int, None]("pay", once=True)

    @executor.serve(pay)
    async def on_pay(_shard, cents, stored):
        stored.send("bob", pay, str(cents))

    await bank.enter(executor)
    with pytest.raises(CallFailed, match="a message for 'pay' has an invalid request: Expected"):
        await bank.router.ask("ann", pay, 5)


async def test_a_name_replaces_or_cancels_a_timer_after_a_crash(bank):
    await bank.add("a")
    await bank.ask(
        "ann", "", send("bob", "1", after=60, name="a"), send("bob", "2", after=60, name="b")
    )
    await bank.cluster.kill("a")
    await bank.add("b")
    await bank.ask("ann", "", send("bob", "3", after=90, name="a"), cancel="b")
    began_s = bank.cluster.time()
    await bank.cluster.advance_to_timer()
    assert (bank.saved("bob"), round(bank.cluster.time() - began_s)) == (["3"], 90)
    with pytest.raises(AssertionError, match="no message waits"):
        await bank.cluster.advance_to_timer()


async def test_a_skip_to_a_timer_runs_the_messages_before_and_after_it(bank):
    await bank.cluster.create_namespace("other")
    await bank.add("a")
    await bank.add("b", namespace="other")
    last = Send("cid", Work(sends=[send("ann", "last", namespace="test")]), namespace="other")
    timer = Send("bob", Work(sends=[Send("ann", Work(sends=[last]), namespace="test")]), after=600)
    await bank.ask("ann", "", Send("bob", Work(sends=[timer]), namespace="other"))
    await bank.cluster.advance_to_timer()
    assert (bank.saved("ann"), bank.column("id")) == (["last"], [])


async def test_a_key_can_cancel_its_own_timer_until_that_begins(bank):
    await bank.add()
    timers = (
        Send("ann", Work("first", cancel="t"), after=1),
        send("ann", "second", after=1, name="t"),
    )
    await bank.ask("ann", "", *timers)
    await bank.delivered()
    assert bank.saved("ann") == ["first"]


async def test_a_message_that_is_replaced_during_a_read_arrives(bank, monkeypatch):
    async def read_slowly(*arguments):
        await asyncio.sleep(1)
        return await read(*arguments)

    read = NoteAccess._read_inboxes
    monkeypatch.setattr(NoteAccess, "_read_inboxes", read_slowly)
    await bank.add()
    for text in "old", "new":
        await bank.ask("ann", "", send("ann", text, name="t"))
        await bank.cluster.advance(0.5)
    await bank.delivered()
    assert bank.saved("ann") == ["new"]


@on_all_databases
async def test_a_failing_message_holds_back_only_its_senders_later_ones(bank):
    await bank.add()
    bank.errors["bad"] = KeyError
    await bank.ask(
        "ann", "", *(send("bob", one) for one in ("1", "bad", "2")), send("bob", "timer", after=1)
    )
    await bank.ask("cyd", "", send("bob", "other"))
    await bank.cluster.advance(5)
    assert bank.saved("bob") == ["1", "other", "timer"]
    assert max(bank.column("attempts")) == bank.runs["bad"] > 1
    assert "KeyError" in "".join(filter(None, bank.column("error")))
    bank.errors.clear()
    await bank.delivered()
    assert bank.saved("bob")[3:] == ["bad", "2"]


@pytest.mark.parametrize(("error", "runs"), [(RejectedError, 1), (KeyError, 6)])
async def test_a_dead_message_stays_is_reported_and_blocks_nothing(bank, error, runs):
    await bank.add(limits={"message_retry_s": 10})
    bank.errors["bad"] = error
    await bank.ask("ann", "", send("bob", "bad"), send("bob", "good"))
    await bank.cluster.advance(35)
    assert (bank.saved("bob"), bank.runs["bad"], bank.column("status")) == (
        ["good"],
        runs,
        ["dead"],
    )
    assert "are dead" in (problem := await bank.problem())
    assert error.__name__ in problem


@pytest.mark.parametrize("is_thread", [False, pytest.param(True, marks=pytest.mark.heavy)])
async def test_a_handler_that_hangs_loses_its_key_and_its_change(bank, is_thread):
    executor, hang = bank.executor(), Method[None, None]("hang", once=True)
    may_end, has_ended = threading.Event(), threading.Event()

    async def in_task(_shard, _request, stored):
        stored.value.log.append("early")
        await asyncio.Future()

    def in_thread(_shard, _request, stored):
        bank.runs["thread"] += 1
        stored.value.log.append("early")
        may_end.wait(60)
        stored.value.log.append("late")
        has_ended.set()

    limits = {"message_timeout_s": 0.01, "message_retry_s": 2}
    executor.serve(hang, **limits)(in_thread if is_thread else in_task)
    executor.serve(start := Method[None, None]("start", once=True))(
        lambda _shard, _request, stored: stored.send("bob", hang, None)
    )
    await bank.enter(executor)
    await bank.router.ask("ann", start, None)
    await bank.cluster.until(lambda: bank.column("status") == ["dead"])
    assert "message_timeout_s" in bank.column("error")[0]
    assert await bank.ask("bob", "1") == ["1"]
    assert bank.runs["thread"] == is_thread
    may_end.set()
    await bank.cluster.until(lambda: has_ended.is_set() or not is_thread)
    assert await bank.ask("bob", "2") == ["1", "2"]


async def test_slow_failures_do_not_starve_a_later_message(bank):
    await bank.add()
    bank.errors["bad"] = KeyError
    await bank.router.ask_many(
        {f"k{n}": Work(sends=[Send("bob", Work("bad", 3))]) for n in range(5)}, work
    )
    await bank.ask("ann", "", send("bob", "good"))
    await bank.cluster.until(lambda: bank.saved("bob") == ["good"], within_s=17)
    bank.errors.clear()


async def test_a_change_that_the_database_refuses_fails_only_its_own_message(bank):
    await bank.add()
    await bank.ask("bob", "0")
    bank.db.execute(
        "CREATE TRIGGER t BEFORE UPDATE ON shard_state WHEN new.value LIKE '%bad%'"
        " BEGIN SELECT RAISE(ABORT, 'no_bad_text'); END"
        if bank.db.kind == "sqlite"
        else "ALTER TABLE shard_state ADD CONSTRAINT no_bad_text CHECK (value NOT LIKE '%bad%')"
    )
    await bank.ask("ann", "", *(send("bob", one, after=1) for one in ("1", "bad", "2")))
    await bank.cluster.until(lambda: bank.saved("bob") == ["0", "1", "2"])
    assert "no_bad_text" in bank.column("error")[0]


async def test_a_message_outlasts_its_senders_finish_and_waits_for_its_namespace(bank):
    executor, leave = bank.executor(), Method[None, None]("leave", once=True)

    @executor.serve(leave)
    async def on_leave(shard, _request, stored):
        stored.send("bob", work, Work("x"), namespace="other")
        shard.finish()

    await bank.enter(executor)
    await bank.router.ask("ann", leave, None)
    await bank.cluster.until(lambda: not bank.cluster.owners())
    await bank.cluster.create_namespace("other")
    await bank.add("o", namespace="other")
    await bank.delivered()
    assert (bank.saved("bob", "other"), bank.saved("bob")) == (["x"], None)


async def test_a_message_whose_save_is_late_does_not_run_again(bank, monkeypatch):
    async def fail(*_arguments):
        raise TimeoutError

    await bank.add(state=bank.store(timeout_s=2))
    await bank.ask("bob", "0", send("bob", "x", after=1))
    with monkeypatch.context() as outage:
        outage.setattr(SqlBackend, "_send", fail)
        outage.setattr(Saver, "refuses", lambda *_, **__: False)  # a second guard
        await bank.cluster.advance(8)
    await bank.delivered()
    assert bank.saved("bob") == ["0", "x"]


async def test_a_move_waits_only_for_the_running_message(bank):
    await bank.add("a")
    await bank.ask("ann", "", *[Send("bob", Work("x", 0.5))] * 20)
    await bank.add("b")
    began_at = bank.cluster.now()
    await bank.cluster.move("bob", to="b")
    assert bank.cluster.now() - began_at < 3
    await bank.delivered(within_s=12)
    assert (bank.saved("bob"), bank.runs["x"]) == (["x"] * 20, 20)


async def test_a_limit_of_one_call_delays_no_message(bank):
    await bank.add(limits={"max_calls_per_shard": 1})
    await bank.ask("ann", "", *(send("bob", one) for one in "123"))
    await bank.delivered(within_s=0.5)


@pytest.mark.heavy
async def test_a_running_keys_timer_waits_for_no_key_that_lacks_room(bank):
    await bank.add(max_shards=2)
    await bank.ask(
        "ann", "", send("ann", "timer", after=3), *(send(f"k{n}", "x") for n in range(600))
    )
    await bank.cluster.until(lambda: bank.saved("ann") == ["timer"], within_s=4)


@pytest.mark.parametrize("cluster_options", [{"policy": {"on_lease_loss": "continue"}}])
async def test_a_running_keys_timer_needs_no_node(bank):
    await bank.add()
    await bank.ask("ann", "", send("ann", "timer", after=30))
    bank.cluster.down()
    await bank.delivered(within_s=31)
    bank.cluster.up()


async def test_a_timer_outlasts_a_year_and_the_loss_of_the_nodes_data(bank):
    await bank.add(idle_timeout_s=1)
    await bank.ask("ann", "", send("ann", "x", after=365 * DAY_S))
    await bank.cluster.until(lambda: not bank.cluster.owners())
    await bank.cluster.forget()
    await bank.cluster.advance(20)
    await bank.cluster.run_jobs(364 * DAY_S)
    assert bank.saved("ann") == []
    await bank.cluster.run_jobs(2 * DAY_S)
    assert bank.saved("ann") == ["x"]


@pytest.mark.heavy
async def test_a_parked_receiver_is_reported_and_gets_its_messages_later(bank):
    await bank.add()
    await bank.ask("bob")
    await bank.cluster.operator().drain_shard("test", "bob", reason="a test")
    await bank.ask("ann", "", send("bob", "x"))
    await bank.cluster.advance(100)
    assert "parked" in await bank.problem()
    await bank.cluster.operator().undrain_shard("test", "bob")
    await bank.delivered()


@pytest.mark.heavy
async def test_a_sender_without_handlers_reports_a_stuck_message_after_a_restart(bank):
    async def start(name):
        executor = bank.cluster.executor(name, state=bank.store())

        @executor.serve(plain)
        async def on_plain(shard, request, stored):
            async with stored.transaction() as account:
                return await bank.handle(shard, request, account, stored)

        return await bank.enter(executor)

    first = await start("a")
    await bank.ask("ann", "", send("bob", "x", namespace="other"), method=plain)
    await start("b")
    await first.leave()
    await bank.cluster.advance(100)
    assert "other/bob in shard_state" in await bank.problem()
    await bank.cluster.create_namespace("other")
    await bank.add("c", namespace="other")
    await bank.delivered(within_s=2)
    assert (bank.saved("bob", "other"), bank.saved("bob")) == (["x"], None)


async def test_a_second_store_has_names_of_its_own_and_reaches_the_executors_handlers(bank):
    executor, begin = bank.executor(), Method[None, None]("begin")
    bank.db.execute("DROP TABLE IF EXISTS trials")
    trials = bank.store(table="trials")

    @executor.serve(begin)
    async def on_begin(shard, _request, stored):
        async with trials.open(shard), trials.use(shard) as trial:
            for one, text in (stored, "cart"), (trial, "trial"):
                async with one.transaction():
                    one.send(shard.key, work, Work(text), after=timedelta(seconds=1), name="expire")

    await bank.enter(executor)
    await bank.router.ask("ann", begin, None)
    await bank.delivered()
    assert bank.saved("ann") == ["cart", "trial"]


async def deploy(bank, name, method):
    """Serve the method, and `plan`, which sends it to its own key in a minute."""
    executor, got = bank.executor(name), []
    executor.serve(method)(lambda _shard, request: got.append(request))
    executor.serve(Method[None, None]("plan", once=True))(
        lambda shard, _request, stored: stored.send(shard.key, method, bank.request, after=60)
    )
    return await bank.enter(executor), got


async def plan(bank, request):
    bank.request = request
    await bank.router.ask("ann", Method[None, None]("plan", once=True), None)


@dataclass
class Refund:
    cents: int = 0


@dataclass
class RenamedRefund:
    amount: int = 0


@dataclass
class LongerRefund:
    cents: int = 0
    reason: str = "none"


@pytest.mark.parametrize(
    ("faulty", "error"),
    [
        (Method[list[RenamedRefund], None]("refund", once=True), "lacks the field request.cents"),
        (Method[list[Refund], None]("repay", once=True), "no handler"),
    ],
    ids=["field", "method"],
)
async def test_a_message_waits_for_a_deploy_that_can_read_all_of_it(bank, faulty, error):
    first, _ = await deploy(bank, "a", Method[list[Refund], None]("refund", once=True))
    await plan(bank, [Refund(500)])
    assert bank.column("body") == ['{"v":1,"request":[{"cents":500}]}']
    second, got = await deploy(bank, "b", faulty)
    await first.leave()
    for _ in range(2):
        await bank.cluster.run_jobs(2 * DAY_S)
    assert (got, bank.column("status")) == ([], ["retry"])
    assert error in bank.column("error")[0]
    method = Method[list[LongerRefund], None]("repay", once=True, former_names=["refund"])
    _, got = await deploy(bank, "c", method)
    await second.leave()
    await bank.delivered()
    assert got == [[LongerRefund(500)]]


class Order(pydantic.BaseModel):
    at: datetime
    price: Decimal


NEW_YORK = datetime(2031, 1, 31, 23, 30, tzinfo=ZoneInfo("America/New_York"))
REQUESTS = [
    (Order, Order(at=NEW_YORK, price=Decimal("9.90"))),
    (dict[str, Any], {"$time": "no time", "inner": {"$bytes": [1, None, True]}}),
    (dict[tuple[int, int], bytes], {(1, 2): b"\xff\0", (3, 4): b"text"}),
    (list[float], [1.0, float("inf"), 1e300]),
    (datetime, NEW_YORK.astimezone(ZoneInfo("UTC"))),
    (str, "\0\N{SNOWMAN}" * 5000),
]


@pytest.mark.parametrize(("request_type", "sent"), REQUESTS, ids=range(len(REQUESTS)))
async def test_a_request_arrives_as_it_was_sent(bank, request_type, sent):
    _, got = await deploy(bank, "a", Method[request_type, None]("take", once=True))
    await plan(bank, sent)
    await bank.cluster.advance_to_timer()
    assert repr(got) == repr([sent])
