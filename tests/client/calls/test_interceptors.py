"""Interceptors wrap each call at both ends, and what they set reaches nothing else."""

import asyncio
import contextlib
import contextvars
import copy
import logging
from collections import Counter

import pytest

from shard_coordinator import CallFailed, Method, Stored, Unavailable
from shard_coordinator.testing import LocalCluster
from tests.client.calls.fleet import ClosedError, Work, work

request_id = contextvars.ContextVar("request_id", default="-")
whoami = Method[None, str]("whoami")


@contextlib.contextmanager
def send_id(call):
    call.metadata["id"] = request_id.get()
    yield


@contextlib.contextmanager
def take_id(call):
    request_id.set(call.metadata.get("id", "-"))
    yield


def noting(steps, name):
    """Return an interceptor that swallows errors."""

    @contextlib.contextmanager
    def note(_call):
        steps.append(f"{name} begins")
        try:
            yield
        except BaseException as error:  # noqa: BLE001
            steps.append(f"{name} {type(error).__name__}")
        else:
            steps.append(f"{name} ends")

    return note


async def router_with(fleet, *interceptors):
    return await fleet.stack.enter_async_context(fleet.cluster.router(interceptors=interceptors))


@pytest.mark.parametrize(
    ("fail", "at_owner", "at_caller"),
    [
        ("", "ends", "ends"),
        ("declared", "ClosedError", "ClosedError"),
        ("other", "KeyError", "CallFailed"),
    ],
)
async def test_interceptors_nest_and_cannot_suppress_an_error(fleet, fail, at_owner, at_caller):
    steps = []
    await fleet.add("a", interceptors=[noting(steps, "c"), noting(steps, "d")])
    fleet.router = await router_with(fleet, noting(steps, "a"), noting(steps, "b"))
    result = await fleet.start("k", Work(fail=fail))
    assert (type(result).__name__ if fail else "ends") == at_caller
    ends = [f"d {at_owner}", f"c {at_owner}", f"b {at_caller}", f"a {at_caller}"]
    assert steps == [f"{name} begins" for name in "abcd"] + ends


@pytest.mark.parametrize(("error", "seen"), [(ClosedError, ClosedError), (KeyError, CallFailed)])
@pytest.mark.parametrize("is_early", [True, False])
async def test_an_owners_interceptor_fails_a_call_like_its_handler(fleet, error, seen, is_early):
    @contextlib.asynccontextmanager
    async def refuse(call):
        await asyncio.sleep(1)
        if not is_early:
            yield
        raise error(call.key)

    await fleet.add("a", interceptors=[refuse])
    assert type(await fleet.start("k", Work())) is seen
    assert fleet.begun[0] == (not is_early)


async def test_a_crash_that_becomes_a_declared_error_is_answered_after_its_save(fleet):
    rows = {}

    async def load(_shard, _key):
        return []

    async def save(_shard, key, value):
        await asyncio.sleep(1)
        rows[key] = copy.copy(value)

    @contextlib.contextmanager
    def translate(call):
        try:
            yield
        except KeyError:
            raise ClosedError(call.key) from None

    executor = fleet.executor("a", state=Stored(load, save), interceptors=[translate])

    @executor.serve(work)
    async def on_work(_shard, _request, state):
        state.append(1)
        raise KeyError

    await fleet.enter(executor)
    assert type(await fleet.start("k", Work())) is ClosedError
    assert rows == {"k": [1]}


async def test_a_call_that_is_given_up_inside_an_interceptor_does_not_begin(fleet):
    steps = []

    @contextlib.asynccontextmanager
    async def slow(_call):
        await asyncio.sleep(5)
        yield

    await fleet.add("a", interceptors=[noting(steps, "owner"), slow])
    router = await router_with(fleet, noting(steps, "caller"))
    await router.ask("k", work, Work(1))
    steps.clear()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(router.ask("k", work, Work()), 1)
    await asyncio.sleep(10)
    assert steps[2:] == ["caller CancelledError", "owner TimedOut"]
    assert not fleet.begun[0]


@pytest.mark.parametrize(("value", "error"), [(3, TypeError), ("x" * 40_000, ValueError)], ids=type)
async def test_bad_metadata_fails_only_its_own_call(fleet, value, error):
    @contextlib.contextmanager
    def fill(call):
        call.metadata["name"] = value if call.key == "bad" else "x" * 32_000
        yield

    await fleet.add("a")
    router = await router_with(fleet, fill)
    results = await router.ask_many({"k": Work(1), "bad": Work(2), "l": Work(3)}, work)
    assert {key: type(found) for key, found in results.errors.items()} == {"bad": error}
    assert fleet.begun == {1: 1, 3: 1}


async def test_each_call_of_a_batch_ends_its_interceptors_with_its_own_answer(fleet):
    took_s = {}

    @contextlib.contextmanager
    def timed(call):
        began = fleet.cluster.now()
        yield
        took_s[call.key] = round(fleet.cluster.now() - began)
        if call.key == "refused":
            raise PermissionError

    await fleet.add("a")
    requests = {"quick": Work(), "slow": Work(sleep_s=9), "refused": Work()}
    await fleet.router.ask_many(requests, work)
    results = await (await router_with(fleet, timed)).ask_many(requests, work)
    assert took_s == {"quick": 0, "slow": 9, "refused": 0}
    assert list(results.errors) == ["refused"]


async def test_a_function_that_is_no_interceptor_gets_a_clear_error(fleet):
    async def forgotten_decorator(_call):
        yield

    with pytest.raises(TypeError, match="must be a list of functions"):
        fleet.cluster.router(interceptors=send_id)
    await fleet.add("a", interceptors=[forgotten_decorator])
    with pytest.raises(CallFailed, match="must return a context manager"):
        await fleet.router.ask("k", work, Work())
    router = await router_with(fleet, contextlib.asynccontextmanager(forgotten_decorator))
    with pytest.raises(TypeError, match="must return a plain context manager"):
        await router.ask("k", work, Work())


async def test_a_request_id_reaches_a_plain_handler_and_the_log_of_a_crash(fleet, caplog):
    executor = fleet.executor("a", interceptors=[take_id])
    executor.serve(whoami)(lambda shard, _: request_id.get() if shard.key == "k" else 1 / 0)
    await fleet.enter(executor)
    router, logged = await router_with(fleet, send_id), []

    def note(record):
        logged.append((record.levelno, request_id.get()))
        return True

    with request_id.set("r1"), caplog.filtering(note):
        assert await router.ask("k", whoami, None) == "r1"
        with pytest.raises(CallFailed):
            await router.ask("bug", whoami, None)
    assert (logging.ERROR, "r1") in logged
    assert await fleet.router.ask("k", whoami, None) == "-"


async def test_a_routers_own_tasks_have_nothing_of_its_first_caller(fleet):
    async def first_calls():
        request_id.set("ann")
        await fleet.router.ask_many(dict.fromkeys("klm", Work()), work)
        fleet.router.refresh()

    await fleet.add("a")
    await asyncio.create_task(first_calls())
    assert not [task for task in asyncio.all_tasks() if task.get_context().get(request_id)]


async def test_no_calls_context_reaches_a_start_a_task_a_job_or_a_save():
    seen = Counter()

    def look(where):
        seen[where, request_id.get()] += 1

    def new_executor(name):
        async def load(_shard, _key):
            look("load")
            return []

        async def save(_shard, _key, _value):
            look("save")

        state = Stored(load, save)
        executor = cluster.executor(name, interceptors=[take_id], state=state, idle_timeout_s=2)

        @executor.task
        async def run(_shard):
            try:
                await asyncio.sleep(3)
            finally:
                look("task")

        @executor.job(every=1)
        async def tick(_shard):
            look("job")

        @executor.serve(whoami)
        async def on_whoami(shard, _request, state):
            state.append(1)
            await asyncio.sleep(0.3)
            if len(state) == 3:
                shard.finish()
            return request_id.get()

        return executor

    async def caller(name):
        request_id.set(name)
        for turn in range(12):
            with contextlib.suppress(Unavailable):
                assert await router.ask(f"k{turn % 4}", whoami, None) == name
            await asyncio.sleep(0.5)

    async with (
        LocalCluster() as cluster,
        cluster.router(interceptors=[send_id]) as router,
        new_executor("a") as first,
        new_executor("b"),
    ):
        calls = asyncio.gather(*map(caller, ["ann", "bob", "cat"]))
        await asyncio.sleep(4)
        await first.leave()
        await calls
    assert set(seen) == {(where, "-") for where in ("load", "save", "task", "job")}
