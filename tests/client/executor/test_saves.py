"""A shard's stop, which saves its state, ends before the key starts again, or is reported.

The report is a `stop_failed` event. Its cause is `error` (the stop raised), `crashed` (the
generator failed while running), `late` (the lease ended first) or `unfinished` (the time to exit,
`leave_timeout_s`, ran out).

The node is a `LocalCluster` on virtual time, with the namespace "test", a lease of 10 s and a
release timeout of 30 s. By default, 16 stops run at a time, the most recently used shards first.
`executor.owned(key)` is the shard's handle while it may act, and otherwise None.
`Switchboard.call(key, local, forward)` waits for the shard's owner, and runs `local` if that is
this process. `drain_shard` parks a shard, and `shard.finish()` retires it.
"""

import asyncio
import contextlib
import contextvars
import itertools
import json
import sqlite3
import threading

import pytest

from shard_coordinator import Executor, IncarnationClosed, Switchboard
from shard_coordinator.testing import LocalCluster
from tests.client.assignments import to_release, to_run
from tests.client.callback_log import noop
from tests.client.fake_coordinator import FakeCoordinator, error_response
from tests.waiting import until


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
            self.cluster.block(1e-5)  # so that no two are last used at the same time
        return keys


@contextlib.asynccontextmanager
async def counter_service(save_s, **policy):
    """Yield a cluster, and counters whose stops each take `save_s` seconds."""
    async with LocalCluster(policy=policy) as cluster:
        yield cluster, Counters(cluster, save_s)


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
            # Runs `increment` on the local owner. Forwarding would fail the test.
            await switchboard.call(key, counters.increment, pytest.fail)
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


@pytest.mark.parametrize("has_peer", [False, True])
async def test_saves_begin_at_once_if_no_executor_remains(has_peer):
    async with counter_service(save_s=1) as (cluster, counters), counters.new_executor("a") as a:
        await counters.add_used_shards(a, count=4)
        async with contextlib.AsyncExitStack() as stack:
            executors = [a]
            if has_peer:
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
        # Twelve stops of 2 s, one at a time, take longer than a lease. Had "a" reported the queued
        # ones as hung, their shards would have moved to "b".
        keys = await counters.add_used_shards(a, count=12)
        async with counters.new_executor("b"):
            cluster.down()
            await cluster.advance(11)  # the lease expires
            cluster.up()
            await cluster.until(lambda: len(owned_shards(a, keys)) == len(keys))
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
        epoch = await Switchboard(a, router).call("job", read_epoch, pytest.fail)
        assert starts == [epoch]
        await cluster.until(lambda: not cluster.owners(), within_s=2)


def generator_executor(cluster, run, **options):
    executor = Executor(cluster.endpoints, namespace="test", name="a", **options)
    executor.shard(run)
    return executor


async def test_both_halves_of_a_plain_generator_share_a_thread_and_a_context():
    saved, threads = [], set()
    variable = contextvars.ContextVar("key")
    barrier, stop_numbers = threading.Barrier(4), itertools.count()

    def run(shard):
        token, database = variable.set(shard.key), sqlite3.connect(":memory:")
        threads.add(threading.current_thread())
        yield
        # The first four stops wait for each other, which proves that they run concurrently.
        if next(stop_numbers) < 4:
            barrier.wait(30)
        # SQLite raises in another thread, and `variable.reset` raises in another context.
        database.close()
        saved.append(variable.get())
        variable.reset(token)

    keys = [str(number) for number in range(60)]
    async with (
        LocalCluster(shard_count=len(keys)) as cluster,
        generator_executor(cluster, run, max_concurrent_callbacks=4) as a,
    ):
        await cluster.until(lambda: len(a.running()) == len(keys))
    assert sorted(saved) == sorted(keys)
    assert len(threads) == 8  # enough for four starts and four stops
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive()


async def test_a_hung_save_does_not_keep_the_shards_of_its_thread_from_saving(caplog):
    saved, hung_save_may_end = [], threading.Event()

    def run(shard):
        yield
        if shard.key == "0":
            hung_save_may_end.wait(60)
        saved.append(shard.key)

    async with (
        LocalCluster(shard_count=6) as cluster,
        generator_executor(cluster, run, max_concurrent_callbacks=1) as a,
    ):
        await cluster.until(lambda: len(a.running()) == 6)
        await cluster.advance(1)
        a.owned("0").touch()  # the most recently used shard stops first
    assert sorted(saved) == list("12345")
    hung_save_may_end.set()
    # The other stops moved to another thread, with a warning. Only the hung shard is unsaved.
    assert "stop_changes_thread" in caplog.text
    assert "shards_not_saved executor=a keys=['0']" in caplog.text


def owned_shards(executor, keys):
    return [executor.owned(key) for key in keys if executor.owned(key)]


async def failed_stop_causes(cluster):
    """Return (shard key, cause) for each `stop_failed` event."""
    return [(event.shard, event.cause) for event in await failed_stop_events(cluster)]


async def failed_stop_events(cluster):
    return (await cluster.operator().events("test", kinds=["stop_failed"], limit=1000)).events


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
            # Events and the log name all the other keys.
            events = await failed_stop_events(cluster)
            assert (
                sorted(key for event in events for key in json.loads(event.detail)) == unsaved_keys
            )
            assert {(event.executor, event.cause) for event in events} == {("a", "unfinished")}
            assert [key for key in keys if repr(key) in caplog.text] == unsaved_keys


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


async def failing_save(_shard):
    """Raise an error whose text is invalid Unicode and too long for an event."""
    yield
    raise OSError("disk full \udcff" + "!" * 2000)


@pytest.mark.parametrize("action", ["park", "finish", "exit"])
async def test_a_save_that_raises_is_an_event(action, caplog):
    caplog.set_level("CRITICAL", "client")  # pytest-xdist cannot transmit the invalid Unicode
    async with LocalCluster() as cluster, generator_executor(cluster, failing_save) as a:
        await cluster.declare("k")
        await cluster.until(a.running)
        epoch = a.running()["k"]
        if action == "park":
            await cluster.operator().drain_shard("test", "k", reason="test")
        elif action == "finish":
            a.owned("k").finish()
        else:
            await a.leave()
        await cluster.until(lambda: not cluster.owners())
        (event,) = await failed_stop_events(cluster)
        assert (event.shard, event.epoch, event.executor, event.cause) == ("k", epoch, "a", "error")
        assert event.detail == "OSError: disk full ?".ljust(256, "!")  # sanitized and truncated


async def test_a_generator_that_fails_while_running_is_an_event():
    async def fail():
        await asyncio.sleep(1)
        raise OSError("connection lost")

    async def run(_shard):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(fail())
            yield

    async with LocalCluster(shard_count=1) as cluster, generator_executor(cluster, run):
        await cluster.advance(5)
        (event,) = await failed_stop_events(cluster)
        assert (event.cause, event.detail) == ("crashed", "OSError: connection lost")


async def test_before_format_3_failed_stops_are_counted_once_and_become_events_later(caplog):
    """The event needs log format 3, which the cluster uses only once every node supports it.

    The stop of shard "0" raises at once, and that of shard "1" outlasts its lease.
    """

    async def run(shard):
        yield
        await asyncio.sleep({"0": 0, "1": 1000}[shard.key])
        raise OSError("disk full")

    async with LocalCluster(shard_count=2) as cluster, generator_executor(cluster, run) as a:
        # Both stops fail while some node supports only format 2.
        cluster._node.consensus.format_for_all = 2
        await cluster.until(a.running)
        for key in "01":
            await cluster.operator().drain_shard("test", key, reason="test")
        await cluster.until(lambda: not cluster.owners())
        await cluster.advance(20)
        assert cluster._node.state.format < 3
        cluster._node.consensus.format_for_all = 3  # the last node is back, or upgraded
        await cluster.advance(20)
        events = await failed_stop_events(cluster)
        assert [event.shard for event in events if event.cause == "error"] == ["0"]
        assert "stop_failed namespace=test executor=a shard=0 cause=error error=OS" in caplog.text
        # The metric has counted each failure once.
        response = await cluster.transport().request(
            "GET", f"{cluster.url}/metrics", headers={}, body=None, timeout_s=5
        )
        for cause, count in {"error": 1, "late": 1, "unfinished": 0}.items():
            line = f'stops_failed_total{{namespace="test",reason="{cause}"}} {count}'
            assert line in response.body.decode()


@pytest.mark.parametrize("is_advertised", [False, True])
async def test_an_older_node_gets_releases_without_the_fields_stopping_and_failed_stops(
    virtual_time, is_advertised
):
    """A node advertises that it accepts those fields by sending `release_timeout_s`."""

    class OlderNode(FakeCoordinator):
        async def request(self, method, url, *, body, **options):
            if {"stopping", "failed_stops"} & json.loads(body or b"{}").keys():
                assert is_advertised
                return error_response(422, "invalid")
            return await super().request(method, url, body=body, **options)

        def _ok(self, body):  # as if a newer node had led a moment ago
            return super()._ok(body | {"release_timeout_s": 30} if is_advertised else body)

    async def stop(_shard):
        await asyncio.sleep(1.5)
        raise OSError("disk full")

    fake = OlderNode(virtual_time)
    fake.assign(a=to_run(epoch=5), b=to_run(epoch=6))
    async with fake.new_executor(on_stop=stop, max_concurrent_callbacks=1) as executor:
        await until(executor.running)
        fake.assign(a=to_release(epoch=5), b=to_release(epoch=6))
        await asyncio.sleep(0.1)
        # An older node's release timeout also runs while a stop is queued. Once it stops renewing
        # the shards, both stops must run at once, despite the limit of one callback.
        fake.not_renewed = ["a", "b"]
        await asyncio.sleep(1.6)
        assert {ref["key"] for ack in fake.acks for ref in ack["released"]} == {"a", "b"}
        # Heartbeats continue.
        sequence = fake.heartbeats[-1]["sequence"]
        await until(lambda: fake.heartbeats[-1]["sequence"] > sequence)
