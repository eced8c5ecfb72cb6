"""Shards that end because they are idle or finished, and the requests that race with that.

In an open namespace, a shard that a lookup created is retired after `idle_shard_ttl_s` without use.
Its owner can also retire it with `shard.finish()`. The next request creates it again under a higher
epoch.

The tests run a sample service with the processes "a" and "b" on a `LocalCluster`, an in-process
coordinator on virtual time with the namespace "test". `a.send_request(key)` enters through process
"a" and returns the epoch that served it. The request stays open for `work_s`, and with
`finish=True` it calls `shard.finish()`. `cluster.declare` creates shards as an operator does.

A process's `switchboard` finds the local shard for a key, or the owner to forward to.
`cluster.down()` makes the coordinator unreachable until `cluster.up()`.
"""

import asyncio
import contextlib
import itertools
import random

import pytest

from shard_coordinator import LeaseLost, Misdirected, Operator, RateLimited, blocking
from shard_coordinator.admin.transfer.records import ShardRecord
from shard_coordinator.executor.session.retirement import FINISH_GRACE_S
from shard_coordinator.testing import LocalCluster
from tests.client.sample_service import SampleService

TTL_S = 4.0
TTL_POLICY = {"idle_shard_ttl_s": TTL_S}


@contextlib.asynccontextmanager
async def two_processes(policy=None, *, stop_duration_s=0.0, **options):
    """Yield a cluster, its service, and the processes "a" and "b"."""
    async with LocalCluster(policy=policy, **options) as cluster:
        service = SampleService(cluster, stop_duration_s=stop_duration_s)
        async with service.run_process("a") as a, service.run_process("b") as b:
            yield cluster, service, a, b


async def test_an_idle_shard_ends_and_returns_with_a_higher_epoch():
    async with two_processes(TTL_POLICY) as (cluster, service, a, b):
        epoch = await a.send_request("room")
        await cluster.advance(TTL_S - 0.1)
        assert "room" in service.running_shards
        await cluster.advance(1)
        assert service.running_shards == {}
        assert cluster.owners() == {}
        assert a.router.owners() == {}
        assert await b.send_request("room") > epoch


async def test_a_ttl_that_is_set_later_spares_declared_imported_pinned_and_parked_shards():
    async with two_processes() as (cluster, service, a, _):
        operator = cluster.operator()
        for key in ("room", "pinned", "parked", "declared later"):
            await a.send_request(key)
        await cluster.declare("declared", "declared later")
        await operator.import_shards("test", [ShardRecord("imported")])
        await operator.pin_shard("test", "pinned", cluster.owners()["pinned"], reason="test")
        await operator.drain_shard("test", "parked", reason="test")  # parks it

        # Without a TTL, even "room" keeps running, although only a lookup created it.
        await cluster.advance(60)
        assert "room" in service.running_shards
        spared_epochs = {
            key: service.running_shards[key].epoch
            for key in ("declared", "declared later", "imported", "pinned")
        }

        await operator.change_policy("test", TTL_POLICY)
        await cluster.advance(10 * TTL_S)
        assert {key: shard.epoch for key, shard in service.running_shards.items()} == spared_epochs
        assert await a.send_request("declared") == spared_epochs["declared"]
        assert a.router.is_parked("parked")
        # The exemption ends with the pin.
        await operator.unpin_shard("test", "pinned")
        await cluster.until(lambda: "pinned" not in cluster.owners())


async def test_each_kind_of_use_keeps_a_shard():
    async with two_processes(TTL_POLICY) as (cluster, service, a, _):
        # Each key is named after the way in which it is used below, for four times the TTL.
        keys = ("touched", "loaded", "looked up", "in use", "gauge")
        handles = {}
        for key in keys:
            await a.send_request(key)
            handles[key] = service.running_shards[key]
        stream = asyncio.create_task(a.send_request("stream", work_s=5 * TTL_S))
        with handles["in use"].in_use():
            for _ in range(4 * round(TTL_S)):
                handles["touched"].touch()
                handles["loaded"].add_load()
                handles["gauge"].set_load(1)
                owner = service.processes[cluster.owners()["looked up"]]
                owner.switchboard.find("looked up")
                await cluster.advance(1)
        # "gauge" has ended, because `set_load` does not count as a use.
        assert set(service.running_shards) == {"touched", "loaded", "looked up", "in use", "stream"}
        await stream
        await cluster.until(lambda: not cluster.owners())
        # The handle of a retired shard cannot be used again.
        with pytest.raises(Misdirected), handles["in use"].in_use():
            pass


async def test_a_finished_shard_completes_its_requests_and_admits_no_more():
    async with two_processes() as (cluster, _, a, b):
        await cluster.declare("job")
        epoch = await a.send_request("job")
        slow = asyncio.create_task(b.send_request("job", work_s=2))
        await cluster.advance(0.1)
        assert await a.send_request("job", finish=True) == epoch
        # A new request is served by the shard's next run. The slow one completes in the old run.
        assert await b.send_request("job") > epoch
        assert await slow == epoch


async def test_an_endless_stream_does_not_keep_a_finished_shard():
    async with two_processes() as (cluster, service, a, _):
        await a.send_request("job")
        shard = service.running_shards["job"]
        # The block delays the retirement by `FINISH_GRACE_S`, and then the stop by 5 s.
        with contextlib.suppress(LeaseLost), shard.in_use():
            shard.finish()
            await asyncio.sleep(FINISH_GRACE_S + 6)
        await cluster.until(lambda: not cluster.owners(), within_s=1)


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


@pytest.mark.parametrize("obstacle", ["fixed namespace", "pin"])
async def test_a_shard_that_cannot_be_retired_keeps_serving_after_a_finish(obstacle, caplog):
    shard_count = 1 if obstacle == "fixed namespace" else None
    async with two_processes(shard_count=shard_count) as (cluster, _, a, _):
        epoch = await a.send_request("0")
        if obstacle == "pin":
            await cluster.place(cluster.owners(), is_pinned=True)
        await a.send_request("0", finish=True)
        assert await a.send_request("0") == epoch
        assert "shard_not_finished" in caplog.text


async def test_idle_shards_serve_through_an_outage_and_a_finish_survives_it():
    async with two_processes(TTL_POLICY) as (cluster, service, a, _):
        epoch = await a.send_request("room")
        await a.send_request("job")
        await cluster.settle()
        cluster.down()
        service.running_shards["job"].finish()
        await cluster.advance(TTL_S + 1)
        # The TTL has passed, but the idle shard cannot be retired without the coordinator.
        assert await a.send_request("room", timeout_s=0.5) == epoch
        cluster.up()
        # "job" is now retired. "room" stays, because it served a request less than a TTL ago.
        await cluster.until(lambda: list(cluster.owners()) == ["room"], within_s=TTL_S)


async def test_after_a_state_loss_a_backup_tells_which_shards_were_declared(tmp_path):
    async with two_processes({"idle_shard_ttl_s": 60}) as (cluster, service, a, _):
        await a.send_request("room")
        await cluster.declare("declared")
        await cluster.operator().save_backup(tmp_path / "backup")
        await a.send_request("later")
        await cluster.forget()  # loses all state, then recovers the three shards from claims
        await cluster.until(lambda: len(cluster.owners()) == 3)
        await cluster.operator().restore_backup(tmp_path / "backup")
        # Twice the TTL. Only the shard that the backup lists as declared is exempt.
        await cluster.advance(120)
        assert list(service.running_shards) == list(cluster.owners()) == ["declared"]


@pytest.mark.heavy
@pytest.mark.parametrize("stop_duration_s", [0.0, 3.0])
async def test_calls_around_the_moment_of_retirement_are_all_served(stop_duration_s):
    async with two_processes(TTL_POLICY, stop_duration_s=stop_duration_s) as (_, service, a, b):

        async def visit(number):
            await a.send_request(f"room-{number}")
            # Each key is called again between 0 and 0.8 s after its TTL.
            await asyncio.sleep(TTL_S + number * 0.01)
            await asyncio.gather(
                *(process.send_request(f"room-{number}", work_s=0.1) for process in (a, b))
            )

        await asyncio.gather(*map(visit, range(80)))
        # The second calls fell on both sides of the retirement: some shards restarted, not all.
        assert 0 < service.restart_count < 80


async def test_a_full_namespace_whose_shards_never_end_refuses_at_once():
    async with two_processes({"max_shards": 1}) as (cluster, _, a, _):
        await a.send_request("first")
        began_at = cluster.now()
        with pytest.raises(RateLimited, match="max_shards"):
            await a.send_request("second")
        assert cluster.now() - began_at < 0.1


@pytest.mark.heavy
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("key_count", "max_shards"), [(500, 50), pytest.param(100_000, 1_000, marks=pytest.mark.slow)]
)
async def test_short_lived_keys_pass_through_a_small_namespace(key_count, max_shards):
    policy = {"idle_shard_ttl_s": 1, "max_shards": max_shards}
    async with two_processes(policy) as (cluster, service, a, b):
        rng, shard_counts = random.Random(1), set()

        async def call(number, *, finish=False):
            await rng.choice((a, b)).send_request(f"k{number}", finish=finish, timeout_s=60)
            shard_counts.add(len(cluster._node.state.namespaces["test"].shards))

        # Each wave fills the namespace with new keys, and also revisits 5 % as many earlier ones.
        for first in range(0, key_count, max_shards):
            new = range(first, first + max_shards)
            revisited = rng.sample(range(first), min(first, max_shards // 20))
            await asyncio.gather(
                *(call(number, finish=number % 4 == 0) for number in new),
                *(call(number) for number in revisited),
            )
            await cluster.advance(rng.uniform(1.0, 1.5))  # around the time at which they end
        await cluster.until(lambda: not cluster.owners() and not a.router.owners())
        # Every key ran, and the namespace filled up but never exceeded its limit.
        assert len(service.latest_epochs) == key_count
        assert max(shard_counts) == max_shards
        # Many revisited keys had ended and were started again.
        assert service.restart_count > key_count // 50
        events = cluster._node.state.namespaces["test"].events
        batch_sizes = [event.count for event in events if event.kind == "shards_ended"]
        # Retirements are batched: an event covers more than three shards on average.
        assert sum(batch_sizes) > 3 * len(batch_sizes)
        # No retirement went through a handoff.
        assert not [event for event in events if event.kind.startswith("handoff")]


@pytest.mark.asyncio(loop_scope="session")
async def test_threads_lose_no_call_to_shards_that_finish(cluster, namespace):
    """This test uses the blocking API. Its `cluster` is a real node, on real time."""

    def run():
        options = {"endpoints": cluster.endpoints, "namespace": namespace}
        callbacks = {"on_start": lambda _: None, "on_stop": lambda _: None}
        with (
            blocking.Executor(**options, **callbacks, name="a") as executor,
            blocking.Router(**options) as router,
        ):
            switchboard = blocking.Switchboard(executor, router)

            def finish_shard(shard):
                shard.finish()
                return shard.epoch

            # The only executor is local, so forwarding a call fails the test.
            return [
                switchboard.call("job", finish_shard, pytest.fail, timeout_s=30) for _ in range(5)
            ]

    epochs = await asyncio.to_thread(run)
    # Each call finishes the shard, so the next one gets a new run with a higher epoch.
    assert all(old < new for old, new in itertools.pairwise(epochs))
    async with Operator(cluster.endpoints) as operator:
        events = await operator.events(namespace, kinds=["shards_ended"])
    assert {event.cause for event in events.events} == {"finished"}


@pytest.mark.parametrize("idle_timeout_s", [20, None])
async def test_a_key_that_fails_to_start_ends_only_with_an_idle_timeout(idle_timeout_s):
    async def start(shard):
        raise FileNotFoundError(shard.key)

    options = {"on_start": start, "on_stop": start, "idle_timeout_s": idle_timeout_s}
    async with LocalCluster() as cluster, cluster.executor("a", **options):
        async with cluster.router() as router:
            await router.lookup("typo")
        await cluster.advance(60)
        async with cluster.operator() as operator:
            events = (await operator.events("test")).events
    assert ("shard_retired" in [event.kind for event in events]) == bool(idle_timeout_s)
