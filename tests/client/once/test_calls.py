"""A call with `once` changes its value at most once for each ID, and a repeat gets its answer."""

import asyncio
import gc
import json
from dataclasses import dataclass
from typing import Annotated

import pytest
from msgspec import Meta

from shard_coordinator import CallFailed, CallRefused, Method, OutcomeUnknown
from shard_coordinator.executor.calls.incoming import Incoming
from shard_coordinator.executor.calls.owner_link import OwnerLink
from shard_coordinator.routing.call_links import CallLink
from shard_coordinator.stored.database.sql import SqlBackend
from shard_coordinator.stored.notes import size_of
from shard_coordinator.stored.saver import Saver
from tests.client.once.bank import DAY_S, RejectedError, Work, on_all_databases, plain, send, work


@on_all_databases
async def test_a_repeat_gets_the_first_answer_at_any_owner(bank):
    await bank.add("a")
    calls = [bank.ask("ann", "x", id="order", sleep_s=2) for _ in range(5)]
    assert await asyncio.gather(*calls) == [["x"]] * 5
    await bank.ask("ann", "y")
    await bank.cluster.kill("a")
    await bank.add("b")
    results = await bank.router.ask_many(
        {"ann": Work("x", 2, trace="new"), "bob": Work("z")}, work, id="order"
    )
    assert results.values == {"ann": ["x"], "bob": ["z"]}
    assert (bank.saved("ann"), bank.runs["x"]) == (["x", "y"], 1)


async def test_a_handler_in_a_thread_is_a_transaction_too(bank):
    executor, add = bank.executor(), Method[str, int]("add", raises=(RejectedError,), once=True)

    @executor.serve(add)
    def on_add(_shard, text, state):
        bank.runs[text] += 1
        state.log.append(text)
        if text == "bad":
            raise RejectedError
        return len(state.log)

    await bank.enter(executor)
    for _ in range(2):
        assert await bank.router.ask("ann", add, "x", id=1) == 1
        with pytest.raises(RejectedError):
            await bank.router.ask("ann", add, "bad", id=2)
    assert (bank.saved("ann"), bank.runs) == (["x"], {"x": 1, "bad": 1})


async def test_another_request_with_the_same_id_is_refused(bank):
    await bank.add()
    await bank.ask("ann", "x", id=1)
    with pytest.raises(CallRefused, match="another request"):
        await bank.ask("ann", "y", id=1)
    assert bank.saved("ann") == ["x"]


async def test_a_crash_in_the_handler_saves_nothing_and_the_router_repeats_the_call(bank):
    await bank.add("a")
    await bank.ask("ann", "first")
    call = bank.ask("ann", "x", sleep_s=4, timeout_s=60)
    await bank.cluster.advance(3)
    await bank.cluster.kill("a")
    assert bank.saved("ann") == ["first"]
    await bank.add("b")
    assert await call == ["first", "x"] == bank.saved("ann")


async def test_a_lost_answer_is_fetched_again(bank, monkeypatch):
    await bank.add()

    def lose(link, *_answer):
        monkeypatch.setattr(OwnerLink, "answer", answer)
        link.dismiss()

    answer = OwnerLink.answer
    monkeypatch.setattr(OwnerLink, "answer", lose)
    assert await bank.ask("ann", "x") == ["x"]
    assert bank.runs["x"] == 1


@on_all_databases
@pytest.mark.parametrize("is_committed", [False, True])
async def test_a_write_in_doubt_is_settled_before_later_receipts(bank, monkeypatch, is_committed):
    await bank.add()
    await bank.ask("ann", "0")

    async def time_out(backend, writes):
        monkeypatch.setattr(SqlBackend, "_send", send)
        if is_committed:
            await send(backend, writes)
        backend._doubt(writes, bank.cluster.now())
        await asyncio.sleep(1)
        raise TimeoutError

    send = SqlBackend._send
    monkeypatch.setattr(SqlBackend, "_send", time_out)
    first = bank.ask("ann", "x", id=1)
    await bank.cluster.advance(0.5)
    answers = [await bank.ask("ann", "y", id=2), await first]
    assert answers == [await bank.ask("ann", "y", id=2), await bank.ask("ann", "x", id=1)]
    assert bank.saved("ann") == ["0", "x", "y"]


async def test_a_call_is_unknown_only_at_its_deadline_and_its_id_settles_it(bank, monkeypatch):
    await bank.add()
    await bank.ask("ann", "0")

    async def fail(*_arguments):
        raise TimeoutError

    began_at = bank.cluster.now()
    with monkeypatch.context() as outage:
        outage.setattr(SqlBackend, "_send", fail)
        with pytest.raises(OutcomeUnknown):
            await bank.ask("ann", "x", id=1)
    assert bank.cluster.now() - began_at > 28
    assert await bank.ask("ann", "x", id=1) == ["0", "x"] == bank.saved("ann")


async def test_a_repeat_waits_for_a_receipt_that_is_not_saved_yet(bank, monkeypatch):
    async def send_slowly(*arguments):
        await asyncio.sleep(3)
        return await send(*arguments)

    await bank.add(state=bank.store(timeout_s=2))
    await bank.ask("ann", "0")
    send = SqlBackend._send
    monkeypatch.setattr(SqlBackend, "_send", send_slowly)
    monkeypatch.setattr(Saver, "refuses", lambda *_, **__: False)  # a second guard
    await asyncio.gather(bank.ask("ann", "x", timeout_s=8), return_exceptions=True)
    assert bank.runs["x"] == 1


async def test_a_declared_error_is_the_answer_to_a_repeat_and_any_other_is_not(bank):
    await bank.add()
    bank.errors = {"declared": RejectedError, "other": KeyError, "inner": OutcomeUnknown}
    for text, error in ("declared", RejectedError), ("other", CallFailed), ("inner", CallFailed):
        with pytest.raises(error):
            await bank.ask("ann", text, id=text)
    assert (bank.saved("ann"), bank.runs["inner"]) == ([], 1)
    bank.errors = {}
    with pytest.raises(RejectedError, match="declared"):
        await bank.ask("ann", "declared", id="declared")
    assert await bank.ask("ann", "other", id="other") == ["other"]


@pytest.mark.parametrize(
    ("kind_of_answer", "answer"),
    [(int, 0.5), (Annotated[int, Meta(ge=0)], -1), (bytes, bytes(2 << 20))],
    ids=["type", "constraint", "size"],
)
async def test_an_answer_that_cannot_arrive_changes_nothing(bank, kind_of_answer, answer):
    executor, method = bank.executor(), Method[None, kind_of_answer]("bad", once=True)
    executor.serve(method)(lambda _shard, _request, state: state.log.append("x") or answer)
    await bank.enter(executor)
    with pytest.raises(CallFailed):
        await bank.router.ask("ann", method, None)
    assert await bank.ask("ann") == []


@pytest.mark.heavy
@on_all_databases
async def test_many_large_answers_of_one_key_are_saved_in_several_writes(bank, monkeypatch):
    def send_measured(backend, writes):
        sizes.extend(size_of(write.notes) for write in writes.values())
        return send(backend, writes)

    async def on_large(_shard, _request):
        return bytes(1_000_000)

    sizes, send = [], SqlBackend._send
    monkeypatch.setattr(SqlBackend, "_send", send_measured)
    executor, large = bank.executor(), Method[None, bytes]("large", once=True)
    executor.serve(large)(on_large)
    await bank.enter(executor)
    await asyncio.gather(*(bank.router.ask("ann", large, None, timeout_s=300) for _ in range(14)))
    assert max(sizes) <= 4 << 20


@pytest.mark.heavy
async def test_a_routers_own_id_is_kept_for_minutes_and_the_programs_for_a_day(bank):
    await bank.add()
    await bank.ask("ann", "x", id=1)
    await bank.ask("ann", "y")
    for skip_s, count in (500, 2), (200, 1), (DAY_S - 1000, 1), (300, 0):
        await bank.cluster.run_jobs(skip_s)
        await bank.cluster.advance(61)
        assert len(bank.column("id", "shard_receipt")) == count


async def test_a_retry_matches_after_a_deploy_that_renames_its_method_and_adds_a_field(bank):
    @dataclass
    class Before:
        text: str

    @dataclass
    class After:
        note: str = ""
        text: str = ""

    async def deploy(name, method):
        executor = bank.executor(name)
        executor.serve(method)(lambda _shard, it, state: state.log.append(it.text) or name)
        return await bank.enter(executor)

    before = Method[Before, str]("pay", once=True)
    after = Method[After, str]("charge", once=True, former_names=["pay"])
    old = await deploy("old", before)
    assert await bank.router.ask("ann", before, Before("x"), id=1) == "old"
    await deploy("new", after)
    await old.leave()
    assert await bank.router.ask("ann", after, After(text="x"), id=1) == "old"
    assert await bank.router.ask("ann", before, Before("x"), id=1) == "old"
    assert bank.saved("ann") == ["x"]


@pytest.mark.parametrize("owner", ["without once", "of 0.21.0"])
async def test_an_owner_without_receipts_refuses_an_id_and_gets_no_repeat(bank, owner, monkeypatch):
    if owner == "of 0.21.0":  # it would ignore the ID
        add = CallLink.add
        monkeypatch.setattr(CallLink, "is_old", property(lambda _: True, lambda *_: None), False)
        monkeypatch.setattr(
            CallLink,
            "add",
            lambda link, call, **options: (
                setattr(call.frame, "id", None) or add(link, call, **options)
            ),
        )
    executor = bank.cluster.executor("old", state=bank.store())
    executor.serve(Method[Work, list[str]]("work"))(bank.handle)
    await bank.enter(executor)
    with pytest.raises(CallRefused, match="deploy owners first"):
        await bank.ask("ann", "x", id=1)
    assert await bank.ask("ann", "y") == ["y"]
    call = bank.ask("ann", "z", sleep_s=5)
    await bank.cluster.advance(3)  # a background save stores its change
    await bank.cluster.kill("old")
    await bank.add("new")
    with pytest.raises(OutcomeUnknown):
        await call
    assert bank.runs == {"y": 1, "z": 1}


async def test_a_receipt_belongs_to_one_table(bank):
    first = await bank.add("a")
    await bank.ask("ann", "x", id=1)
    await first.leave()
    bank.db.execute("DROP TABLE IF EXISTS staging")
    await bank.add("b", state=bank.store(table="staging"))
    assert await bank.ask("ann", "y", id=1) == ["y"]


def scramble(data):
    return bytes(byte ^ 0x5A for byte in data)


PROTECTIONS = {
    "encode": {
        "encode": lambda value: scramble(json.dumps(value).encode()),
        "decode": lambda data: json.loads(scramble(data)),
    },
    "protect": {"protect": (scramble, scramble)},
}


@pytest.mark.parametrize("options", PROTECTIONS.values(), ids=PROTECTIONS)
async def test_answers_and_messages_get_the_stores_protection(bank, options):
    echo, got = Method[str, str]("echo", once=True), []
    executor = bank.cluster.executor("a", state=bank.store(type=None, **options))

    @executor.serve(echo)
    async def on_echo(shard, text, stored):
        got.append(text)
        if shard.key == "ann":
            stored.send("bob", echo, text, after=5)
        return text

    await bank.enter(executor)
    for _ in range(2):
        assert await bank.router.ask("ann", echo, "s\N{SNOWMAN}cret", id=1) == "s\N{SNOWMAN}cret"
    for body in (*bank.column("body"), *bank.column("body", "shard_receipt")):
        assert json.loads(body).keys() in ({"v", "encoded"}, {"v", "protected"})
        assert "cret" not in body
    await bank.delivered()
    assert got == ["s\N{SNOWMAN}cret"] * 2


async def test_a_receipt_has_neither_its_request_nor_its_id_and_its_hash_is_salted(bank):
    executor, method = bank.executor(), Method[str, None]("password", once=True)
    executor.serve(method)(lambda _shard, _request: None)
    await bank.enter(executor)
    await bank.router.ask_many({"ann": "horse", "bob": "horse"}, method, id="form")
    first, second = map(json.loads, bank.column("body", "shard_receipt"))
    assert first.keys() == {"v", "answer", "salt", "hash"}
    assert first["hash"] != second["hash"]
    assert "form" not in str(bank.db.execute("SELECT * FROM shard_receipt"))


async def test_a_handler_that_can_run_again_needs_an_id_for_its_own_calls(bank):
    executor, outer = bank.executor(), Method[str | None, list[str]]("outer", once=True)

    @executor.serve(outer)
    async def on_outer(_shard, call_id):
        return await bank.router.ask("bob", work, Work("x"), id=call_id)

    await bank.enter(executor)
    with pytest.raises(CallFailed, match="pass an `id`"):
        await bank.router.ask("ann", outer, None)
    assert await bank.router.ask("ann", outer, "1") == ["x"]


@pytest.mark.parametrize(
    ("method", "call_id", "error"),
    [(plain, 1, TypeError), (work, "", ValueError), (work, "x" * 2000, ValueError)],
)
async def test_a_bad_id_is_refused_at_the_caller(bank, method, call_id, error):
    with pytest.raises(error, match="`id`"):
        await bank.ask("ann", method=method, id=call_id)


@pytest.mark.parametrize(
    "options",
    [{"once": True, "read_only": True}, {"remember_s": 5}, {"former_names": "old"}],
    ids=str,
)
def test_a_bad_method_is_refused(options):
    with pytest.raises((TypeError, ValueError), match=list(options)[-1]):
        Method[None, None]("m", **options)


async def test_calls_and_messages_are_freed_without_a_garbage_collection(bank):
    async def pay_and_count(call_id):
        await bank.ask("ann", "pay", send("ann", "credit"), id=call_id)
        await bank.delivered()
        await bank.cluster.advance(1)
        return sum(type(one) is Incoming for one in gc.get_objects())

    await bank.add()
    bank.stack.callback(gc.enable)
    gc.disable()
    assert await pay_and_count("first") >= await pay_and_count("second")
