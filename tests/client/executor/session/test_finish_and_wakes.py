"""`finish` cancels a wake, unless a request may add work of which its caller cannot know.

Each key's state names a time in an hour, so the key sleeps exactly if `wake_in` is asked.
"""

import asyncio

import pytest

from shard_coordinator import Method
from shard_coordinator.testing import LocalCluster

pytestmark = pytest.mark.heavy

SLOW, FINISH = Method[float, None]("slow"), Method[None, None]("finish")


async def hold(shard):
    with shard.in_use():
        await asyncio.sleep(2)


async def beside_a_request(cluster, router, _worker, *, seconds=2.0):
    request = asyncio.create_task(router.ask("k", SLOW, seconds))
    await cluster.advance(0.5)
    await router.ask("k", FINISH, None)
    await request


async def beside_a_request_that_outlasts_the_report(cluster, router, worker):
    await beside_a_request(cluster, router, worker, seconds=8.0)


async def beside_a_servers_own_block(cluster, router, worker):
    await router.ask("k", SLOW, 0.0)
    request = asyncio.create_task(hold(shard := worker.owned("k")))
    await cluster.advance(0.5)
    shard.finish()
    await request


async def in_the_start_before_a_request(_cluster, router, _worker):
    await router.ask("early", SLOW, 0.0)


async def in_the_start_alone(_cluster, router, _worker):
    await router.lookup("early")


async def in_a_request_with_a_child(_cluster, router, _worker):
    await router.ask("k", FINISH, None)


async def beside_a_job(cluster, router, _worker):
    await router.lookup("job")
    await cluster.advance(0.5)
    await router.ask("job", FINISH, None)


@pytest.mark.parametrize(
    ("scene", "sleeps"),
    [
        (beside_a_request, True),
        (beside_a_request_that_outlasts_the_report, True),
        (beside_a_servers_own_block, True),
        (in_the_start_before_a_request, True),
        (in_the_start_alone, False),
        (in_a_request_with_a_child, False),
        (beside_a_job, False),
    ],
)
async def test_wake_in_is_asked_only_if_another_request_may_have_added_work(scene, sleeps):
    async def start(shard):
        if shard.key == "early":
            shard.finish()

    async def stop(_shard):
        pass

    async with LocalCluster() as cluster, cluster.router() as router:
        worker = cluster.executor("a", on_start=start, on_stop=stop, idle_timeout_s=10)
        worker.wake_in(lambda _shard: 3600)

        @worker.serve(SLOW)
        async def slow(_shard, seconds):
            await asyncio.sleep(seconds)

        @worker.serve(FINISH)
        async def finish(shard, _request):
            async with asyncio.TaskGroup() as children:
                children.create_task(hold(shard))
                await asyncio.sleep(0.1)
                shard.finish()

        @worker.job(every=3600, wakes=False)
        async def job(shard):
            if shard.key == "job":
                await hold(shard)

        async with worker:
            await scene(cluster, router, worker)
            namespace = cluster._node.state.namespaces["test"]
            await cluster.until(lambda: not namespace.shards)
            assert namespace.wakes.asleep_count == sleeps
