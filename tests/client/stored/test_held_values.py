"""Calls and jobs wait for the values that a generator holds open. Also see `test_saves.py`."""

import asyncio
import contextlib
import copy

import pytest

from shard_coordinator import CallFailed, FencedOut, Method, OutcomeUnknown, Stored
from shard_coordinator.stored.held_values import held_by
from shard_coordinator.testing import LocalCluster

COMMIT_S = 0.1

add = Method[int, str]("add")


class Service:
    def __init__(self, cluster, router, stack):
        self.cluster, self.router, self.stack = cluster, router, stack
        self.rows, self.error, self.writes, self.closed, self.values = {}, None, 0, [], {}
        self.store = Stored(self.load, self.save, delete=self.delete, fenced=True)

    async def load(self, _shard, key):
        return copy.copy(self.rows.get(key, []))

    async def save(self, _shard, key, value):
        await asyncio.sleep(COMMIT_S)
        if self.error is not None:
            raise self.error
        self.rows[key], self.writes = value, self.writes + 1

    async def delete(self, _shard, key):
        self.rows.pop(key, None)

    async def state(self, shard):
        async with self.store.open(shard), self.store.use(shard) as stored:
            self.values[shard.key] = stored
            yield stored
            self.closed.append(shard.key)

    async def serve(self, handler, state=None):
        executor = self.cluster.executor("a", state=state or self.state)
        executor.serve(add)(handler)
        await self.start(executor)

    async def start(self, executor):
        self.executor = await self.stack.enter_async_context(executor)
        await self.cluster.place({"k": "a"})

    async def ask(self, number, after_s=0.0):
        """Return the answer or the error's class, and the time that it took."""
        await asyncio.sleep(after_s)
        began_at = self.cluster.now()
        try:
            answer = await self.router.ask("k", add, number)
        except (CallFailed, OutcomeUnknown) as error:
            answer = type(error)
        return answer, round(self.cluster.now() - began_at, 2)


@pytest.fixture
async def service():
    async with (
        LocalCluster() as cluster,
        cluster.router() as router,
        contextlib.AsyncExitStack() as stack,
    ):
        yield (service := Service(cluster, router, stack))
        service.error = None


async def append(_shard, number, state):
    state.value.append(number)
    return "added"


async def save_or_queue(_shard, number, state):
    state.value.append(number)
    try:
        await state.save()
    except OutcomeUnknown:
        return "queued"
    return "added"


async def commit_or_queue(_shard, number, state):
    try:
        async with state.transaction() as value:
            value.append(number)
    except OutcomeUnknown:
        return "queued"
    return "added"


def commit_or_queue_in_thread(_shard, number, state):
    try:
        with state.transaction() as value:
            value.append(number)
    except OutcomeUnknown:
        return "queued"
    return "added"


async def test_an_answer_waits_for_every_held_value_and_writes_only_the_changed(service):
    names = [f"k/{number}" for number in range(30)]

    async def state(shard):
        async with service.store.open(shard), contextlib.AsyncExitStack() as stack:
            yield [await stack.enter_async_context(service.store.use(shard, n)) for n in names]

    async def handle(_shard, number, state):
        for stored in state[::number]:
            stored.value.append(number)
        return "added"

    await service.serve(handle, state)
    assert await service.ask(29) == ("added", COMMIT_S)
    assert service.rows == {"k/0": [29], "k/29": [29]}
    shard = service.executor.owned("k")
    assert [held.value.key for held in held_by(shard)] == names
    await service.executor.leave()
    assert not held_by(shard)


async def test_an_answer_waits_for_the_value_of_a_shard_generator(service):
    executor = service.cluster.executor("a")
    executor.shard(service.state)

    @executor.serve(add)
    async def handle(shard, number):
        return await append(shard, number, service.values["k"])

    await service.start(executor)
    await service.ask(1)
    assert service.rows == {"k": [1]}


async def test_a_block_of_a_generators_task_is_not_held(service):
    async def poll(shard):
        async with service.store.use(shard):
            await asyncio.Future()

    async def state(shard):
        async with service.store.open(shard):
            task = asyncio.create_task(poll(shard))
            yield
            task.cancel()

    await service.serve(append, state)
    await service.cluster.advance(1)
    assert not held_by(service.executor.owned("k"))


@pytest.mark.parametrize("handler", [save_or_queue, commit_or_queue])
async def test_a_handler_that_saves_waits_for_no_later_change_of_others(service, handler):
    await service.serve(handler)
    await service.ask(0)
    results = await asyncio.gather(*(service.ask(n, n * 0.03) for n in range(20)))
    assert max(took_s for _, took_s in results) <= 2 * COMMIT_S


@pytest.mark.parametrize("handler", [save_or_queue, commit_or_queue, commit_or_queue_in_thread])
async def test_a_handler_that_catches_the_error_of_its_save_may_answer(service, handler):
    await service.serve(handler)
    service.error = ConnectionError("down")
    assert (await service.ask(1))[0] == "queued"


async def change_after_save(state):
    await state.save()
    state.value.append(2)


async def change_while_a_task_saves(state):
    saving = asyncio.create_task(state.save())
    await asyncio.sleep(COMMIT_S / 4)
    state.value.append(2)
    await saving


async def change_in_a_task_during_the_save(state):
    asyncio.get_running_loop().call_later(COMMIT_S / 2, state.value.append, 2)
    await state.save()


@pytest.mark.parametrize(
    "steps", [change_after_save, change_while_a_task_saves, change_in_a_task_during_the_save]
)
async def test_an_answer_waits_for_a_change_that_its_own_save_has_missed(service, steps):
    async def handle(_shard, number, state):
        if number == 1:
            state.value.append(1)
            await steps(state)
        else:
            await state.save()
        return "added"

    await service.serve(handle)
    if steps is change_while_a_task_saves:  # another request then waits for the next write
        other = asyncio.create_task(service.ask(0, COMMIT_S / 2))
        service.stack.callback(other.cancel)
    await service.ask(1)
    assert service.rows == {"k": [1, 2]}


@pytest.mark.parametrize("read_only", [False, True])
async def test_code_without_the_state_goes_on_beside_unsaved_changes(service, read_only):
    executor, runs = service.cluster.executor("a", state=service.state), []
    executor.serve(add)(append)

    @executor.serve(ping := Method[None, str]("ping", read_only=read_only))
    async def on_ping(_shard, _request):
        return "pong"

    @executor.job(every=2)
    async def alert(_shard):
        runs.append(1)

    await service.start(executor)
    service.error = ConnectionError("down")
    assert (await service.ask(1))[0] is OutcomeUnknown
    assert await service.router.ask("k", ping, None, timeout_s=1) == "pong"
    assert len(runs) >= 5


@pytest.mark.parametrize("way", ["state", "state in a thread", "stored", "block", "yields None"])
@pytest.mark.parametrize("is_job", [False, True])
async def test_code_that_gets_the_state_in_another_way_waits(service, way, is_job):
    lists, runs = {}, []

    async def state(shard):
        async with service.store.open(shard), service.store.use(shard) as stored:
            service.values["k"], lists["k"] = stored, stored.value
            yield None if way == "yields None" else stored.value

    async def change(shard, _number=0):
        runs.append(1)
        if way == "state":
            executor.state(shard).append(1)
        elif way == "state in a thread":
            await asyncio.to_thread(lambda: executor.state(shard).append(1))
        elif way == "block":
            async with service.store.use(shard) as stored:
                stored.value.append(1)
        else:
            (service.values["k"].value if way == "stored" else lists["k"]).append(1)
        return "added"

    async def job(shard):
        await change(shard)

    executor, service.error = service.cluster.executor("a", state=state), ConnectionError("down")
    executor.job(every=1)(job) if is_job else executor.serve(add)(change)
    await service.start(executor)
    if is_job:
        await service.cluster.advance(4)
    else:
        assert (await service.ask(1))[0] is OutcomeUnknown
    assert runs == [1]


async def test_a_handler_that_changes_nothing_answers_in_an_outage(service):
    async def signal(_shard, _number, state):
        return f"sent {len(state.value)}"

    await service.serve(signal)
    service.error = ConnectionError("down")
    assert await service.ask(1) == ("sent 0", 0.0)


@pytest.mark.parametrize("method", ["delete", "reload"])
async def test_a_handler_may_discard_its_own_change(service, method):
    async def handle(_shard, number, state):
        state.value.append(number)
        service.rows["k"] = ["edited"]
        await getattr(state, method)()
        if method == "reload":
            state.value.append(number + 1)
        return "done"

    await service.serve(handle)
    assert (await service.ask(1))[0] == "done"
    assert service.rows == ({"k": ["edited", 2]} if method == "reload" else {})


@pytest.mark.parametrize("is_changed", [False, True])
async def test_a_call_fails_if_another_ones_reload_has_discarded_its_change(service, is_changed):
    async def handle(_shard, number, state):
        if number == 2:
            service.rows["k"] = ["edited"]
            await state.reload()
        else:
            value = state.value
            await asyncio.sleep(1)
            value += [number] * is_changed
        return "done"

    await service.serve(handle)
    (slow, _), (reloading, _) = await asyncio.gather(service.ask(1), service.ask(2, 0.3))
    assert (slow, reloading) == (CallFailed if is_changed else "done", "done")
    assert service.rows == {"k": ["edited"]}


async def test_a_shard_generator_loads_a_value_again_that_only_a_handler_has_seen_fail(service):
    executor = service.cluster.executor("a")
    executor.shard(service.state)

    @executor.serve(add)
    async def handle(shard, number):
        await append(shard, number, service.values["k"])
        if number == 1:
            await service.values["k"].save()
        return "added"

    await service.start(executor)
    epoch = executor.owned("k").epoch
    service.error = FencedOut("edited", epoch=epoch, highest=epoch)
    assert (await service.ask(1))[0] != "added"
    service.error = None
    assert (await service.ask(2, 5))[0] == "added"
    assert service.rows == {"k": [2]}


@pytest.mark.parametrize("holder", ["state", "@shard"])
@pytest.mark.heavy
async def test_a_jobs_run_ends_with_its_save_and_delays_no_clean_up(service, holder):
    state = service.state if holder == "state" else None
    executor = service.cluster.executor("a", state=state, finish_timeout_s=2)

    async def with_state(_shard, state):
        state.value.append(1)

    async def without_state(shard):
        await with_state(shard, service.values["k"])

    if holder == "@shard":
        executor.shard(service.state)
    executor.job(every=5)(with_state if holder == "state" else without_state)
    service.error = ConnectionError("down")
    await service.start(executor)
    await service.cluster.advance(30)
    assert service.values["k"].value == [1]
    leaving = asyncio.create_task(executor.leave())
    await service.cluster.advance(10)
    assert service.closed == ["k"]
    service.error = None
    await leaving
