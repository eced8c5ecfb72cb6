"""A stored key from its load to its deletion, on virtual time and without an executor."""

import ast
import asyncio
import contextlib
import gc
import inspect
import itertools
import re
import threading
import weakref
from pathlib import Path

import pytest

from shard_coordinator import (
    FencedOut,
    Misdirected,
    OutcomeUnknown,
    Refused,
    Stored,
    Unavailable,
    shard_for,
)
from shard_coordinator.codec.codecs import PlainJson
from shard_coordinator.fencing import Token
from shard_coordinator.stored.entries import DELETION, Entry, Loaded
from shard_coordinator.stored.stores import watched_cache
from tests.client.handles import running_shard
from tests.client.stored.counters import DeletingStore, Keys, opened

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.fixture
def store():
    return DeletingStore()


@pytest.mark.parametrize("steps", range(8))
async def test_a_forced_exit_saves_the_loaded_keys_and_no_others(store, steps):
    async def run():
        async with opened(store) as keys:
            await keys.add("loaded")
            await asyncio.gather(keys.add("loading"), keys.add("loaded", waits=True))

    others = asyncio.all_tasks()
    running = asyncio.create_task(run())
    while "loading" not in store.loads and not (store.loads and steps == 0):  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    for _ in range(steps):
        await asyncio.sleep(0)
    for task in asyncio.all_tasks() - others:  # as `asyncio.run` does
        task.cancel()
    await asyncio.wait({running})
    assert store.values == ({"loaded": {"count": 2}} if steps else {})


@pytest.mark.parametrize(("has_lease", "count"), [(True, 1), (False, 0)])
async def test_a_cancelled_stop_retries_for_as_long_as_its_lease_is_held(store, has_lease, count):
    async def run():
        async with keys.stored.open(keys.shard):
            await keys.add()
            store.is_down, keys.clock.now = True, 0 if has_lease else 60
            asyncio.current_task().cancel()
            await asyncio.sleep(1)

    keys = Keys(store, fenced=True)
    running = asyncio.create_task(run())
    await asyncio.sleep(30)
    store.is_down = False
    with pytest.raises(asyncio.CancelledError if has_lease else OutcomeUnknown):
        await running
    assert len(store.values) == count


async def test_an_eager_task_factory_changes_nothing(store):
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    async with opened(store, in_batches=True) as keys:
        await asyncio.gather(*(keys.add(key, waits=True) for key in "abc"))
        await keys.add("a")
    assert store.writes == [["a", "b", "c"], ["a"]]


async def test_memory_is_limited_in_bytes_and_a_dropped_value_is_freed_at_once(store):
    class Document(dict):
        __reduce__ = lambda self: (dict, (dict(self),))  # noqa: E731

    async def load(_shard, key):
        document = Document(text="x" * (5000 if key == "huge" else 1000))
        alive.append(weakref.ref(document))
        return document

    alive, store.load = [], load
    gc.disable()
    try:
        async with opened(store, max_bytes=3500) as keys:
            for key, expected in [*((str(n), min(n + 1, 3)) for n in range(9)), ("huge", 1)]:
                async with keys.request(key):
                    pass
                await asyncio.sleep(0.15)
                assert sum(ref() is not None for ref in alive) == expected
    finally:
        gc.enable()


async def test_by_default_a_crawler_fills_at_most_16_mib(store):
    async def load(_shard, _key):
        return {"text": "x" * 1_000_000}

    store.load = load
    async with opened(store) as keys:
        for key in range(20):
            async with keys.request(str(key)):
                pass
            await asyncio.sleep(0.15)
        assert keys.stored.memory()[0] == 16


async def test_unsaved_bytes_at_the_limit_refuse_new_keys(store):
    async with opened(store, max_bytes=1500) as keys:
        for key in "ab":
            async with keys.use(key) as counter:
                counter.value["text"] = "x" * 1000
                store.refused.add(key)
        await asyncio.sleep(1)
        with pytest.raises(Unavailable, match="2 keys have changes"):
            await keys.add("c")
        store.refused.clear()


async def test_writes_that_hang_delay_no_other_key(store):
    async def save_many(changes):
        await asyncio.sleep(60 if changes[0].key.startswith("hung") else 0)
        store.values |= {key: value for _, key, value in changes}

    store.save_many = save_many
    async with opened(store, in_batches=True) as keys:
        for number in range(5):
            await keys.add(f"hung-{number}")
            await asyncio.sleep(1)
        async with asyncio.timeout(0.5):
            await keys.add("other", waits=True)


async def test_a_shard_that_is_opened_again_does_not_load_before_its_last_write(store):
    keys = Keys(store)
    async with watched_cache(keys.stored):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2), keys.stored.open(keys.shard):
                await keys.add()
                store.delay_s = 5
        store.delay_s = 0
        async with keys.stored.open(keys.shard):
            assert await keys.add() == 2
            with pytest.raises(RuntimeError, match="already open"):
                await keys.stored.open(keys.shard).__aenter__()


async def test_a_change_or_a_save_during_a_slow_write_follows_it_at_once(store):
    async with opened(store, save_within_s=5, timeout_s=60) as keys:
        store.delay_s = 10
        writing = asyncio.create_task(keys.add(waits=True))
        await asyncio.sleep(11)
        await keys.add()
        store.delay_s = 2
        await writing
        await asyncio.sleep(2.1)
        assert store.values == {"k": {"count": 2}}
        writing = asyncio.create_task(keys.add(waits=True))
        await asyncio.sleep(1.9)
        async with asyncio.timeout(2.15):
            await keys.add(waits=True)
        await writing


async def test_a_move_stops_waiting_once_a_late_key_is_saved_or_lost(store):
    async with opened(store) as keys:
        for is_fenced_out in (False, True):
            await keys.add()
            store.is_down = True
            await asyncio.sleep(2)
            assert keys.shard.activity.work()
            store.is_down = False
            if is_fenced_out:
                store.fence.admit(Token("jobs", "a", 6))
            await asyncio.sleep(1)
            assert not keys.shard.activity.work()
        loads = len(store.loads)
        with pytest.raises(FencedOut, match="has a newer owner"):
            await keys.add("other")
        assert len(store.loads) == loads


async def test_a_threads_save_waits_for_the_other_short_uses(store):
    async def transfer():
        async with keys.use() as counter:
            counter.value["count"] += 1
            await asyncio.sleep(0.05)  # stands for a thread between two statements
            counter.value["copy"] = 1

    async with opened(store) as keys, keys.use() as counter:
        counter._use.entry.uses.has_threads = True  # as `save_blocking` does
        other = asyncio.create_task(transfer())
        await asyncio.sleep(0.01)
        async with asyncio.timeout(0.09):
            await counter.save()
        assert store.values == {"k": {"count": 1, "copy": 1}}
        await other


@pytest.mark.parametrize(("failing_s", "is_kept"), [(8, True), (12, False)])
async def test_a_value_that_a_thread_changes_during_snapshots_is_kept(store, failing_s, is_kept):
    def encode(value):
        if is_changing:
            raise RuntimeError("dictionary changed size during iteration")
        return value

    is_changing = False
    async with opened(store, encode=encode, decode=dict, idle_s=1, max_keys=1) as keys:
        for _ in range(2):  # an earlier failure does not count
            await keys.add()
            is_changing = True
            await asyncio.sleep(failing_s)
            assert (keys.stored.memory()[1] > 0) == is_kept
            is_changing = False
            await asyncio.sleep(0.9)
    assert (store.values, len(keys.reports) > 0) == (
        {"k": {"count": 2}} if is_kept else {},
        not is_kept,
    )


async def test_an_unsavable_value_does_not_take_an_earlier_change_with_it(store):
    async with opened(store) as keys:
        await keys.add()
        store.is_down = True
        await asyncio.sleep(2)
        async with keys.use() as counter:
            counter.value["lock"] = threading.Lock()
        await asyncio.sleep(3)
        store.is_down = False
        await asyncio.sleep(2)
        assert await keys.add() == 2


async def test_a_reload_does_not_take_a_write_in_progress_for_an_edit(store):
    async def save(_shard, key, value):
        store.values[key] = value
        await asyncio.sleep(2)

    store.save = save
    async with opened(store) as keys:
        writing = asyncio.create_task(keys.add(waits=True))
        await asyncio.sleep(1)
        await keys.add()
        async with keys.use() as counter:
            await counter.reload()
        await writing
    assert (store.values, keys.reports) == ({"k": {"count": 2}}, [])


# Jobs


@pytest.mark.parametrize("is_requested_meanwhile", [False, True])
async def test_a_job_changes_its_value_after_the_key_was_dropped(store, is_requested_meanwhile):
    def job():
        with shard.in_use():
            value["count"] += 10

    async with opened(store, idle_s=1) as keys:
        async with keys.request() as state:
            shard, value = state["shard"], state["shard_state"]
        assert (shard, hash(shard), shard.epoch) == (keys.shard, hash(keys.shard), 5)
        await asyncio.sleep(3)
        assert keys.stored.memory()[0] == 0
        if is_requested_meanwhile:
            await keys.add()
        thread = threading.Thread(target=job)  # it has no context
        thread.start()
        thread.join()
        await asyncio.sleep(1)
        assert store.values == {"k": {"count": 10 + is_requested_meanwhile}}


async def test_a_job_with_an_outdated_value_raises_only_if_it_changes_that(store):
    async with opened(store, idle_s=1) as keys:
        async with keys.request() as state:
            shard, value = state["shard"], state["shard_state"]
        await asyncio.sleep(3)
        store.values["k"] = {"count": 50}
        store.is_down = True
        for _ in range(2):  # a failed comparison does not let the old value be served
            with pytest.raises(OSError, match="cannot load"):
                await keys.add()
        store.is_down = False
        assert await keys.add() == 51
        with shard.in_use():
            assert value["count"] == 0
        with pytest.raises(Misdirected, match="is not saved"), shard.in_use():
            value["count"] += 1
    assert store.values == {"k": {"count": 51}}


async def test_a_task_of_a_use_keeps_the_key_for_its_job(store):
    async def job(value):
        await asyncio.sleep(5)
        with keys.shard.in_use():
            await asyncio.sleep(5)
            value["count"] = 7

    async with opened(store, idle_s=1) as keys:
        async with keys.use() as counter:
            task = asyncio.create_task(job(counter.value))
        del counter
        await task
    assert store.values == {"k": {"count": 7}}


async def test_a_stop_saves_what_a_job_changes_during_its_save(store):
    async def job():
        await asyncio.sleep(0.5)
        with state["shard"].in_use():
            state["shard_state"]["count"] += 1

    async with opened(store) as keys, keys.request() as state:
        state["shard_state"]["count"] = 1
        store.delay_s, task = 1, asyncio.create_task(job())
    await task
    assert store.values == {"k": {"count": 2}}


# Keys of other shards


@pytest.mark.parametrize(
    ("key", "is_own"),
    [("ann", True), ("bob", False), ("anna", False), ("ann/cart", True), ("orders:ann", True)],
)
async def test_own_functions_change_only_the_keys_that_name_the_requests_key(store, key, is_own):
    store.values[key] = {"count": 3}
    keys = Keys(store)
    keys.state.key = shard_for("ann", 256)
    async with keys.stored.open(keys.shard, shard_count=256), keys.request("ann") as state:
        keys.shard = state["shard"]
        async with keys.use(key) as counter:
            assert counter.value == {"count": 3}
        for waits in (False, True):
            with (
                contextlib.nullcontext() if is_own else pytest.raises(Misdirected, match="another")
            ):
                await keys.add(key, waits=waits)
    assert store.values[key] == {"count": 5 if is_own else 3}


# Deletion


async def test_a_deletion_outlasts_a_write_in_progress_and_the_other_uses(store):
    async with opened(store) as keys:
        await keys.add(waits=True)
        store.delay_s = 1
        writing = asyncio.create_task(keys.add(waits=True))
        holding = asyncio.create_task(keys.add(after_s=60))
        await asyncio.sleep(0.1)
        async with keys.use() as outer, keys.use() as counter:
            arriving = asyncio.create_task(keys.add())
            await counter.delete()
            await counter.delete()
            assert store.values == {}
            with pytest.raises(Misdirected, match="was deleted"):
                outer.value["count"] += 1
            await counter.reload()
            assert outer.value is counter.value
        for task in (writing, holding):
            with pytest.raises(Misdirected, match="was deleted"):
                await task
        assert await arriving == 1
    assert (store.values, keys.reports) == ({"k": {"count": 1}}, [])


async def test_a_deletion_that_times_out_is_completed_and_nothing_is_served_meanwhile(store):
    async with opened(store) as keys:
        await keys.add(waits=True)
        async with keys.use() as counter:
            store.is_down = True
            with pytest.raises(OutcomeUnknown, match="not deleted"):
                await counter.delete()
            with pytest.raises(Misdirected, match="being deleted"):
                await counter.save()
        with pytest.raises(Unavailable, match="being deleted"):
            await keys.add()
        store.is_down = False
    assert store.values == {}


@pytest.mark.parametrize("refused_after_s", [1, 15])
async def test_a_refused_deletion_keeps_the_changes_that_it_displaced(store, refused_after_s):
    async def refuse(_shard, _key):
        await asyncio.sleep(refused_after_s)
        raise Refused("an invoice refers to it")

    is_late = refused_after_s > 10
    async with opened(store, delete=refuse) as keys:
        await keys.add(waits=True)
        store.is_down = True
        saving = asyncio.create_task(keys.add(waits=not is_late))
        await asyncio.sleep(2)
        async with keys.use() as counter:
            counter.value["count"] += 1
            store.is_down = False
            with pytest.raises(OutcomeUnknown if is_late else Refused):
                await counter.delete()
        await saving
    assert store.values == {"k": {"count": 3}}
    assert ("was not deleted" in str(keys.reports)) == is_late


async def test_a_deletion_needs_its_function(store):
    async with opened(store, delete=None) as keys, keys.use() as counter:
        with pytest.raises(TypeError, match="pass a `delete` function"):
            await counter.delete()


# Reloads


async def test_a_reload_takes_an_outside_edit_and_ends_the_uses_of_the_old_value(store):
    async with opened(store) as keys:
        await keys.add(waits=True)
        holding = asyncio.create_task(keys.add(after_s=60))
        await keys.add()
        store.values["k"], store.delay_s = {"count": 50}, 2  # longer than `save_within_s`
        async with keys.request() as state:
            await state["stored"].reload()
            assert state["shard_state"] == {"count": 50}
            state["shard_state"]["count"] += 1
        with pytest.raises(FencedOut, match="changed by another writer"):
            await holding
    assert store.values == {"k": {"count": 51}}
    assert "lost its unsaved changes" in keys.reports[0]


async def test_a_reload_without_an_edit_loses_nothing(store):
    async with opened(store) as keys:
        holding = asyncio.create_task(keys.add(after_s=5))
        await keys.add()
        store.delay_s = 2
        async with keys.use() as counter:
            await counter.reload()
            assert counter.value == {"count": 1}
        await holding
    assert (store.values, keys.reports) == ({"k": {"count": 2}}, [])


# Values


async def test_encode_and_decode_replace_pickle():
    class Document:
        def __init__(self, text):
            self.text, self.lock = text, threading.Lock()

    async def load(_shard, _key):
        return Document("a")

    async def save(_shard, _key, document):
        saved.append(document.text)

    saved, shard = [], running_shard().shard
    stored = Stored(load, save, encode=lambda one: one.text, decode=Document)
    async with stored.open(shard), stored.use(shard) as document:
        document.value.text += "b"
    assert saved == ["ab"]
    stored = Stored(load, save)
    async with stored.open(shard):
        with pytest.raises(ValueError, match="pass `encode` and `decode`"):
            await stored.use(shard).__aenter__()


async def test_an_encode_with_a_nonce_saves_only_changes(store):
    nonces = itertools.count()
    options = {"encode": lambda value: (next(nonces), value), "decode": lambda data: data[1]}
    async with opened(store, idle_s=5, **options) as keys:
        await keys.add()
        await asyncio.sleep(10)
        assert (store.writes, keys.stored.memory()) == ([["k"]], (0, 0))


async def test_functions_count_as_failing_only_if_several_keys_fail(store):
    async def fail(key):
        with pytest.raises(OSError, match="cannot load"):
            await keys.add(key)
        return cache.health.health().works

    async with opened(store) as keys, watched_cache(keys.stored) as cache:
        await keys.add(waits=True)
        assert cache.health.health().works
        store.is_down = True
        assert [await fail(key) for key in "aaabc"] == [None, None, None, None, False]
        await asyncio.sleep(31)
        assert cache.health.health().works is None


@pytest.mark.parametrize(
    ("steps", "illegal"),
    [
        ("", "queue"),
        ("", "begin_delete"),
        ("load", "begin_write"),
        ("load", "queue_deletion"),
        ("load queue", "drop"),
        ("load queue begin_write", "queue"),
        ("load queue begin_write", "begin_write"),
        ("load queue end", "begin_write"),
        ("load begin_delete", "queue"),
        ("load begin_check", "queue"),
        ("load drop", "queue"),
    ],
)
async def test_an_entry_refuses_what_would_break_an_invariant(steps, illegal):
    entry = Entry(None, "k")
    calls = {
        "load": lambda: entry.finish_load(Loaded(0, b"0", PlainJson(), is_confirmed=True)),
        "queue": lambda: entry.queue(b"1"),
        "queue_deletion": lambda: entry.queue(DELETION),
        "end": lambda: entry.end(OSError()),
    }
    for step in steps.split():
        (calls.get(step) or getattr(entry, step))()
    with pytest.raises(RuntimeError, match="key 'k' cannot"):
        (calls.get(illegal) or getattr(entry, illegal))()


async def test_only_an_entry_changes_its_own_fields():
    for file in Path(inspect.getfile(Entry)).parent.glob("*.py"):
        assigned = {
            ast.unparse(node)
            for node in ast.walk(ast.parse(file.read_text()))
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        }
        assert not {name for name in assigned if re.fullmatch(r"(.*[._])?entry\.\w+", name)}, file
