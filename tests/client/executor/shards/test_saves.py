"""A shard's stop, which saves its state, ends before the key starts again, or is reported.

The report is a `stop_failed` event. Its cause is `late` if the lease ended first, and `unfinished`
if the time to exit, `leave_timeout_s`, ran out.

The node is a `LocalCluster` on virtual time, with the namespace "test", a lease of 10 s and a
release timeout of 30 s. By default, 16 stops run at a time, the most recently used shards first.
`executor.owned(key)` is the shard's handle while it may act, and otherwise None.
`Switchboard.call(key, local, forward)` waits for the shard's owner, and runs `local` if that is
this process. `drain_shard` parks a shard, and `shard.finish()` retires it. `cluster.down()` begins
an outage.
"""

import asyncio
import contextlib
import json

import pytest

from shard_coordinator import IncarnationClosed, Switchboard
from shard_coordinator.testing import LocalCluster
from tests.client.callback_log import noop


class Counters:
    """A counter per shard, which is loaded at the start and saved by a slow stop."""

    def __init__(self, cluster, save_s):
        self.cluster, self.save_s = cluster, save_s
        self.counts_in_memory = {}  # by shard handle
        self.saved_counts = {}  # by key
        self.true_counts = {}  # by key
        self.stop_began_at = {}
        self.concurrent_saves = self.concurrent_saves_max = 0

    async def start(self, shard):
        self.counts_in_memory[shard] = self.saved_counts.get(shard.key, 0)

    async def stop(self, shard):
        self.stop_began_at[shard.key] = self.cluster.now()
        self.concurrent_saves += 1
        self.concurrent_saves_max = max(self.concurrent_saves, self.concurrent_saves_max)
        await asyncio.sleep(self.save_s)
        self.concurrent_saves -= 1
        self.saved_counts[shard.key] = self.counts_in_memory.pop(shard)

    async def increment(self, shard):
        assert self.counts_in_memory[shard] == self.true_counts.get(shard.key, 0), (
            "started before its save"
        )
        self.counts_in_memory[shard] += 1
        self.true_counts[shard.key] = self.counts_in_memory[shard]
        shard.touch()  # counts as a use

    def new_executor(self, name, **options):
        return self.cluster.executor(name, on_start=self.start, on_stop=self.stop, **options)

    async def add_used_shards(self, executor, count):
        """Give the executor shards, and use them in the order of their keys."""
        keys = [f"k{number:04}" for number in range(count)]
        await self.cluster.declare(*keys)
        await self.cluster.until(lambda: len(executor.running()) == count)
        for key in keys:
            await self.increment(executor.owned(key))
            # Advance the clock, so that no two shards are last used at the same time.
            self.cluster.block(1e-5)
        return keys


@contextlib.asynccontextmanager
async def counter_service(save_s, **policy):
    """Yield a cluster, and counters whose stops each take `save_s` seconds."""
    async with LocalCluster(policy=policy) as cluster:
        yield cluster, Counters(cluster, save_s)


async def never_forward(owner):
    pytest.fail(f"the call was forwarded to {owner.executor}")


def owned_shards(executor, keys):
    return [executor.owned(key) for key in keys if executor.owned(key)]


async def failed_stop_causes(cluster):
    """Return (shard key, cause) for each `stop_failed` event."""
    return [(event.shard, event.cause) for event in await failed_stop_events(cluster)]


async def failed_stop_events(cluster):
    return (await cluster.operator().events("test", kinds=["stop_failed"], limit=1000)).events


@pytest.mark.long
async def test_keys_that_go_idle_together_are_saved_and_callers_wait_for_one_save():
    async with (
        counter_service(save_s=2, idle_shard_ttl_s=20) as (cluster, counters),
        counters.new_executor("a") as a,
        cluster.router() as router,
    ):
        switchboard = Switchboard(a, router)

        async def call(key):
            began_at = cluster.now()
            await switchboard.call(key, counters.increment, never_forward)
            return cluster.now() - began_at

        keys = [f"k{number}" for number in range(1000)]
        await asyncio.gather(*map(call, keys))
        await cluster.until(lambda: counters.saved_counts)
        # The idle shards have begun to retire. A call waits for one save of 2 s, not for the queue
        # of 1,000.
        assert max(await asyncio.gather(*map(call, keys[::3]))) < 2.5
        await cluster.until(lambda: not cluster.owners(), within_s=300)
        assert counters.saved_counts == counters.true_counts
        assert counters.concurrent_saves_max == 16


@pytest.mark.parametrize("has_leaving_peer", [False, True])
async def test_saves_begin_at_once_if_no_executor_remains(has_leaving_peer):
    async with counter_service(save_s=1) as (cluster, counters), counters.new_executor("a") as a:
        await counters.add_used_shards(a, count=4)
        async with contextlib.AsyncExitStack() as stack:
            executors = [a]
            if has_leaving_peer:
                executors.append(await stack.enter_async_context(counters.new_executor("b")))
            began_at = cluster.now()
            await asyncio.gather(*(executor.leave() for executor in executors))
        assert counters.saved_counts == counters.true_counts
        # No executor can take the shards over, so the stops do not wait for handoffs.
        assert max(counters.stop_began_at.values()) - began_at < 0.6


async def test_saves_begin_at_once_even_if_a_restart_cannot_be_announced():
    async with counter_service(save_s=1) as (cluster, counters), counters.new_executor("a") as a:
        await counters.add_used_shards(a, count=4)
        cluster.down()
        began_at = cluster.now()
        await a.leave(back_within_s=20)
        assert max(counters.stop_began_at.values()) - began_at < 0.1


async def test_an_evicted_executor_stops_acting_at_once_and_still_saves_every_shard():
    async with counter_service(save_s=2) as (cluster, counters):
        with pytest.raises(IncarnationClosed, match="evicted"):  # noqa: PT012
            async with counters.new_executor("a") as a:
                await counters.add_used_shards(a, count=100)
                shard = a.owned("k0000")
                await cluster.operator().evict_executor("test", "a", reason="test")
                try:
                    # The eviction cancels this wait. The shard stops acting with most of its lease
                    # left.
                    await cluster.advance(60)
                finally:
                    assert not shard.may_act()
                    assert shard.lease_left_s > 5
        assert counters.saved_counts == counters.true_counts


async def test_a_stop_that_waits_after_a_regained_lease_is_not_reported_as_hung():
    async with (
        counter_service(save_s=2) as (cluster, counters),
        counters.new_executor("a", max_concurrent_callbacks=1, leave_timeout_s=60) as a,
    ):
        # Twelve stops of 2 s, one at a time, take longer than a lease.
        keys = await counters.add_used_shards(a, count=12)
        async with counters.new_executor("b"):
            cluster.down()
            await cluster.advance(11)  # the lease expires
            cluster.up()
            await cluster.until(lambda: len(owned_shards(a, keys)) == len(keys))
            # Had "a" reported the queued stops as hung, their shards would have moved to "b".
            assert cluster.owners() == dict.fromkeys(keys, "a")
            # `increment` asserts that each shard started again with its saved count.
            for key in keys:
                await counters.increment(a.owned(key))


async def test_a_shard_that_calls_finish_in_on_start_serves_the_request_before_it_ends():
    starts = []

    async def start(shard):
        starts.append(shard.epoch)
        shard.finish()

    async def read_epoch(shard):
        return shard.epoch

    async with (
        LocalCluster() as cluster,
        cluster.executor("a", on_start=start, on_stop=noop) as a,
        cluster.router() as router,
    ):
        # The call ran locally, under the epoch of the only start. Then the shard is retired.
        epoch = await Switchboard(a, router).call("job", read_epoch, never_forward)
        assert starts == [epoch]
        await cluster.until(lambda: not cluster.owners(), within_s=2)


@pytest.mark.heavy
@pytest.mark.parametrize("action", ["drain", "pin", "park", "retire"])
async def test_shards_whose_stops_are_queued_keep_serving_and_do_not_time_out(action):
    """Eight stops of 25 s, two at a time, take far longer than the release timeout of 30 s.

    `action` is the operator action that takes all shards away from executor "a".
    """
    async with (
        counter_service(save_s=25) as (cluster, counters),
        counters.new_executor("a", max_concurrent_callbacks=2) as a,
    ):
        keys, operator = await counters.add_used_shards(a, count=8), cluster.operator()
        async with counters.new_executor("b") as b:
            for key in keys:
                if action == "pin":
                    await operator.pin_shard("test", key, "b", reason="test")
                elif action == "park":
                    await operator.drain_shard("test", key, reason="test")
                elif action == "retire":
                    await operator.retire_shard("test", key)
            if action == "drain":
                await operator.drain_executor("test", "a", reason="test")
            await cluster.advance(52)  # two stops at a time: four have ended, two run, two wait
            await cluster.elect()
            # Even after an election, the two shards that wait still serve requests.
            serving = owned_shards(a, keys)
            assert len(serving) == 2
            for shard in serving:
                await counters.increment(shard)
            # Every count is saved, and no release is reported as late.
            await cluster.until(lambda: "a" not in cluster.owners().values())
            assert counters.saved_counts == counters.true_counts
            assert counters.concurrent_saves_max == 2
            assert not (await operator.events("test", kinds=["handoff_overdue"])).events
            # `increment` asserts that each shard that moved began with its saved count.
            for shard in owned_shards(b, keys):
                await counters.increment(shard)
            counters.save_s = 0  # so that the executors exit quickly


@pytest.mark.parametrize("has_peer", [False, True])
async def test_an_exit_saves_the_recently_used_shards_and_names_the_others(has_peer, caplog):
    async with (
        counter_service(save_s=2) as (cluster, counters),
        counters.new_executor("a", leave_timeout_s=5) as a,
    ):
        keys = await counters.add_used_shards(a, count=200)
        async with counters.new_executor("b") if has_peer else contextlib.nullcontext():
            began_at = cluster.now()
            await a.leave()
            assert min(counters.stop_began_at.values()) - began_at < 0.1
            # In 5 s, two rounds of 16 saves finish. The last keys were used most recently.
            unsaved_keys, saved_keys = keys[:-32], keys[-32:]
            assert sorted(counters.saved_counts) == saved_keys
            handed_over = [key for key in keys if cluster.owners()[key] == "b"]
            assert handed_over == (saved_keys if has_peer else [])
            # Events and the log name all the other keys. An event's detail is a JSON list of keys.
            events = await failed_stop_events(cluster)
            reported_keys = [key for event in events for key in json.loads(event.detail)]
            assert sorted(reported_keys) == unsaved_keys
            assert {(event.executor, event.cause) for event in events} == {("a", "unfinished")}
            assert [key for key in keys if repr(key) in caplog.text] == unsaved_keys


@pytest.mark.parametrize("has_peer", [False, True])
async def test_an_exit_without_a_limit_finishes_the_saves_that_work(has_peer, caplog):
    async with counter_service(save_s=2) as (cluster, counters), counters.new_executor("a") as a:
        await counters.add_used_shards(a, count=300)
        async with counters.new_executor("b") if has_peer else contextlib.nullcontext():
            await a.leave()
            assert counters.saved_counts == counters.true_counts
            counters.save_s = 0
            await cluster.advance(15)
            assert await failed_stop_events(cluster) == []
    assert caplog.text.count("exit_waits_for_saves") == 1


@pytest.mark.heavy
@pytest.mark.parametrize(("count", "save_s", "exit_s"), [(3, 3600, 31), (200, 20, 146)])
async def test_an_exit_without_a_limit_still_ends_and_reports_each_loss_once(count, save_s, exit_s):
    async with counter_service(save_s) as (cluster, counters), counters.new_executor("a") as a:
        keys, began_at = await counters.add_used_shards(a, count), cluster.now()
        await a.leave()
        assert exit_s - 2 < cluster.now() - began_at < exit_s + 2
        await cluster.advance(15)  # the leader notices that it has ended
        assert await unfinished_keys(cluster) == sorted(set(keys) - counters.saved_counts.keys())


@pytest.mark.heavy
@pytest.mark.parametrize("back_within_s", [None, 60])
@pytest.mark.parametrize("killed_after_s", [9, 33])
async def test_the_leader_reports_the_saves_that_a_kill_prevents(killed_after_s, back_within_s):
    async with counter_service(save_s=2) as (cluster, counters), counters.new_executor("a") as a:
        keys = await counters.add_used_shards(a, count=400)
        leaving = asyncio.create_task(a.leave(back_within_s=back_within_s))
        await cluster.advance(killed_after_s)
        cluster.cut("a")
        unsaved = set(keys) - counters.saved_counts.keys()
        await cluster.advance(15)
        reported = set(await unfinished_keys(cluster))
        assert unsaved <= reported
        assert len(reported - unsaved) <= 48  # they were saved around its last heartbeat
        await leaving


async def unfinished_keys(cluster):
    events = [event for event in await failed_stop_events(cluster) if event.cause == "unfinished"]
    return sorted(
        key for one in events for key in ([one.shard] if one.shard else json.loads(one.detail))
    )


async def test_hung_stops_are_reported_and_do_not_block_the_others():
    async with (
        counter_service(save_s=1000) as (cluster, counters),
        counters.new_executor("a", max_concurrent_callbacks=1) as a,
    ):
        waiting, hung = await counters.add_used_shards(a, count=2)  # the last one used stops first
        async with counters.new_executor("b"):
            await cluster.operator().drain_executor("test", "a", reason="test")
            await cluster.advance(1)
            counters.save_s = 1  # only the stop that has already begun takes 1,000 s
            await cluster.until(lambda: set(cluster.owners().values()) == {"b"}, within_s=50)
            assert list(counters.saved_counts) == [waiting]
            assert await failed_stop_causes(cluster) == [(hung, "late")]


async def test_saves_that_outlast_the_lease_of_a_superseded_executor_are_reported():
    async with counter_service(save_s=4) as (cluster, counters):

        async def run_old():
            async with counters.new_executor("a", max_concurrent_callbacks=1) as old:
                keys.extend(await counters.add_used_shards(old, count=4))
                await cluster.advance(60)

        keys, old = [], asyncio.create_task(run_old())
        await cluster.until(lambda: keys)
        # A process with the same name supersedes the old one, whose four stops of 4 s each cannot
        # all end within its lease of 10 s.
        async with counters.new_executor("a") as new:
            await cluster.until(new.running)
            unsaved = set(keys) - counters.saved_counts.keys()
            with pytest.raises(IncarnationClosed):
                await old
            assert set(await failed_stop_causes(cluster)) == {(key, "late") for key in unsaved}
            assert 0 < len(unsaved) < len(keys)


async def test_a_stop_that_hangs_after_an_outage_is_reported_late_when_its_shard_moves():
    async with counter_service(save_s=60) as (cluster, counters), counters.new_executor("a") as a:
        (key,) = await counters.add_used_shards(a, count=1)
        async with counters.new_executor("b") as b:
            cluster.down()
            await cluster.advance(11)  # the lease expires, and the stop of 60 s begins
            counters.save_s = 0  # for later stops
            cluster.up()
            await cluster.until(b.running)
            assert await failed_stop_causes(cluster) == [(key, "late")]


async def test_shards_are_saved_when_their_namespace_is_deleted():
    async with counter_service(save_s=2) as (cluster, counters), counters.new_executor("a") as a:
        await counters.add_used_shards(a, count=100)
        await cluster.operator().delete_namespace("test", force=True)
        await cluster.until(lambda: counters.saved_counts == counters.true_counts)
