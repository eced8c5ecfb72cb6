"""`Stored` in plain executors, with a real node on virtual time and a store that is a dict."""

import asyncio
import contextlib
import threading

import pytest

from shard_coordinator import (
    Executor,
    FencedOut,
    LeaseLost,
    OutcomeUnknown,
    Stored,
    TimedOut,
    Unavailable,
)
from shard_coordinator.fencing import Token
from shard_coordinator.testing import LocalCluster
from tests.client.stored.counters import Store


class Service:
    """An executor, by default "a", whose shard "0" has all keys."""

    def __init__(self, cluster, stored, name="a", *, ends_when_idle=False, **options):
        self.cluster, self.stored = cluster, stored
        self.executor = Executor(cluster.endpoints, namespace="test", name=name, **options)

        @self.executor.shard
        async def run(shard):
            async with stored.open(shard, ends_when_idle=ends_when_idle):
                yield

    def use(self, key, shard="0"):
        return self.stored.use(self.executor.owned(shard), key)

    async def add(self, key, *, waits=False, shard="0"):
        async with self.use(key, shard) as counter:
            count = counter.value["count"] = counter.value["count"] + 1
            if waits:
                await counter.save()
            return count

    @property
    def keys_in_memory(self):
        (cache,) = self.stored._caches.values()
        return [entry.key for entry in cache.memory.entries]

    async def reports(self):
        await asyncio.sleep(0.1)
        page = await self.cluster.operator().events("test", kinds=["stop_failed"])
        return [(event.cause, event.detail) for event in page.events]


@pytest.fixture
def store():
    return Store()


@contextlib.asynccontextmanager
async def serving(store, *, in_batches=False, shard_count=1, policy=None, **options):
    options |= {"save_many": store.save_many} if in_batches else {"save": store.save}
    async with LocalCluster(shard_count=shard_count, policy=policy) as cluster:
        service = Service(cluster, Stored(store.load, **options))
        async with service.executor:
            await cluster.until(lambda: len(service.executor.running()) == shard_count)
            yield service


async def test_a_key_is_loaded_once_and_saved_within_a_second(store):
    async with serving(store) as service:
        assert store.loads == []
        cancelled = asyncio.create_task(service.add("k"))
        await asyncio.sleep(0)
        cancelled.cancel()  # the use that began the load
        counts = await asyncio.gather(*(service.add("k") for _ in range(50)))
        assert (sorted(counts), store.loads) == (list(range(1, 51)), ["k"])
        await asyncio.sleep(1)
        assert store.values == {"k": {"count": 50}}
        await asyncio.sleep(30)
    assert store.writes == [["k"]]


async def test_an_unchanged_key_is_written_only_for_its_first_awaited_save(store):
    async with serving(store, idle_s=5) as service:
        for key in ("dropped", "awaited", "stopped"):
            await asyncio.sleep(10)
            async with service.use(key) as counter:
                for _ in range(2 if key == "awaited" else 0):
                    await counter.save()  # `load` may have made the value up
    assert store.writes == [["awaited"]]


async def test_a_failed_load_is_not_remembered_and_a_slow_one_continues(store):
    async with serving(store) as service:
        for _ in range(2):
            with pytest.raises(OSError, match="cannot load"):
                await service.add("unknown")
        store.delay_s = 12
        with pytest.raises(TimedOut):
            await service.add("slow")
        store.delay_s = 0
        assert await service.add("slow") == 1
        assert (store.loads, service.keys_in_memory) == (["unknown"] * 2 + ["slow"], ["slow"])


async def test_changes_of_a_long_use_and_of_a_task_without_a_use_are_saved(store):
    async with serving(store, idle_s=20) as service:
        async with service.use("k") as counter:
            for count in range(1, 4):
                await asyncio.sleep(30.37)
                counter.value = {"count": count}
                await asyncio.sleep(1)
                assert store.values["k"] == {"count": count}
        for count in range(4, 8):  # for longer than `idle_s`
            await asyncio.sleep(15)
            counter.value["count"] = count
            await asyncio.sleep(1)
            assert store.values["k"] == {"count": count}


async def test_a_save_sees_whole_uses_although_they_always_overlap(store):
    async def transfer():
        while len(store.writes) < 10:
            async with service.use("k") as counter:
                counter.value["count"] += 1
                await asyncio.sleep(0.03)
                counter.value["copy"] = counter.value.get("copy", 0) + 1
            seen.append(store.values.get("k"))

    seen = []
    async with serving(store) as service, asyncio.TaskGroup() as tasks:
        for _ in range(3):
            tasks.create_task(transfer())
            await asyncio.sleep(0.011)
    assert all(value["count"] == value["copy"] for value in filter(None, seen))
    assert len(seen) > 0.9 * 3 * 7.5 / 0.03  # the pauses cost little


async def test_plain_functions_run_in_threads_and_a_thread_can_wait_for_a_save():
    threads, saved = set(), {}

    def load(_shard, _key):
        threads.add(threading.current_thread())
        return {1}

    def save(_shard, key, value):
        threads.add(threading.current_thread())
        saved[key] = value

    def handler(numbers):
        numbers.value.add(2)
        numbers.save_blocking()
        return dict(saved)

    store = type("Plain", (), {"load": staticmethod(load), "save": staticmethod(save)})
    async with serving(store) as service, service.use("k") as numbers:
        assert await asyncio.to_thread(handler, numbers) == {"k": {1, 2}}
        assert saved["k"] is not numbers.value
        with pytest.raises(RuntimeError, match="would block the event loop"):
            numbers.save_blocking()
    assert len(threads) == 1
    assert threading.current_thread() not in threads


async def test_callers_share_a_write_but_never_one_that_began_before_their_change(store):
    async def add_later(delay_s):
        await asyncio.sleep(delay_s)
        count = await service.add("k", waits=True)
        assert store.values["k"]["count"] >= count

    async with serving(store, in_batches=True) as service:
        await asyncio.gather(*(service.add(str(n % 10), waits=True) for n in range(100)))
        assert [len(keys) for keys in store.writes] == [10]
        store.delay_s = 0.2
        await asyncio.gather(*(add_later(n / 100) for n in range(100)))
        assert len(store.writes) <= 7


async def test_an_outage_loses_nothing_is_reported_and_refuses_new_work(store, caplog):
    async with serving(store, in_batches=True, max_keys=20) as service:
        keys = [str(number) for number in range(20)]
        await asyncio.gather(*map(service.add, keys))
        store.is_down = True
        await asyncio.sleep(5)
        assert await service.add("0") == 2  # a short outage is not noticed
        with pytest.raises(Unavailable, match="20 keys have changes"):
            await service.add("new")
        with pytest.raises(OutcomeUnknown, match="stays in memory"):
            await service.add("1", waits=True)
        with pytest.raises(Unavailable, match="has changes that are not saved"):
            await service.add("0")
        await asyncio.sleep(40)
        ((cause, detail),) = await service.reports()
        assert (cause, detail.partition("' ")[2]) == (
            "crashed",
            "is not saved: OSError: cannot save",
        )
        assert len(store.writes) < 10 * 60
        store.is_down = False
        await asyncio.sleep(1)
        assert store.values == {key: {"count": 2 if key in {"0", "1"} else 1} for key in keys}
        assert await service.add("0") == 3
    assert "save_failed shard='0'" in caplog.text


async def test_a_write_with_an_unknown_outcome_is_undone_if_the_value_returns(store):
    async def save_then_fail(_shard, key, value):
        store.values[key] = value
        if value["count"]:
            raise TimeoutError

    store.save = save_then_fail
    async with serving(store) as service:
        await service.add("k")
        await asyncio.sleep(1)
        assert store.values == {"k": {"count": 1}}
        async with service.use("k") as counter:
            counter.value["count"] = 0
            await counter.save()
        assert store.values == {"k": {"count": 0}}


async def test_a_save_that_hangs_is_reported_and_never_overtaken(store):
    async with serving(store) as service:
        await service.add("k")
        store.delay_s = 30
        await asyncio.sleep(2)
        store.delay_s = 0
        await service.add("k")
        await asyncio.sleep(20)
        assert store.writes == [["k"]]
        assert "has not returned" in (await service.reports())[0][1]
        await asyncio.sleep(10)
        assert store.values == {"k": {"count": 2}}


async def test_a_key_that_the_store_refuses_is_reported_and_does_not_block_its_batch(store):
    store.refused = {"7"}
    async with serving(store, in_batches=True) as service:
        await asyncio.gather(*(service.add(str(number)) for number in range(40)))
        await asyncio.sleep(3)
        assert len(store.values) == 39
        assert await service.reports() == []  # nothing is lost yet, and a retry may succeed
        await asyncio.sleep(10)
        ((_, detail),) = await service.reports()
        assert "key '7' is not saved" in detail
        store.refused = set()
    assert len(store.values) == 40


async def test_a_value_that_cannot_be_saved_costs_its_last_changes_and_serves_again(store):
    async with serving(store) as service:
        await service.add("k", waits=True)
        async with service.use("k") as counter:
            counter.value["lock"] = threading.Lock()
            with pytest.raises(ValueError, match="cannot be serialised"):
                await counter.save()
            counter.value = {"count": 2}  # the use can still repair it
            await counter.save()
        assert await service.reports() == []
        async with service.use("k") as counter:
            counter.value["lock"] = threading.Lock()
        counts = []
        for _ in range(30):
            counts.append(await service.add("k"))
            await asyncio.sleep(0.1)
        ((_, detail),) = await service.reports()
        assert "key 'k' lost its unsaved changes" in detail
        assert 0 < counts.index(3, 1) <= 10
    assert store.values == {"k": {"count": counts[-1]}}


async def test_a_use_that_keeps_a_value_unsavable_is_interrupted(store):
    async def spoil():
        async with service.use("k") as counter:
            counter.value["lock"] = threading.Lock()
            await asyncio.sleep(2)

    async with serving(store) as service:
        with pytest.raises(ValueError, match="cannot be serialised"):
            await spoil()
        assert await service.add("k") == 1


async def test_a_fenced_out_shard_stops_serving_and_ends_its_uses(store):
    async def stream():
        async with service.use("streamed"):
            await asyncio.Event().wait()

    async with serving(store, in_batches=True, shard_count=2) as service:
        streaming = asyncio.create_task(stream())
        await asyncio.gather(service.add("k"), service.add("other", shard="1"))
        store.fence.admit(Token("test", "0", 2**52))
        with pytest.raises(FencedOut):
            await asyncio.gather(
                service.add("k", waits=True), service.add("other", shard="1", waits=True)
            )
        for use in (streaming, service.add("k"), service.add("new")):
            with pytest.raises(FencedOut):
                await use
        await asyncio.sleep(1)
        assert store.values == {"other": {"count": 2}}
        assert "key 'k' lost its unsaved changes" in (await service.reports())[0][1]


@pytest.mark.parametrize("fenced", [False, True])
async def test_after_the_lease_only_a_fenced_store_is_written(store, fenced, caplog):
    async with serving(store, fenced=fenced) as service:
        with contextlib.suppress(LeaseLost):
            async with service.use("k") as counter:
                counter.value["count"] = 1
                service.cluster.block(15)
                await counter.save()
        await asyncio.sleep(5)
        assert store.values == ({"k": {"count": 1}} if fenced else {})
        assert fenced or "error=the lease ended" in caplog.text
        assert await service.reports() == []  # its caller has got the error


async def test_a_lease_that_continues_keeps_loading_and_saving(store):
    async with serving(store, policy={"on_lease_loss": "continue"}) as service:
        await asyncio.sleep(3)
        service.cluster.down()
        await asyncio.sleep(60)
        await service.add("new", waits=True)
        await service.add("new")
    assert store.values == {"new": {"count": 2}}


async def test_idle_and_least_recently_used_keys_are_dropped_unless_unsaved_or_in_use(store):
    store.refused = {"unsaved"}
    async with serving(store, max_keys=4, idle_s=60) as service:
        async with service.use("used"):
            for key in ("unsaved", "a", "b", "c", "a"):
                await service.add(key)
                await asyncio.sleep(2)
            assert sorted(service.keys_in_memory) == ["a", "c", "unsaved", "used"]
            await asyncio.sleep(100)
            assert sorted(service.keys_in_memory) == ["unsaved", "used"]
        store.refused = set()
        assert await service.add("b") == 2


async def test_a_burst_of_keys_above_the_limit_waits_instead_of_failing(store):
    async def client(name):
        for number in range(200):
            await service.add(f"{name}-{number}")
            sizes.append(len(service.keys_in_memory))

    sizes = []
    store.delay_s = 0.05
    async with serving(store, max_keys=10, concurrency=2) as service:
        await asyncio.gather(*map(client, "abc"))
    assert len(store.values) == 600
    assert max(sizes) < 100


async def test_a_move_saves_first_and_the_new_owner_loads_only_what_is_used(store):
    async def slow_add():
        async with service.use("slow") as counter:
            await asyncio.sleep(3)
            counter.value["count"] += 1

    async with serving(store) as service:
        other = Service(service.cluster, Stored(store.load, store.save), "b")
        async with other.executor:
            await service.add("k")
            await asyncio.gather(slow_add(), service.cluster.move("0", to="b"))
            assert store.values == {"k": {"count": 1}, "slow": {"count": 1}}
            await service.cluster.until(other.executor.running)
            assert await other.add("k") == 2
            assert store.loads == ["k", "slow", "k"]
            assert service.stored._caches == {}


@pytest.mark.heavy
@pytest.mark.parametrize("finish_timeout_s", [None, 300])
@pytest.mark.parametrize("stalled_s", [0, 3])
async def test_a_move_waits_for_a_store_that_stalls(store, finish_timeout_s, stalled_s):
    async with LocalCluster(shard_count=1) as cluster:
        stored = Stored(store.load, store.save)
        service = Service(cluster, stored, finish_timeout_s=finish_timeout_s)
        other = Service(cluster, Stored(store.load, store.save), "b")
        async with service.executor:
            await cluster.until(service.executor.running)
            async with other.executor:
                await service.add("k")
                store.delay_s = 90
                await asyncio.sleep(stalled_s)
                await cluster.operator().drain_executor("test", "a", reason="test")
                await asyncio.sleep(80)
                assert not other.executor.running()
                assert bool(service.executor.owned("0")) == bool(finish_timeout_s and stalled_s)
                store.delay_s = 0
                await cluster.until(other.executor.running)
                assert await other.add("k") == 2


async def test_a_stop_retries_and_names_what_it_could_not_save(store):
    async with serving(store) as service:
        await service.add("k")
        async with service.use("bad") as counter:
            counter.value = threading.Lock()
        store.is_down = True
        asyncio.get_running_loop().call_later(5, setattr, store, "is_down", False)
        await service.executor.leave()
        assert store.values == {"k": {"count": 1}}
        assert "1 changed keys were not saved, such as ['bad']" in str(await service.reports())


async def test_a_shard_for_one_key_ends_with_that_key(store):
    async with LocalCluster() as cluster:
        service = Service(cluster, Stored(store.load, store.save, idle_s=30), ends_when_idle=True)
        async with service.executor:
            await cluster.declare("k", "held", "unused", "unknown")
            await cluster.until(lambda: len(service.executor.running()) == 4)
            with pytest.raises(OSError, match="cannot load"):
                await service.add(None, shard="unknown")
            await service.add(None, shard="k")
            await service.add(None, shard="held")
            with service.executor.owned("held").in_use():
                await asyncio.sleep(5)
                assert cluster.owners().keys() == {"k", "held", "unused"}
                await asyncio.sleep(30)
                assert cluster.owners().keys() == {"held"}
            await cluster.until(lambda: not cluster.owners())
    assert store.values == {"k": {"count": 1}, "held": {"count": 1}}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "either `save` or `save_many`"),
        ({"save": print, "save_many": print}, "either `save` or `save_many`"),
        ({"save": print, "max_keys": 0}, "max_keys must be above 0"),
        ({"save": print, "concurrency": 0}, "concurrency must be at least 1"),
        ({"save": print, "encode": print}, "both `encode` and `decode`"),
        ({"save": print, "delete": True}, "`delete` must be a function"),
        ({"save": print, "idle": 5}, "Stored has no option idle"),
    ],
)
def test_wrong_options_are_explained(options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        Stored(print, **options)
