"""A start may take as long as it needs, but delays neither other shards nor its own shard's end."""

import asyncio
import threading

import pytest

from shard_coordinator import Executor
from shard_coordinator.testing import LocalCluster
from tests.client.callback_log import noop


class Starts:
    """Starts that hang for the keys that begin with "hung", and clean up slowly."""

    def __init__(self):
        self.log = []

    async def start(self, shard):
        try:
            await asyncio.sleep(100 if shard.key.startswith("hung") else 0)
        except asyncio.CancelledError:
            await asyncio.sleep(2)
            self.log.append(f"cancelled {shard.key}")
            raise

    async def stop(self, shard):
        self.log.append(f"stopped {shard.key}")

    async def generate(self, shard):
        await self.start(shard)
        yield
        await self.stop(shard)

    def executor(self, cluster, kind, **options):
        if kind == "callbacks":
            return cluster.executor("a", on_start=self.start, on_stop=self.stop, **options)
        executor = Executor(cluster.endpoints, namespace="test", name="a", **options)
        executor.shard(self.generate)
        return executor


both_kinds = pytest.mark.parametrize("kind", ["callbacks", "generator"])


@both_kinds
async def test_slow_starts_free_their_slots_and_still_complete(kind):
    async with LocalCluster() as cluster, Starts().executor(cluster, kind) as a:
        await cluster.declare(*(f"hung{number}" for number in range(16)))
        await cluster.declare("good")
        assert not a.running()
        await cluster.until(lambda: "good" in a.running(), within_s=11)
        await cluster.advance(100)
        assert len(a.running()) == 17


@both_kinds
async def test_a_moved_start_is_cancelled_and_cleans_up_before_the_next_owner_starts(kind):
    starts = Starts()
    async with LocalCluster() as cluster, starts.executor(cluster, kind):
        await cluster.declare("hung")
        async with cluster.executor("b", on_start=noop, on_stop=noop):
            began_at = cluster.now()
            await cluster.move("hung", to="b")
            assert starts.log == ["cancelled hung"]
            assert cluster.now() - began_at < 15


@both_kinds
async def test_a_hung_start_does_not_use_up_the_time_for_leaving(kind, caplog):
    starts = Starts()
    async with LocalCluster() as cluster:
        async with starts.executor(cluster, kind):
            await cluster.declare("hung")
            await cluster.advance(20)
        assert starts.log == ["cancelled hung"]
        assert "shards_left_running" not in caplog.text


async def test_a_hung_start_ends_when_its_key_is_removed_from_the_list():
    starts, keys = Starts(), ["hung", "good"]

    async def read_keys():
        return keys

    async with LocalCluster() as cluster, starts.executor(cluster, "generator", keys=read_keys):
        await cluster.advance(20)
        keys.remove("hung")
        await cluster.until(lambda: "hung" not in cluster.owners(), within_s=15)
        assert starts.log == ["cancelled hung"]


async def test_a_generator_that_reaches_its_yield_despite_the_cancellation_is_stopped():
    class Stubborn(Starts):
        async def start(self, _shard):
            with pytest.raises(asyncio.CancelledError):
                await asyncio.sleep(1000)

    starts = Stubborn()
    async with LocalCluster(shard_count=1) as cluster, starts.executor(cluster, "generator"):
        await cluster.advance(20)
    assert starts.log == ["stopped 0"]


async def test_a_shard_does_not_move_while_its_start_runs_in_a_thread():
    may_return = threading.Event()
    async with (
        LocalCluster() as cluster,
        cluster.executor("a", on_start=lambda _shard: may_return.wait(60), on_stop=noop),
    ):
        await cluster.declare("hung")
        await cluster.operator().retire_shard("test", "hung")
        await cluster.advance(20)
        assert cluster.owners() == {"hung": "a"}
        may_return.set()
