"""Uses that meet a stop, a drop, a deletion or a reload of their key at an awkward moment."""

import asyncio
import contextlib

import pytest

from shard_coordinator import FencedOut, Misdirected, OutcomeUnknown, Unavailable
from shard_coordinator.fencing import Token
from shard_coordinator.stored.failures import last_failure
from shard_coordinator.stored.stores import watched_cache
from tests.client.stored.counters import DeletingStore, Keys, opened

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.fixture
def store():
    return DeletingStore()


async def later(delay_s, awaitable):
    await asyncio.sleep(delay_s)
    return await awaitable


# Stops


async def test_no_use_begins_during_a_stop_or_after_it(store):
    keys = Keys(store)
    async with watched_cache(keys.stored):
        async with keys.stored.open(keys.shard):
            async with keys.use() as counter:
                counter.value["count"] = 1
            store.delay_s = 1
            during = asyncio.create_task(later(0.5, keys.add()))
        for call in (during, keys.add(), counter.delete()):
            with pytest.raises(Misdirected, match="stop"):
                await call
        with pytest.raises(OutcomeUnknown, match="stop"):  # the stop has saved its change
            await counter.save()
        with pytest.raises(Misdirected, match="can no longer be changed"):
            counter.value = {}
    assert store.values == {"k": {"count": 1}}


@pytest.mark.parametrize(("lease_left_s", "waited_s"), [(5, 10), (0.5, 0)])
async def test_a_stop_cancels_a_use_that_outlasts_it_and_saves_its_cleanup(
    store, lease_left_s, waited_s
):
    async def hold():
        async with keys.use() as counter:
            try:
                await asyncio.Event().wait()
            finally:
                counter.value["count"] = 7

    loop = asyncio.get_running_loop()
    async with opened(store) as keys:
        holding = asyncio.create_task(hold())
        await asyncio.sleep(1)
        keys.clock.now, began_at = keys.shard.lease_left_s - lease_left_s, loop.time()
    assert loop.time() - began_at == pytest.approx(waited_s, abs=0.2)
    assert store.values == {"k": {"count": 7}}
    with pytest.raises(OutcomeUnknown):  # a repetition would make the change twice
        await holding


async def test_a_stop_ends_a_load_that_hangs(store):
    async with opened(store, timeout_s=30) as keys:
        store.delay_s, keys.clock.now = 100, 9.5
        loading = asyncio.create_task(keys.add())
        await asyncio.sleep(1)
    with pytest.raises(Misdirected, match="has stopped"):
        await asyncio.wait_for(loading, 1)


async def test_a_stop_saves_a_key_that_is_being_compared(store):
    async def reload():
        async with keys.use() as counter:
            counter.value["count"] = 1
            store.load_delay_s = 100
            await counter.reload()

    async def load(shard, key):
        await asyncio.sleep(store.load_delay_s)
        return await DeletingStore.load(store, shard, key)

    store.load, store.load_delay_s = load, 0
    async with opened(store) as keys:
        reloading = asyncio.create_task(reload())
        await asyncio.sleep(1)
        keys.clock.now = 9.5
    assert store.values == {"k": {"count": 1}}
    with pytest.raises(OutcomeUnknown):  # a repetition would make the change twice
        await reloading


async def test_a_stop_that_is_fenced_out_raises(store):
    with pytest.raises(OutcomeUnknown, match="FencedOut"):  # noqa: PT012
        async with opened(store) as keys:
            await keys.add()
            store.fence.admit(Token("jobs", "a", 6))


async def test_a_fenced_stop_goes_on_retrying_after_the_lease(store):
    async with opened(store, fenced=True) as keys:
        await keys.add()
        store.is_down, keys.clock.now = True, 60
        asyncio.get_running_loop().call_later(100, setattr, store, "is_down", False)
    assert store.values == {"k": {"count": 1}}


@pytest.mark.parametrize("is_during_stop", [False, True])
async def test_a_stop_saves_a_jobs_change_to_a_dropped_key(store, is_during_stop):
    def job():
        with state["shard"].in_use():
            state["shard_state"]["count"] = 1

    async with opened(store, idle_s=1) as keys:
        async with keys.request() as state:
            pass
        await asyncio.sleep(3)
        if is_during_stop:
            await keys.add("other")
            asyncio.get_running_loop().call_later(store.delay_s / 2, job)
        else:
            job()
    assert store.values["k"] == {"count": 1}


async def test_a_stop_names_a_key_that_a_job_never_stops_changing(store):
    async def job():
        with contextlib.suppress(Misdirected), state["shard"].in_use():
            for _ in range(100):
                state["shard_state"]["count"] += 1
                await asyncio.sleep(0.1)

    with pytest.raises(OutcomeUnknown, match="keeps changing"):  # noqa: PT012
        async with opened(store) as keys, keys.request() as state:
            store.delay_s, task = 1, asyncio.create_task(job())
            await asyncio.sleep(0.2)
    await task


# Drops


@pytest.mark.parametrize("call", ["assign", "change", "save", "delete", "reload"])
async def test_a_value_can_be_used_after_its_block_and_its_drop(store, call):
    async with opened(store, idle_s=1) as keys:
        async with keys.use() as counter:
            value = counter.value
            await counter.save()
        await asyncio.sleep(3)
        if call == "assign":
            counter.value = {"count": 1}
        elif call == "change":
            counter.value["count"] = 1
        elif call == "reload":
            store.values["k"] = {"count": 0.5}
            await counter.reload()
            counter.value["count"] *= 2
        else:
            value["count"] = 1
            await getattr(counter, call)()
    assert store.values == ({} if call == "delete" else {"k": {"count": 1}})


async def test_a_change_without_a_use_is_found_before_the_key_is_dropped(store):
    async with opened(store) as keys:
        async with keys.use() as counter:
            value = counter.value
        for count in (1, 2):
            await asyncio.sleep(10)
            value["count"] = count
            await asyncio.sleep(1)
            assert store.values == {"k": {"count": count}}


async def test_a_job_after_the_stop_of_its_dropped_key_raises(store):
    async with opened(store, idle_s=1) as keys:
        async with keys.request() as state:
            pass
        await asyncio.sleep(3)
    with pytest.raises(Misdirected, match="is not saved"), state["shard"].in_use():
        state["shard_state"]["count"] = 1


@pytest.mark.parametrize("is_job", [False, True])
async def test_a_key_that_is_in_use_is_not_dropped_for_a_limit(store, is_job):
    async with opened(store, max_keys=1) as keys, contextlib.AsyncExitStack() as stack:
        async with keys.request() as state:
            if is_job:
                stack.enter_context(state["shard"].in_use())
            else:
                await stack.enter_async_context(keys.use())
        for key in "abc":
            await keys.add(key)
            await asyncio.sleep(0.25)
            assert "k" in keys.stored._open_cache(keys.shard).shards[keys.shard].entries


async def test_a_running_jobs_changes_are_saved_within_a_second(store):
    async with opened(store, idle_s=60) as keys:
        async with keys.request() as state:
            state["shard_state"]["text"] = "x" * 5_000_000  # too large for the search to be quick
        with state["shard"].in_use():
            for count in (1, 2):
                await asyncio.sleep(3)
                state["shard_state"]["count"] = count
                await asyncio.sleep(1)
                assert store.values["k"]["count"] == count
        await asyncio.sleep(62)
        assert keys.stored.memory()[0] == 0


@pytest.mark.heavy
async def test_a_key_that_gets_a_use_while_many_are_dropped_stays(store):
    async with opened(store, idle_s=1, concurrency=1000) as keys:
        for _ in range(2):
            await asyncio.gather(*(keys.add(str(number), waits=True) for number in range(600)))
        memory = keys.stored._open_cache(keys.shard).memory
        last = next(reversed(memory.entries)).key
        resumed, drop = asyncio.Event(), memory.drop_if_saved
        memory.drop_if_saved = lambda entry: (drop(entry), resumed.set())
        await resumed.wait()
        assert 0 < len(memory.entries) < 600
        assert await keys.add(last, after_s=5) == 3
    assert store.values[last] == {"count": 3}


# Loads and writes


@pytest.mark.parametrize("is_cancelled_outside", [False, True])
async def test_a_cancelled_load_fails_its_uses_and_is_tried_again(store, is_cancelled_outside):
    async def load(shard, key):
        store.cancels -= 1
        if store.cancels >= 0:
            if not is_cancelled_outside:
                raise asyncio.CancelledError
            asyncio.current_task().cancel()
        return await DeletingStore.load(store, shard, key)

    store.load, store.cancels = load, 1
    async with opened(store) as keys:
        with pytest.raises(Unavailable, match="was cancelled"):
            await keys.add()
        assert await keys.add() == 1


async def test_a_load_that_is_fenced_out_ends_the_other_keys_and_reports_only_changes(store):
    async with opened(store) as keys:
        await keys.add("saved", waits=True)
        await keys.add("changed")
        store.fence.admit(Token("jobs", "a", 6))
        for key in ("new", "saved"):
            with pytest.raises(FencedOut):
                await keys.add(key)
    assert [report.split()[1] for report in keys.reports] == ["'changed'"]


async def test_a_write_that_the_shards_own_new_epoch_rejects_is_repeated(store):
    async def save(shard, key, value):
        token, keys.state.epoch = Token.of(shard), 6
        store.fence.admit(shard)
        await DeletingStore.save(store, token, key, value)

    store.save = save
    async with opened(store) as keys:
        await keys.add(waits=True)
    assert store.values == {"k": {"count": 1}}


async def test_a_write_with_an_unknown_outcome_stays_pending_if_the_value_returns(store):
    async def save(_shard, key, value):
        store.values[key] = value
        if store.is_down:
            raise TimeoutError

    store.save = save
    async with opened(store, idle_s=1) as keys:
        async with keys.use() as counter:
            counter.value["count"], store.is_down = 1, True
            await asyncio.sleep(2)
            counter.value["count"] = 0
        await asyncio.sleep(3)
        store.is_down = False
    assert store.values == {"k": {"count": 0}}


@pytest.mark.parametrize("in_batches", [False, True])
async def test_no_more_saves_run_or_share_a_call_than_promised(store, in_batches):
    async def save_many(changes):
        running.append(changes)
        sizes.append((len(running), len(changes)))
        await asyncio.sleep(1)
        running.remove(changes)

    running, sizes, store.save_many = [], [], save_many
    async with opened(store, in_batches=in_batches, concurrency=2, timeout_s=60) as keys:
        await asyncio.gather(*(keys.add(str(n)) for n in range(1200 if in_batches else 9)))
        store.delay_s = 0
    assert max(count for count, _ in sizes) == 2
    assert max(size for _, size in sizes) <= (500 if in_batches else 1)


async def test_a_snapshot_that_cannot_be_decoded_is_given_up(store):
    def decode(value):
        return {"count": 1 // (value["count"] - 1)}

    async with opened(store, encode=dict, decode=decode) as keys:
        with pytest.raises(ValueError, match="ZeroDivisionError"):
            await keys.add(waits=True)
        async with keys.use() as counter:
            assert counter.value == {"count": 0}


async def test_a_use_whose_key_ends_right_after_its_save_cannot_go_on(store):
    async def save_and_go_on():
        async with keys.use() as counter:
            await counter.save()
            counter.value["count"] += 1

    async def save(shard, key, value):
        await DeletingStore.save(store, shard, key, value)
        cache = keys.stored._open_cache(shard)
        entry = cache.shards[shard].entries[key]
        cache.loop.call_soon(cache.saver.lose, entry, Misdirected("it has ended"))

    store.save = save
    async with opened(store) as keys:
        with pytest.raises(Misdirected, match="it has ended"):
            await save_and_go_on()


# Reloads and deletions


async def reload(keys):
    async with keys.use() as counter:
        await asyncio.sleep(0.1)
        await counter.reload()
        return counter.value["count"]


async def test_a_reload_does_not_rely_on_a_read_that_began_before_it(store):
    async def load(_shard, key):
        value = dict(store.values[key])
        await asyncio.sleep(1)
        return value

    store.load, store.values["k"] = load, {"count": 1}
    async with opened(store) as keys, keys.use() as counter:
        first = asyncio.create_task(reload(keys))
        await asyncio.sleep(0.5)
        store.values["k"] = {"count": 2}
        await counter.reload()
        assert counter.value == {"count": 2}
        await asyncio.gather(first, return_exceptions=True)


async def test_a_use_keeps_its_key_and_is_watched_after_a_reload(store):
    async with opened(store, idle_s=1) as keys, keys.use() as counter:
        store.values["k"] = {"count": 5}
        await counter.reload()
        value = counter.value
        await asyncio.sleep(10)
        value["count"] += 1
        await asyncio.sleep(1)
        assert store.values == {"k": {"count": 6}}


async def test_a_save_that_is_awaited_during_a_reload_follows_it(store):
    async with opened(store, save_within_s=60) as keys, keys.use() as counter:
        store.delay_s = 1
        reloading = asyncio.create_task(reload(keys))
        await asyncio.sleep(0.5)
        counter.value["count"] = 1
        await counter.save()
        assert (await reloading, store.values) == (1, {"k": {"count": 1}})


async def test_a_deletion_during_a_reload_wins(store):
    store.values["k"] = {"count": 5}
    async with opened(store) as keys, keys.request() as state:
        store.delay_s = 1
        reloading = asyncio.create_task(reload(keys))
        await asyncio.sleep(0.5)
        await state["stored"].delete()
        assert "shard_state" not in state
        assert (await reloading, store.values) == (0, {})


async def test_a_reload_goes_on_at_once_if_the_write_before_it_is_rejected(store):
    async def save(shard, _key, _value):
        await asyncio.sleep(1)
        raise FencedOut("edited", epoch=shard.epoch, highest=shard.epoch)

    store.save = save
    async with opened(store) as keys, keys.use() as counter:
        counter.value["count"] = 1
        await asyncio.sleep(1)
        async with asyncio.timeout(2):
            await counter.reload()
        assert counter.value == {"count": 0}


async def test_a_job_may_delete_its_key_but_not_change_it_afterwards(store):
    async with opened(store) as keys, keys.request() as state:
        shard, value = state["shard"], state["shard_state"]
        with shard.in_use():
            await state["stored"].delete()
        with pytest.raises(Misdirected, match="was deleted"), shard.in_use():
            value["count"] = 1


async def test_a_job_whose_key_is_lost_during_its_block_raises(store):
    async with opened(store) as keys:
        async with keys.request() as state:
            pass
        # The use of the key inside the block is a step, so the block must not be repeated.
        with pytest.raises(OutcomeUnknown, match="not saved"), state["shard"].in_use():  # noqa: PT012
            store.values["k"] = {"count": 5}
            await reload(keys)
            state["shard_state"]["count"] = 1


@pytest.mark.parametrize("block", ["in_use", "use of another key"])
async def test_a_jobs_change_is_reported_if_it_is_lost_before_the_next_tick(store, block):
    async def reject(_changes):
        raise FencedOut("edited", epoch=keys.shard.epoch, highest=keys.shard.epoch)

    async with opened(store, fenced=True) as keys:
        await keys.add("other", waits=True)
        store.save_many = reject
        async with keys.request() as state:
            state["shard_state"]["count"] += 1
            if block == "in_use":
                with state["shard"].in_use():
                    state["shard_state"]["count"] += 1
            else:
                async with keys.use("other"):
                    pass
            with pytest.raises(FencedOut):
                await state["stored"].save()
    assert len(keys.reports) == (block == "in_use")


async def test_a_requests_save_refuses_an_assigned_state_and_its_failures_are_known(store):
    async with opened(store) as keys, keys.request() as state:
        state["shard_state"] = {"count": 1}
        with pytest.raises(TypeError, match="saves nothing"):
            await state["stored"].save()
        state["stored"].value = {"count": 2}
        store.refused = {"other"}
        with pytest.raises(OutcomeUnknown) as raised:
            await keys.add("other", waits=True)
        assert last_failure(state["stored"]) is raised.value
        store.refused = set()
        await state["stored"].save()
        assert last_failure(state["stored"]) is None


async def test_an_answer_of_load_ends_a_key_and_is_no_failure_of_the_store(store):
    async with opened(store) as keys, watched_cache(keys.stored) as cache:
        cache.loader.is_rejection = lambda error: isinstance(error, OSError)
        async with keys.use() as counter:
            store.is_down = True
            with pytest.raises(OSError, match="cannot load"):
                await counter.reload()
        for key in "kabc":
            with pytest.raises(OSError, match="cannot load"):
                await keys.add(key)
        assert cache.health.health().works
