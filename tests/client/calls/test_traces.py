"""A call keeps its caller's trace, and its crash reaches Sentry, without code of the program."""

import asyncio
import contextlib
import contextvars
import json
import logging
from dataclasses import dataclass, field

import pytest
import sentry_sdk
from opentelemetry import baggage, context, propagate
from opentelemetry.sdk.trace import SpanProcessor

from shard_coordinator import CallFailed, Method, OutcomeUnknown, Stored, TimedOut
from tests.client.calls.fleet import ClosedError, Work, work
from tests.client.calls.tracers import Spans, sentry

plan = Method[None, str]("plan")
SAVED = ">test/work(<test/work(save))"
SECRET = "hunter" + "2"  # a traceback's lines of source must not have it
locale = contextvars.ContextVar("locale", default="")


@dataclass
class Price:
    def __post_init__(self):
        self.locale = locale.get()


@dataclass(frozen=True)
class OverdrawnError(Exception):
    cents: int


@dataclass
class Login:
    pin: str = field(repr=False)


@pytest.fixture
def spans(monkeypatch):
    return Spans(monkeypatch)


def store():
    async def load(_shard, _key):
        return []

    async def save(_shard, _key, _value):
        pass

    return Stored(load, save)


@pytest.mark.parametrize(
    ("request_", "tree"),
    [
        (Work(), SAVED),
        (Work(then=["l"]), f">test/work(<test/work({SAVED} save))"),
        (Work(fail="declared"), ">test/work!ClosedError(<test/work(save))"),
        (Work(fail="other"), ">test/work!CallFailed(<test/work!KeyError)"),
        (Work(sleep_s=5), SAVED),  # its caller leaves
    ],
)
async def test_a_call_is_a_client_span_and_a_server_span(fleet, spans, request_, tree):
    await fleet.add("a", state=store())
    await fleet.router.ask_many({"k": Work(), "l": Work()}, work)
    spans.tree()
    with spans.span("web"), contextlib.suppress(ClosedError, CallFailed, TimeoutError):
        await asyncio.wait_for(fleet.router.ask("k", work, request_), 1)
    await asyncio.sleep(10)
    assert spans.tree() == f"web({tree})"


async def test_a_plain_handler_has_only_its_own_callers_baggage(fleet, spans):
    executor = fleet.executor("a")
    executor.serve(plan)(lambda _shard, _request: str(baggage.get_baggage("plan")))
    await fleet.enter(executor)
    token = context.attach(baggage.set_baggage("plan", "gold"))
    assert await fleet.router.ask("k", plan, None) == "gold"
    context.detach(token)
    assert await fleet.router.ask("k", plan, None) == "None"
    assert spans.finished()[-1].attributes == {
        "rpc.system.name": "shard_coordinator",
        "rpc.method": "test/plan",
        "rpc.status_code": "OK",
        "shard_coordinator.shard": "k",
    }


@pytest.mark.parametrize("is_disabled", [False, True])
async def test_a_provider_that_is_set_up_late_is_found(fleet, monkeypatch, is_disabled):
    await fleet.add("a")
    await fleet.router.ask("k", work, Work())
    if is_disabled:
        monkeypatch.setenv("OTEL_PYTHON_DISABLED_INSTRUMENTATIONS", "redis, shard_coordinator")
    spans = Spans(monkeypatch)
    await asyncio.sleep(1)
    await fleet.router.ask("k", work, Work())
    assert spans.tree() == ("" if is_disabled else ">test/work(<test/work)")


@pytest.mark.parametrize("fault", ["on_start", "on_end", "inject", "extract", "large", "number"])
async def test_a_tracers_fault_fails_no_call(fleet, spans, monkeypatch, fault):
    def fail(*_arguments, **_options):
        raise RuntimeError(fault)

    if fault.startswith("on_"):
        spans.provider.add_span_processor(type("Broken", (SpanProcessor,), {fault: fail})())
    elif value := {"large": "x" * 100_000, "number": 1}.get(fault):
        monkeypatch.setattr(propagate, "inject", lambda headers: headers.update(name=value))
    else:
        monkeypatch.setattr(propagate, fault, fail)
    await fleet.add("a", state=store())
    assert await fleet.start("k", Work()) == "a"


async def serve_crashes(fleet):
    sentry_sdk.set_tag("service", "bank")  # so that there is a scope that calls could share
    executor = fleet.executor("a")

    @executor.serve(work)
    async def on_work(shard, request):
        sentry_sdk.set_user({"id": shard.key})
        await asyncio.sleep(1)
        raise (ClosedError if request.fail else RuntimeError)(shard.key)

    await fleet.enter(executor)


@pytest.mark.parametrize("rate", [None, 1.0])
async def test_each_crash_reaches_sentry_with_its_own_user_and_trace(fleet, rate):
    async def request(key, fail=""):
        with sentry_sdk.isolation_scope():
            sentry_sdk.continue_trace({})
            with sentry_sdk.start_span(name="web") if rate else contextlib.nullcontext():
                traces[key] = sentry_sdk.get_traceparent().partition("-")[0]
                await fleet.start(key, Work(fail=fail))

    traces = {}
    with sentry(traces_sample_rate=rate) as (events, spans):
        await serve_crashes(fleet)
        await asyncio.gather(request("ann"), request("bob"), request("cat", "declared"))
        sentry_sdk.flush()
    found = [
        (
            event["exception"]["values"][-1]["value"],
            event["user"]["id"],
            event["tags"]["shard_coordinator.shard"],
            event["contexts"]["trace"]["trace_id"],
        )
        for event in events
    ]
    assert sorted(found) == [(key, key, key, traces[key]) for key in ("ann", "bob")]
    assert sum(span["name"] == "test/work" for span in spans) == (6 if rate else 0)


async def test_a_storm_of_crashes_sends_few_events(fleet):
    with sentry() as (events, _):
        await serve_crashes(fleet)
        keys = dict.fromkeys(map(str, range(50)), Work(fail="declared"))
        await fleet.router.ask_many(keys, work)
        await fleet.router.ask_many(dict.fromkeys(keys, Work()), work)
    assert len(events) == 10


async def test_a_frequent_crash_hides_no_other_in_the_log(fleet, caplog):
    await fleet.add("a")
    await fleet.router.ask("k", work, Work())
    for fail in ["other"] * 5 + ["timed_out", "declared"]:
        await fleet.start("k", Work(fail=fail))
    lines = [line for line in caplog.records if line.message.startswith("call_failed")]
    found = [(line.levelno, line.exc_info[0]) for line in lines]
    assert found == [(logging.ERROR, KeyError), (logging.ERROR, TimedOut)]


async def serve(fleet, method, handler, **options):
    executor = fleet.executor("a", **options)
    executor.serve(method)(handler)
    await fleet.enter(executor)


@pytest.mark.usefixtures("spans")
async def test_a_traced_response_is_made_with_its_callers_variables(fleet):
    price = Method[None, Price]("price")
    await serve(fleet, price, lambda _shard, _request: Price())
    locale.set("de")
    assert (await fleet.router.ask("k", price, None)).locale == "de"


@pytest.mark.usefixtures("spans")
async def test_a_frozen_error_reaches_a_traced_caller(fleet):
    async def on_pay(_shard, cents):
        raise OverdrawnError(cents)

    pay = Method[int, None]("pay", raises=(OverdrawnError,))
    await serve(fleet, pay, on_pay)
    assert await fleet.start("k", 3, pay) == OverdrawnError(3)


async def test_a_span_gets_no_credential_of_an_error(fleet, spans):
    async def on_plan(_shard, _request):
        raise ConnectionError(f"cannot reach postgresql://app:{SECRET}@db")

    await serve(fleet, plan, on_plan)
    await fleet.start("k", None, plan)
    (crash,) = (event.attributes for span in spans.finished() for event in span.events)
    assert crash["exception.message"] == "cannot reach postgresql://***@db"
    assert "in on_plan" in crash["exception.stacktrace"]
    assert SECRET not in crash["exception.stacktrace"]


async def test_sentry_gets_nothing_that_the_program_hides(fleet):
    async def state(_shard):
        yield {}

    def on_login(_shard, request, state):
        state["pin"] = request.pin
        raise KeyError

    login = Method[Login, None]("login")
    without_state = {"stack_frame_variables": {"mode": "denylist", "terms": ["state"]}}
    with sentry(data_collection=without_state) as (events, _):
        await serve(fleet, login, on_login, state=state)
        await fleet.start("k", Login(SECRET), login)
    assert len(events) == 1
    assert SECRET not in json.dumps(events)


async def test_sentry_samples_each_call_from_outside_a_span_by_itself(fleet):
    with sentry(traces_sample_rate=0.5) as (_, spans):
        sentry_sdk.set_tag("service", "bank")  # so that the calls have one scope
        await fleet.add("a")
        for _ in range(60):
            await fleet.router.ask("k", work, Work())
        sentry_sdk.flush()
    assert 0 < len(spans) < 60


@pytest.mark.parametrize(("other", "count"), [(OutcomeUnknown, 0), (KeyError, 1)])
async def test_a_group_of_unconfirmed_saves_is_no_crash(fleet, other, count):
    async def on_plan(_shard, _request):
        raise ExceptionGroup("of a task group", [OutcomeUnknown("not saved"), other("other")])

    with sentry() as (events, _):
        await serve(fleet, plan, on_plan)
        await fleet.start("k", None, plan)
    assert len(events) == count
