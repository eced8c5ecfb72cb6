"""`Executor(state=...)`: a shard's task, jobs and requests share one value, which is saved last."""

import asyncio
import contextlib
import threading

import pytest

from shard_coordinator import Executor, FencedOut, Misdirected, SqlStore, Stored, Unavailable
from shard_coordinator.testing import LocalCluster
from tests.client.executor.runs.run_kinds import forever

KINDS = ["store", "generator", "plain generator", "store in a generator"]


class Rows:
    """A database of lists, and each kind of `state` that keeps a shard's list in it."""

    def __init__(self, load_s=0):
        self.saved, self.loads, self.load_s = {}, 0, load_s
        self.load_error = self.save_error = None
        self.store = Stored(self.load, self.save, delete=self.delete)

    async def load(self, _shard, key):
        await asyncio.sleep(self.load_s)
        if self.load_error is not None:
            raise self.load_error
        self.loads += 1
        return list(self.saved.get(key, ()))

    async def save(self, _shard, key, value):
        if (error := self.save_error) is not None:
            self.save_error = None
            raise error
        self.saved[key] = list(value)

    async def delete(self, _shard, key):
        self.saved.pop(key, None)

    def state(self, kind):
        async def generate(shard):
            value = await self.load(shard, shard.key)
            yield value
            await self.save(shard, shard.key, value)

        def generate_in_thread(shard):
            value = list(self.saved.get(shard.key, ()))
            yield value
            self.saved[shard.key] = value

        async def wrap_store(shard):
            async with self.store.open(shard), self.store.use(shard) as stored:
                yield stored.value

        states = (self.store, generate, generate_in_thread, wrap_store)
        return dict(zip(KINDS, states, strict=True))[kind]


def new_executor(cluster, state, task=None, *, name="a", **task_options):
    executor = Executor(cluster.endpoints, namespace="test", name=name, state=state)
    if task is not None:
        executor.task(task, **task_options)
    return executor


@contextlib.asynccontextmanager
async def running(state, task=None, **task_options):
    async with (
        LocalCluster(shard_count=1) as cluster,
        new_executor(cluster, state, task, **task_options) as executor,
    ):
        await cluster.until(lambda: executor.owned("0"))
        yield cluster, executor


@pytest.mark.parametrize("kind", KINDS)
async def test_task_job_and_request_share_a_value_that_is_saved_after_the_task(kind):
    rows = Rows()

    async def task(shard, state):
        state.append("task")
        try:
            await forever()
        finally:
            await asyncio.sleep(3)
            first.state(shard).append("clean-up")

    async with LocalCluster(shard_count=1) as cluster:
        first = new_executor(cluster, rows.state(kind), task)
        first.job(every=3600, name="note")(lambda _shard, state: state.append("job"))
        async with first:
            await cluster.advance(5)
            shard = first.owned("0")
            with shard.in_use():
                first.state(shard).append("request")
            async with new_executor(cluster, rows.state(kind), name="b") as second:
                await cluster.move("0", to="b")
                await cluster.until(lambda: second.owned("0"))
                assert second.state(second.owned("0")) == ["task", "job", "request", "clean-up"]
                assert second.owned("0").last_stop_was_clean
                with pytest.raises(Misdirected):
                    first.state(shard)


@pytest.mark.parametrize("kind", ["store", "generator"])
async def test_nothing_runs_or_serves_until_the_state_has_loaded(kind):
    rows, runs = Rows(load_s=3), []
    rows.load_error = OSError("no database")

    async def task(shard):
        runs.append(shard)
        await forever()

    async with (
        LocalCluster(shard_count=1) as cluster,
        new_executor(cluster, rows.state(kind), task) as executor,
    ):
        for _ in range(2):  # during the load, and after its failure
            await cluster.advance(2)
            assert (executor.owned("0"), executor.running(), runs) == (None, {}, [])
        rows.load_error = None
        await cluster.until(lambda: runs, within_s=300)
        assert executor.owned("0") is runs[0]


async def test_a_hung_load_does_not_keep_the_shard_from_moving():
    async with (
        LocalCluster(shard_count=1) as cluster,
        new_executor(cluster, Rows(load_s=1000).state("generator"), forever),
    ):
        await cluster.advance(1)
        async with new_executor(cluster, Rows().store, name="b") as second:
            await cluster.operator().drain_executor("test", "a", reason="test")
            await cluster.until(second.running, within_s=15)


@pytest.mark.parametrize("kind", KINDS)
async def test_an_unused_shard_ends_although_its_task_changes_the_state(kind, caplog):
    rows, ticks = Rows(), []

    async def tick(_shard, state):
        while True:
            state.append(1)
            ticks.append(1)
            await asyncio.sleep(1)

    async with (
        LocalCluster(policy={"idle_shard_ttl_s": 10}) as cluster,
        new_executor(cluster, rows.state(kind), tick),
        cluster.router() as router,
    ):
        await router.lookup("site")
        await cluster.advance(9)
        assert cluster.owners()
        await cluster.until(lambda: not cluster.owners(), within_s=6)
    assert rows.saved == {"site": ticks}
    assert "held_value" not in caplog.text


@pytest.mark.heavy
@pytest.mark.parametrize("option", [{"idle_timeout_s": 3}, {"min_idle_s": 1, "max_shards": 1}])
async def test_a_shard_whose_work_has_failed_does_not_end_before_that_work_is_done(option):
    rows, epochs = Rows(), set()
    rows.saved["phone"] = ["message"]

    async def send(shard, state):
        await asyncio.sleep(0.5)
        if state:
            epochs.add(shard.epoch)
            with shard.in_use():
                if cluster.now() < repaired_at:
                    raise ConnectionError("the gateway is down")
                state.clear()
        await forever()

    async with LocalCluster() as cluster, cluster.router() as router:
        executor = Executor(cluster.endpoints, namespace="test", state=rows.store, **option)
        executor.task(send)
        async with executor:
            repaired_at = cluster.now() + 60
            await router.lookup("phone")
            with contextlib.suppress(Unavailable):
                await router.lookup("next")  # it wants the place, if there is only one
            await cluster.until(lambda: "phone" not in cluster.owners(), within_s=120)
    assert rows.saved["phone"] == []
    assert len(epochs) == 1


@pytest.mark.parametrize(("has_state", "is_in_block"), [(True, False), (False, True)])
async def test_other_failing_tasks_do_not_keep_an_idle_shard(has_state, is_in_block):
    async def fail(shard):
        with shard.in_use() if is_in_block else contextlib.nullcontext():
            raise LookupError("no such device")

    async with (
        LocalCluster(policy={"idle_shard_ttl_s": 3}) as cluster,
        new_executor(cluster, Rows().store if has_state else None, fail),
        cluster.router() as router,
    ):
        await router.lookup("typo")
        await cluster.advance(30)
        assert not cluster.owners()


async def test_a_task_that_holds_its_own_value_stays_and_is_explained_once(caplog):
    store = Rows().store

    async def hold(shard):
        async with store.open(shard), store.use(shard):
            await forever()

    async with (
        LocalCluster(policy={"idle_shard_ttl_s": 10}) as cluster,
        new_executor(cluster, None, hold),
        cluster.router() as router,
    ):
        await asyncio.gather(router.lookup("one"), router.lookup("two"))
        await cluster.advance(9)
        assert "held_value_prevents_idle_end" not in caplog.text
        await cluster.advance(40)
        assert len(cluster.owners()) == 2
    assert caplog.text.count("held_value_prevents_idle_end") == 1


@pytest.mark.parametrize("kind", ["store", "generator"])
async def test_a_failed_task_restarts_with_the_state_in_memory_and_skips_no_save(kind):
    rows = Rows()

    async def task(_shard, state):
        state.append(len(state))
        try:
            if len(state) == 3:
                await forever()
        finally:
            raise OSError("the task has failed")

    async with running(rows.state(kind), task) as (cluster, executor):
        await cluster.until(lambda: len(executor.state(executor.owned("0"))) == 3)
    assert (rows.loads, rows.saved) == (1, {"0": [0, 1, 2]})


@pytest.mark.heavy
@pytest.mark.parametrize("style", ["cancelled", "stops itself", "thread"])
async def test_a_failed_state_stops_the_task_first_and_both_start_again(style):
    log, broken = [], asyncio.Event()

    async def connection():
        await broken.wait()
        broken.clear()
        raise OSError("disconnected")

    async def generate(_shard):
        log.append("load")
        try:
            async with asyncio.TaskGroup() as tasks:
                reader = tasks.create_task(connection())
                yield
                reader.cancel()
        finally:
            log.append("close")

    async def task(shard):
        log.append("start")
        try:
            await (forever() if style == "cancelled" else shard.wanted_elsewhere())
        finally:
            await asyncio.sleep(2)
            log.append("end")

    def plain_task(shard):
        log.append("start")
        shard.wait_for_stop()
        log.append("end")

    function = plain_task if style == "thread" else task
    async with running(generate, function, stops_itself=style == "stops itself") as (cluster, _):
        await cluster.until(lambda: len(log) == 2)
        broken.set()
        await cluster.until(lambda: len(log) == 6)
        await cluster.advance(10)
    assert log == ["load", "start", "end", "close"] * 2


@pytest.mark.parametrize("who_saves", ["the store", "the task"])
async def test_a_value_that_is_lost_is_loaded_again(who_saves):
    rows, seen = Rows(), []
    rows.save_error = FencedOut("someone has edited the row", epoch=1, highest=1)

    async def task(_shard, stored):
        seen.append(list(stored.value))
        stored.value.append(len(seen))
        if who_saves == "the task":
            with contextlib.suppress(FencedOut):
                await stored.save()
        await forever()

    async with running(rows.store, task) as (cluster, _):
        await cluster.until(lambda: rows.saved)
    assert (seen, rows.saved) == ([[], []], {"0": [2]})


async def test_a_request_that_deletes_the_value_restarts_the_task_without_a_failure(caplog):
    rows, seen = Rows(), []
    rows.saved["0"] = ["old"]

    async def task(_shard, state):
        seen.append(state)
        await forever()

    async with running(rows.store, task) as (cluster, executor):
        async with rows.store.use(executor.owned("0")) as stored:
            await stored.delete()
        await cluster.until(lambda: len(seen) == 2)
    assert (seen, rows.saved) == ([["old"], []], {})
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


@pytest.mark.heavy
async def test_threads_change_and_save_the_held_value(tmp_path):
    store, saved = SqlStore(f"sqlite:///{tmp_path}/state.db", default=0), threading.Event()

    def task(shard, stored):
        with shard.in_use(), stored.transaction():
            stored.value += 1
        saved.set()
        shard.wait_for_stop()

    def request(shard):
        with shard.in_use():
            stored = store.held(shard)
            stored.value += 10
            stored.save_blocking()

    async with running(store, task) as (cluster, executor):
        await cluster.until(saved.is_set)
        await asyncio.to_thread(request, shard := executor.owned("0"))
        await cluster.kill("a")
        async with new_executor(cluster, store, name="b") as second:
            await cluster.until(lambda: second.owned("0"))
            shard = second.owned("0")
            assert second.state(shard) == 11
        with pytest.raises(Misdirected):
            store.held(shard)


async def test_a_job_has_succeeded_only_once_its_change_is_saved():
    rows = Rows()
    async with LocalCluster(shard_count=1) as cluster:
        executor = new_executor(cluster, rows.store)

        @executor.job(every=3600)
        async def note(_shard, stored):
            stored.value = ["job"]

        async with executor:
            await cluster.until(lambda: rows.saved, within_s=0.5)


def test_mistakes_are_explained():
    def new(**options):
        return Executor("http://unused.test", namespace="test", **options)

    generate = Rows().state("generator")
    with pytest.raises(TypeError, match="undecorated generator function or `Stored`"):
        new(state={})
    with pytest.raises(ValueError, match="`state` replaces `on_start`"):
        new(state=generate, on_start=print, on_stop=print)
    with pytest.raises(RuntimeError, match=r"`state` replaces `@executor\.shard`"):
        new(state=generate).shard(generate)
    with pytest.raises(TypeError, match="takes `stored`, but `state` is not a `Stored`"):
        new(state=generate).task(lambda _shard, stored: stored)
    with pytest.raises(TypeError, match="takes `stored`, but `state` is not a `Stored`"):
        new(state=generate).job(every=1, name="job")(lambda _shard, stored: stored)
    with pytest.raises(TypeError, match="missing a required argument: 'site'"):
        new(state=generate).task(lambda _shard, site: site)
    with pytest.raises(RuntimeError, match="this executor has no state"):
        new().state(None)
