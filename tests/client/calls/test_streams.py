"""A stream ends and fails like a generator, and costs its owner a bounded amount."""

import asyncio
import contextlib
import datetime as dt
import itertools
import zoneinfo

import pytest

from shard_coordinator import Method, Stream, StreamInterrupted, errors
from shard_coordinator.executor.calls import streams
from shard_coordinator.link.wire import Wire
from tests.client.calls.fleet import ClosedError
from tests.client.calls.rooms import Rooms, lines, read, say
from tests.client.calls.tracers import Spans

watch = Stream[str, int]("watch", raises=(ClosedError,), read_only=True)
take = Stream[str, int]("take")
resumed = Stream[str, int]("resumed", resume=lambda how, _: how)
ERRORS = {"declared": ClosedError, "bug": KeyError, "unknown": errors.OutcomeUnknown}


async def serve(fleet, name="a", limits=None, **options):
    """Return the steps of the generators. Their request says what follows the items 1 and 2."""
    steps = []

    async def handler(_shard, how, stored):
        try:
            if how == "unknown":
                raise ERRORS[how]("x")
            for number in itertools.count(1) if how == "endless" else (1, 2):
                steps.append(number)
                yield number
            if how in ERRORS:
                raise ERRORS[how]("x")
            if how == "quiet":
                await asyncio.sleep(60)
                yield 3
            elif how == "unsendable":
                yield object()
            elif how == "transaction":
                async with stored.transaction():
                    yield 3
            elif how == "unsavable":
                stored.value.append(lambda: None)
                yield 3
        finally:
            await asyncio.sleep(0.01)
            steps.append("finally")

    def more(executor, _opened):
        for stream in watch, take, resumed:
            executor.serve(stream, **limits or {})(handler)

    await Rooms(fleet).add(name, more=more, **options)
    await fleet.router.ask("k", say, "hello")
    return steps


@pytest.mark.parametrize(
    ("stream", "how", "end"),
    [
        (watch, "", []),
        (take, "", []),
        (watch, "quiet", [3]),
        (watch, "declared", ["ClosedError"]),
        (watch, "bug", ["CallFailed"]),
        (resumed, "bug", ["CallFailed"]),
        (watch, "unsendable", ["CallFailed"]),
        (watch, "transaction", ["CallFailed"]),
        (resumed, "unsavable", ["CallFailed"]),
    ],
)
async def test_a_streams_end_follows_its_items(fleet, stream, how, end):
    steps = await serve(fleet)
    items = read(fleet, "k", stream, how)
    await asyncio.sleep(61 if how == "quiet" else 5)
    assert (items, steps) == ([1, 2, *end], [1, 2, "finally"])


@pytest.mark.parametrize("way", ["break", "error", "cancelled", "router"])
async def test_the_generator_ends_as_soon_as_its_reader_leaves(fleet, way):
    async def leave(router):
        async for item in router.stream("k", watch, "quiet"):
            if item == 2 and way == "break":
                break
            if item == 2 and way == "error":
                raise ValueError

    steps = await serve(fleet)
    async with fleet.cluster.router() as router:
        reading = asyncio.create_task(leave(router))
        await asyncio.sleep(1)
        if way == "cancelled":
            reading.cancel()
        await asyncio.sleep(0.02)
        assert ("finally" in steps) is (way != "router")
    (result,) = await asyncio.gather(reading, return_exceptions=True)
    await asyncio.sleep(0.02)
    assert steps == [1, 2, "finally"]
    assert isinstance(result, StreamInterrupted) is (way == "router")


@pytest.mark.parametrize(("stream", "ahead"), [(watch, 509), (take, 1)])
async def test_a_generator_runs_only_a_little_ahead_of_its_reader(fleet, stream, ahead):
    steps = await serve(fleet)
    slow = read(fleet, "k", stream, "endless", pause_s=3600)
    await asyncio.sleep(10)
    assert slow == [1]
    assert len(steps) <= ahead
    async for number in fleet.router.stream("k", stream, "endless"):
        if number == 2 * ahead:  # beyond the first window
            break


async def test_no_generator_goes_on_while_its_link_is_full(fleet, monkeypatch):
    wires, attach = [], Wire.attach
    monkeypatch.setattr(Wire, "attach", lambda wire, link: wires.append(wire) or attach(wire, link))
    steps = await serve(fleet)
    (wire,) = [wire for wire in wires if hasattr(wire.link, "has_ticket")]
    wire.pause_writing()
    readers = [read(fleet, "k", watch, "") for _ in range(200)]
    await asyncio.sleep(1)
    assert steps == [1] * 200
    wire.resume_writing()
    await asyncio.sleep(1)
    assert readers == [[1, 2]] * 200


async def test_timeouts_around_a_yield_cannot_flood_a_reader(fleet, monkeypatch):
    monkeypatch.setattr(streams, "_OVERDRAFT_BYTES", 1000)
    executor, made = fleet.executor("a"), []

    @executor.serve(take)
    async def impatient(_shard, _how):
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(1):
                    made.append(1)
                    yield 1

    await fleet.enter(executor)
    read(fleet, "k", take, "", pause_s=3600)
    await asyncio.sleep(100)
    assert 5 < len(made) < 12


async def test_a_stream_that_fails_at_each_opening_is_not_resumed_for_ever(fleet):
    steps = await serve(fleet)
    items = read(fleet, "k", resumed, "unknown", timeout_s=10)
    await asyncio.sleep(11)
    assert items == ["StreamInterrupted"]
    assert 3 < len(steps) < 12


async def test_streams_have_limits_of_their_own(fleet):
    await serve(fleet, limits={"max_calls_per_shard": 2})
    readers = [read(fleet, "k", watch, "quiet") for _ in range(3)]
    await asyncio.sleep(1)
    assert readers == [[1, 2], [1, 2], ["Overloaded"]]


@pytest.mark.long
async def test_a_key_with_ten_thousand_readers_takes_calls_and_moves(fleet):
    rooms = Rooms(fleet, "generator")
    await rooms.add("a")
    await fleet.router.ask("k", say, "one")
    readers = [read(fleet, "k", lines, 0) for _ in range(10_000)]
    await asyncio.sleep(1)
    await rooms.add("b")
    await fleet.cluster.move("k", "b")
    await fleet.router.ask("k", say, "two")
    await asyncio.sleep(5)
    assert readers == [["one", "two"]] * 10_000


async def test_operators_see_the_number_of_streams_and_no_latency(fleet):
    await Rooms(fleet).add("a")
    for key in "kkl":
        read(fleet, key, lines, 0)
    await asyncio.sleep(10)
    async with fleet.cluster.operator() as operator:
        figures = (await operator.executor("test", "a")).requests
    assert (figures.streams, figures.running, figures.mean_s, figures.errors) == (3, 0, None, 0)


async def test_an_item_arrives_as_exactly_as_a_response(fleet):
    times = Stream[None, dt.datetime]("times", read_only=True)
    time = dt.datetime(2026, 1, 31, 23, 30, tzinfo=zoneinfo.ZoneInfo("America/New_York"))
    executor = fleet.executor("a")

    @executor.serve(times)
    async def on_times(_shard, _request):
        yield time

    await fleet.enter(executor)
    assert [repr(item) async for item in fleet.router.stream("k", times, None)] == [repr(time)]


async def test_streams_and_methods_are_not_taken_for_each_other(fleet):
    await serve(fleet)
    with pytest.raises(TypeError, match="expected a `Method`"):
        await fleet.router.ask("k", watch, "")
    with pytest.raises(TypeError, match="expected a `Stream`"):
        fleet.router.stream("k", say, "")
    with pytest.raises(errors.CallRefused):
        await fleet.router.ask("k", Method[str, int]("watch"), "")
    with pytest.raises(errors.CallRefused):
        await anext(fleet.router.stream("k", Stream[str, int]("say"), ""))


async def test_a_wrong_declaration_gets_a_clear_error(fleet):
    def plain(_shard, _request):
        yield 1

    async def generator(_shard, _request):
        yield 1

    executor = fleet.executor("a")
    with pytest.raises(TypeError, match="must be an async generator"):
        executor.serve(watch)(plain)
    with pytest.raises(TypeError, match="declare it as a `Stream`"):
        executor.serve(say)(generator)
    with pytest.raises(TypeError, match="while_stopping"):
        executor.serve(watch, while_stopping=True)(generator)
    with pytest.raises(TypeError, match="give both types"):
        executor.serve(Stream("bare"))
    executor.serve(watch)(generator)
    with pytest.raises(ValueError, match="already has a handler"):
        executor.serve(Method[str, int]("watch"))(lambda _shard, _request: 1)


async def test_interceptors_wrap_a_whole_stream(fleet):
    @contextlib.contextmanager
    def note(call):
        side = "owner" if call.shard else "caller"
        yield
        if call.method is take:
            steps.append(f"{side} ends")

    steps = []
    steps = await serve(fleet, interceptors=[note])
    async with fleet.cluster.router(interceptors=[note]) as router:
        assert [item async for item in router.stream("k", take, "")] == [1, 2]
    assert steps == [1, 2, "finally", "owner ends", "caller ends"]


async def test_a_move_ends_a_streams_spans_without_an_error(fleet, monkeypatch):
    spans, rooms = Spans(monkeypatch), Rooms(fleet)
    await rooms.add("a")
    await fleet.router.ask("k", say, "one")
    await rooms.add("b")
    spans.tree()
    read(fleet, "k", lines, 0)
    await asyncio.sleep(1)
    await fleet.cluster.move("k", "b")
    await asyncio.sleep(1)
    assert spans.tree() == ">test/lines(<test/lines)"


@pytest.mark.long
async def test_a_stream_ends_with_its_routers_right_to_call(fleet):
    rooms = Rooms(fleet)
    await rooms.add("a")
    items = read(fleet, "k", lines, 0)
    await asyncio.sleep(5)
    fleet.router._call_keys._task.cancel()
    await asyncio.sleep(22 * 60)
    assert (items, rooms.counts) == (["StreamInterrupted"], {"opened": 1, "closed": 1})
