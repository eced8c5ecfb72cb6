"""Shards that end because they are idle or finished, and the calls that race with that.

In an open namespace, a shard that a lookup created is retired after `idle_shard_ttl_s` without use.
Its owner can also retire it with `shard.finish()`. The next call creates it again under a higher
epoch. The tests use the two-process service of `rooms.py` on virtual time: `a.call(key)` sends a
request through process "a" and returns the epoch that served it.

`service.running` maps the key of each running shard to its handle, and `service.restarts` counts
the starts of keys that ran before. `call(key, work_s=...)` keeps the request open for that long,
and `finish=True` makes it call `shard.finish()`. `cluster` is an in-process coordinator with the
namespace "test": `cluster.owners()` maps each key to its executor, `declare` creates shards as an
operator does, and `drain_shard` parks one. `len(a.router)` is the size of a process's routing
table.
"""

import asyncio
import contextlib
import itertools
import random

import pytest

from shard_coordinator import Misdirected, Operator, RateLimited, blocking
from shard_coordinator.executor.retirement import FINISH_GRACE_S
from shard_coordinator.testing import LocalCluster
from shard_coordinator.transfer.records import ShardRecord
from tests.client.rooms import Service

TTL_S = 4.0
TTL_POLICY = {"idle_shard_ttl_s": TTL_S}


@contextlib.asynccontextmanager
async def two_processes(policy, *, stop_s=0.0, **options):
    """Yield a cluster, its service, and the processes "a" and "b"."""
    async with LocalCluster(policy=policy, **options) as cluster:
        service = Service(cluster, stop_s=stop_s)
        async with service.process("a") as a, service.process("b") as b:
            yield cluster, service, a, b


async def test_an_idle_shard_ends_and_returns_with_a_higher_epoch():
    async with two_processes(TTL_POLICY) as (cluster, service, a, b):
        epoch = await a.call("room")
        await cluster.advance(TTL_S - 0.1)
        assert "room" in service.running
        await cluster.advance(1)
        assert service.running == {}
        assert cluster.owners() == {}
        assert len(a.router) == 0
        assert await b.call("room") > epoch


async def test_no_shard_ends_without_a_ttl_and_exempt_shards_outlive_a_ttl_set_later():
    async with two_processes({}) as (cluster, service, a, _):
        operator = cluster.operator()
        for key in ("room", "pinned", "parked", "declared later"):
            await a.call(key)
        await cluster.declare("declared", "declared later")
        await operator.import_shards("test", [ShardRecord("imported")])
        await operator.pin_shard("test", "pinned", cluster.owners()["pinned"], reason="test")
        await operator.drain_shard("test", "parked", reason="test")
        await cluster.advance(60)
        before = {key: shard.epoch for key, shard in service.running.items()}
        # Only "room" may end. Declared, imported, pinned and parked shards are exempt.
        del before["room"]
        await operator.change_policy("test", TTL_POLICY)
        await cluster.advance(10 * TTL_S)
        assert {key: shard.epoch for key, shard in service.running.items()} == before
        assert await a.call("declared") == before["declared"]
        assert a.router.is_parked("parked")
        # The exemption ends with the pin.
        await operator.unpin_shard("test", "pinned")
        await cluster.until(lambda: "pinned" not in cluster.owners())


async def test_each_kind_of_use_keeps_a_shard():
    async with two_processes(TTL_POLICY) as (cluster, service, a, _):
        # Each key is named after the way in which it is used below, for four times the TTL.
        keys = ("touched", "loaded", "found", "held", "gauge")
        handles = {}
        for key in keys:
            await a.call(key)
            handles[key] = service.running[key]
        stream = asyncio.create_task(a.call("stream", work_s=5 * TTL_S))
        with handles["held"].in_use():
            for _ in range(4 * round(TTL_S)):
                handles["touched"].touch()
                handles["loaded"].add_load()
                handles["gauge"].set_load(1)
                service.processes[cluster.owners()["found"]].switchboard.find("found")
                await cluster.advance(1)
        # "gauge" has ended, because `set_load` does not count as a use.
        assert set(service.running) == {"touched", "loaded", "found", "held", "stream"}
        await stream
        await cluster.until(lambda: not cluster.owners())
        # The handle of a retired shard cannot be used again.
        with pytest.raises(Misdirected), handles["held"].in_use():
            pass


async def test_a_finished_shard_completes_its_requests_and_admits_no_more():
    async with two_processes({}) as (cluster, _, a, b):
        await cluster.declare("job")
        epoch = await a.call("job")
        slow = asyncio.create_task(b.call("job", work_s=2))
        await cluster.advance(0.1)
        assert await a.call("job", finish=True) == epoch
        # A new request is served by the shard's next run. The slow one completes in the old run.
        assert await b.call("job") > epoch
        assert await slow == epoch


async def test_an_endless_stream_does_not_keep_a_finished_shard():
    async with two_processes({}) as (cluster, service, a, _):
        await a.call("job")
        with service.running["job"].in_use():
            service.running["job"].finish()
            # The open `in_use` block delays the retirement by at most `FINISH_GRACE_S`.
            await cluster.until(lambda: not cluster.owners(), within_s=FINISH_GRACE_S + 1)


async def test_a_shard_can_finish_during_its_start():
    stopped = []

    async def start(shard):
        shard.finish()
        await asyncio.sleep(1)

    async with (
        LocalCluster() as cluster,
        cluster.executor("a", on_start=start, on_stop=stopped.append),
    ):
        await cluster.declare("job")
        await cluster.until(lambda: stopped and not cluster.owners())


@pytest.mark.parametrize("reason", ["fixed", "pinned", "old node"])
async def test_a_shard_that_cannot_finish_keeps_serving(reason, caplog):
    async with two_processes({}, shard_count=1 if reason == "fixed" else None) as (
        cluster,
        _,
        a,
        _,
    ):
        if reason == "old node":
            cluster._node.consensus.format_for_all = 1  # finishing needs a newer log format
        epoch = await a.call("0")
        if reason == "pinned":
            await cluster.place(cluster.owners(), is_pinned=True)
        # A shard of a fixed namespace or a pinned one cannot be retired. It keeps its epoch, and
        # the executor logs the refusal.
        await a.call("0", finish=True)
        assert await a.call("0") == epoch
        assert "shard_not_finished" in caplog.text


async def test_idle_shards_serve_through_an_outage_and_a_finish_survives_it():
    async with two_processes(TTL_POLICY) as (cluster, service, a, _):
        epoch = await a.call("room")
        await a.call("job")
        await cluster.settle()
        cluster.down()
        service.running["job"].finish()
        await cluster.advance(TTL_S + 1)
        # The TTL has passed, but the idle shard cannot be retired without the coordinator.
        assert await a.call("room", timeout_s=0.5) == epoch
        cluster.up()
        # "job" is now retired, while the last call keeps "room" for another TTL.
        await cluster.until(lambda: list(cluster.owners()) == ["room"], within_s=TTL_S)


async def test_after_a_state_loss_a_backup_tells_which_shards_were_declared(tmp_path):
    async with two_processes({"idle_shard_ttl_s": 60}) as (cluster, service, a, _):
        await a.call("room")
        await cluster.declare("declared")
        await cluster.operator().save_backup(tmp_path / "backup")
        await a.call("later")
        await cluster.forget()  # the cluster recovers all three shards from claims
        await cluster.until(lambda: len(cluster.owners()) == 3)
        await cluster.operator().restore_backup(tmp_path / "backup")
        # Twice the TTL. Only the shard that the backup lists as declared is exempt.
        await cluster.advance(120)
        assert list(service.running) == list(cluster.owners()) == ["declared"]


@pytest.mark.parametrize("stop_s", [0.0, 3.0])
async def test_calls_around_the_moment_of_retirement_are_all_served(stop_s):
    async with two_processes(TTL_POLICY, stop_s=stop_s) as (_, service, a, b):

        async def visit(number):
            await a.call(f"room-{number}")
            # Each key is called again between 0 and 0.8 s after its TTL.
            await asyncio.sleep(TTL_S + number * 0.01)
            await asyncio.gather(
                *(process.call(f"room-{number}", work_s=0.1) for process in (a, b))
            )

        await asyncio.gather(*map(visit, range(80)))
        # The second calls fell on both sides of the retirement: some shards restarted, not all.
        assert 0 < service.restarts < 80


async def test_a_full_namespace_whose_shards_never_end_refuses_at_once():
    async with two_processes({"max_shards": 1}) as (cluster, _, a, _):
        await a.call("first")
        began_at = cluster.now()
        with pytest.raises(RateLimited, match="max_shards"):
            await a.call("second")
        assert cluster.now() - began_at < 0.1


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("keys", "max_shards"), [(500, 50), pytest.param(100_000, 1_000, marks=pytest.mark.slow)]
)
async def test_short_lived_keys_pass_through_a_small_namespace(keys, max_shards):
    policy = {"idle_shard_ttl_s": 1, "max_shards": max_shards}
    async with two_processes(policy) as (cluster, service, a, b):
        rng, shard_counts = random.Random(1), set()

        async def call(number, *, finish=False):
            await rng.choice((a, b)).call(f"k{number}", finish=finish, timeout_s=60)
            shard_counts.add(len(cluster._node.state.namespaces["test"].shards))

        for first in range(0, keys, max_shards):  # each wave has more keys than there is room for
            revisited = rng.sample(range(first), min(first, max_shards // 20))
            await asyncio.gather(
                *(call(n, finish=n % 4 == 0) for n in range(first, first + max_shards)),
                *map(call, revisited),
            )
            await cluster.advance(rng.uniform(1.0, 1.5))  # around the time at which they end
        await cluster.until(lambda: not cluster.owners() and not len(a.router))
        # Every key ran, and the namespace filled up but never exceeded its limit.
        assert len(service.epochs) == keys
        assert max(shard_counts) == max_shards
        # Many revisited keys had ended and were started again.
        assert service.restarts > keys // 50
        events = cluster._node.state.namespaces["test"].events
        ended = [event.count for event in events if event.kind == "shards_ended"]
        # Retirements are batched: an event covers more than three shards on average.
        assert sum(ended) > 3 * len(ended)
        # No retirement went through a handoff.
        assert not [event for event in events if event.kind.startswith("handoff")]


@pytest.mark.asyncio(loop_scope="session")
async def test_threads_lose_no_call_to_shards_that_finish(cluster, namespace):
    def run():
        options = {"endpoints": cluster.endpoints, "namespace": namespace}
        callbacks = {"on_start": lambda _: None, "on_stop": lambda _: None}
        with (
            blocking.Executor(**options, **callbacks, name="a", leave_timeout_s=0.5) as executor,
            blocking.Router(**options) as router,
        ):
            switchboard = blocking.Switchboard(executor, router)

            def here(shard):
                shard.finish()
                return shard.epoch

            # The only executor is local, so forwarding a call fails the test.
            return [switchboard.call("job", here, pytest.fail, timeout_s=30) for _ in range(5)]

    epochs = await asyncio.to_thread(run)
    # Each call finishes the shard, so the next one gets a new run with a higher epoch.
    assert all(old < new for old, new in itertools.pairwise(epochs))
    async with Operator(cluster.endpoints) as operator:
        events = await operator.events(namespace, kinds=["shards_ended"])
    assert {event.cause for event in events.events} == {"finished"}
