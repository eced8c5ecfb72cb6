"""Each call has its own result, error and deadline, and its error says whether it has begun."""

import asyncio
import gc
import math

import pytest

from shard_coordinator import (
    CallFailed,
    CallRefused,
    Method,
    OutcomeUnknown,
    Overloaded,
    ShardParked,
    TimedOut,
)
from shard_coordinator.errors import Invalid
from shard_coordinator.link.call_frames import VALUE_BYTES_MAX
from shard_coordinator.routing import lanes
from tests.client.calls.fleet import ClosedError, FrozenError, Work, work


async def test_a_call_creates_its_shard_and_returns_the_handlers_value(fleet):
    await fleet.add("a")
    assert await fleet.router.ask(7, work, Work()) == "a"
    assert fleet.cluster.owners() == {"7": "a"}


@pytest.mark.parametrize(("fail", "kind"), [("declared", ClosedError), ("subclass", FrozenError)])
async def test_a_declared_error_arrives_with_its_attributes(fleet, fail, kind, caplog):
    await fleet.add("a")
    error = await fleet.start("x", Work(fail=fail))
    assert (type(error), str(error), error.account) == (kind, "x is closed", "x")
    assert "call_failed" not in caplog.text


async def test_a_declared_error_is_found_although_each_side_has_its_own_module(fleet):
    await fleet.add("a")
    own = type("ClosedError", (Exception,), {"__module__": "__main__"})
    assert (
        type(
            await fleet.start("x", Work(fail="declared"), Method[Work, str]("work", raises=(own,)))
        )
        is own
    )
    undeclared = await fleet.start("x", Work(fail="declared"), Method[Work, str]("work"))
    assert type(undeclared) is CallFailed
    assert "ClosedError" in str(undeclared)


@pytest.mark.parametrize("fail", ["other", "misdirected", "timed_out"])
async def test_any_other_error_of_a_handler_is_logged_and_never_repeats_it(fleet, fail, caplog):
    await fleet.add("a")
    assert type(await fleet.start("x", Work(fail=fail))) is CallFailed
    assert fleet.begun == {0: 1}
    assert "call_failed method=work shard='x'" in caplog.text


async def test_declaring_every_exception_does_not_let_the_kits_errors_cross(fleet):
    executor, anything = fleet.executor("a"), Method[None, None]("any", raises=(Exception,))

    @executor.serve(anything)
    async def handle(_shard, _request):
        raise TimedOut("of a call of its own")

    await fleet.enter(executor)
    assert type(await fleet.start("x", None, anything)) is CallFailed


@pytest.mark.parametrize(
    ("method", "sent", "expected"),
    [
        (Method[Work, str]("new"), Work(), (CallRefused, "unknown_method", 0)),
        (Method[int, str]("work"), 5, (CallRefused, "bad_request", 0)),
        (Method[Work, int]("work"), Work(), (CallFailed, "bad_response", 1)),
    ],
)
async def test_sides_that_disagree_get_a_true_error(fleet, method, sent, expected):
    await fleet.add("a")
    error = await fleet.start("x", sent, method)
    assert (type(error), error.reason, fleet.begun.total()) == expected


async def test_an_owner_drops_the_fields_that_it_does_not_know(fleet):
    await fleet.add("a")
    assert await fleet.router.ask("x", Method[dict, str]("work"), {"number": 3, "new": 1}) == "a"


async def test_an_owner_that_serves_no_methods_is_named_at_once(fleet):
    await fleet.enter(fleet.cluster.executor("a", on_start=repr, on_stop=repr))
    began_at = fleet.cluster.now()
    with pytest.raises(CallRefused, match="'a', the owner of 'x', serves no methods"):
        await fleet.router.ask("x", work, Work())
    assert fleet.cluster.now() - began_at < 1


@pytest.mark.parametrize("value", [object(), "\ud800", 2**70, bytes(VALUE_BYTES_MAX)], ids=type)
async def test_a_value_that_cannot_be_sent_fails_only_its_own_call(fleet, value):
    executor, echo = fleet.executor("a"), Method[object, object]("echo")

    @executor.serve(echo)
    async def handle(shard, request):
        return value if shard.key == "answer" else request

    await fleet.enter(executor)
    results = await fleet.router.ask_many({"request": value, "answer": 1, "good": 2}, echo)
    assert results.values == {"good": 2}
    assert isinstance(results.errors["request"], TypeError | ValueError)
    assert type(results.errors["answer"]) is CallFailed


async def test_the_largest_value_goes_both_ways(fleet):
    executor, echo = fleet.executor("a"), Method[bytes, bytes]("echo")

    @executor.serve(echo)
    async def handle(_shard, request):
        return request

    await fleet.enter(executor)
    value = bytes(VALUE_BYTES_MAX - 5)
    assert await fleet.router.ask("x", echo, value, timeout_s=math.inf) == value


async def test_each_key_of_many_has_its_own_outcome(fleet):
    await fleet.add("a")
    await fleet.cluster.declare("parked")
    await fleet.cluster.operator().drain_shard("test", "parked", reason="test")
    await fleet.cluster.advance(1)
    requests = {1: Work(), "bad": Work(fail="declared"), "slow": Work(sleep_s=9)}
    requests |= {"parked": Work(), "": Work()}
    results = await fleet.router.ask_many(requests, work, timeout_s=3)
    assert results.values == {1: "a"}
    assert {key: type(error) for key, error in results.errors.items() if key} == {
        "bad": ClosedError,
        "slow": OutcomeUnknown,
        "parked": ShardParked,
    }
    assert isinstance(results.errors[""], Invalid | ValueError)
    assert (await fleet.router.ask_many({}, work)).values == {}


async def test_many_keys_do_not_overload_their_owner(fleet, monkeypatch):
    monkeypatch.setattr(lanes, "_OPEN_CALLS_MAX", 5)
    await fleet.add("a", {"max_calls": 5})
    requests = {number: Work(number, sleep_s=1) for number in range(20)}
    assert len((await fleet.router.ask_many(requests, work)).values) == 20
    fleet.begun.clear()
    errors = (await fleet.router.ask_many(requests, work, timeout_s=1.5)).errors
    assert [type(error) for error in errors.values()] == [OutcomeUnknown] * 5 + [TimedOut] * 10
    assert list(fleet.begun) == list(range(10))


async def test_a_slow_key_delays_no_other_and_outlives_its_deadline(fleet):
    await fleet.add("a")
    await fleet.cluster.place({"x": "a", "y": "a"})
    slow, patient = fleet.start("x", Work(1, 5), timeout_s=2), fleet.start("x", Work(2, 5))
    began_at = fleet.cluster.now()
    assert await fleet.start("y", Work(3)) == "a"
    assert fleet.cluster.now() - began_at < 0.1
    assert type(await slow) is OutcomeUnknown
    assert fleet.cluster.now() - began_at == pytest.approx(2, abs=0.1)
    assert await patient == "a"
    assert fleet.ended == {1: 1, 2: 1, 3: 1}


async def test_a_cancelled_call_goes_on_only_if_it_has_begun(fleet):
    without_owner = fleet.start("x", Work(1))
    await fleet.cluster.advance(1)
    without_owner.cancel()
    await fleet.add("a")
    begun = fleet.start("x", Work(2, 5))
    await fleet.cluster.until(lambda: fleet.begun)
    begun.cancel()
    await fleet.cluster.advance(10)
    assert fleet.begun == fleet.ended == {2: 1}


@pytest.mark.parametrize("timeout_s", [0.5, 2, 3, 30])
async def test_without_executors_each_call_times_out_and_says_why(fleet, timeout_s):
    """A lookup gives up just before the deadline or runs into it, depending on a random pause."""
    requests = dict.fromkeys(range(20), Work())
    results = await fleet.router.ask_many(requests, work, timeout_s=timeout_s)
    errors = [*results.errors.values(), await fleet.start("x", Work(), timeout_s=timeout_s)]
    assert [type(error) for error in errors] == [TimedOut] * 21
    assert all("check that an executor" in str(error) for error in errors)


async def test_a_timeout_in_an_outage_does_not_blame_the_executors(fleet, monkeypatch):
    await fleet.add("a")
    fleet.cluster.down()
    await fleet.cluster.until(lambda: fleet.router.is_stale)
    monkeypatch.setattr(fleet.router, "lookup", lambda *_, **__: asyncio.sleep(60))  # no response
    error = await fleet.start("x", Work(), timeout_s=2)
    assert type(error) is TimedOut
    assert "check that an executor" not in str(error)


async def test_a_call_that_no_owner_takes_has_not_begun(fleet):
    async def start_slowly(_shard):
        await asyncio.sleep(10)
        yield

    await fleet.add("a", state=start_slowly)
    error = await fleet.start("x", Work(), timeout_s=3)
    await fleet.cluster.advance(20)
    assert (type(error), fleet.begun) == (TimedOut, {})
    assert "'a'" in str(error)
    assert "check that an executor" not in str(error)


@pytest.mark.parametrize(
    ("limits", "refused"),
    [({"max_calls": 3}, ["x", "y"]), ({"max_calls_per_shard": 3}, ["x"])],
)
async def test_an_overloaded_owner_refuses_before_the_handler(fleet, limits, refused):
    await fleet.add("a", limits)
    await fleet.cluster.place({"x": "a", "y": "a"})
    running = [fleet.start("x", Work(0, 5)) for _ in range(3)]
    await fleet.cluster.until(lambda: fleet.begun[0] == 3)
    errors = (await fleet.router.ask_many({"x": Work(1), "y": Work(1)}, work)).errors
    assert {key: type(error) for key, error in errors.items()} == dict.fromkeys(refused, Overloaded)
    assert fleet.begun[1] == 2 - len(refused)
    await asyncio.gather(*running)
    assert await fleet.start("x", Work()) == "a"


async def test_a_closed_router_ends_its_calls_truly(fleet):
    await fleet.add("a")
    async with fleet.cluster.router() as router:
        call = asyncio.create_task(router.ask("x", work, Work(sleep_s=5)))
        await fleet.cluster.until(lambda: fleet.begun)
    with pytest.raises(OutcomeUnknown, match="closed"):
        await call
    with pytest.raises(RuntimeError, match="async with"):
        await router.ask("x", work, Work())


@pytest.mark.heavy
async def test_ended_calls_leave_nothing_behind(fleet):
    def count_calls():
        gc.collect()
        return sum(type(one).__name__ in {"_Call", "Incoming"} for one in gc.get_objects())

    executor, before = await fleet.add("a"), count_calls()
    requests = {1: Work(), 2: Work(sleep_s=1), 3: Work(fail="declared"), 4: Work(sleep_s=4)}
    await fleet.router.ask_many(requests, work, timeout_s=3)
    await fleet.cluster.advance(5)
    assert count_calls() <= before
    assert (executor._served["work"].count, executor._served["work"].counts) == (0, {})
