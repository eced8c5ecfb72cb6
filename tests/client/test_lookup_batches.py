"""A router combines concurrent lookups, with the results that each would have had alone.

The first lookup uses the single-key route `owner`. Those that begin while it is in progress share
requests to `owners`, with up to `KEYS_MAX` keys each. A key that a batch leaves without an owner
falls back to `owner`, and a failed batch pauses batching for `PAUSE_S`.
"""

import asyncio
from collections import Counter

import pytest

from shard_coordinator import errors
from shard_coordinator.lookups import KEYS_MAX, PAUSE_S
from shard_coordinator.testing import LocalCluster


class CountingTransport:
    """Counts requests by route. The batch route can hang, or be missing as on an old node."""

    def __init__(self, cluster):
        self.inner, self.requests = cluster.transport(), Counter()
        self.close = self.inner.close
        self.is_old = self.hangs = False

    async def request(self, method, url, **options):
        self.requests[route := url.rpartition("/")[2]] += 1
        if route == "owners" and self.hangs:
            await asyncio.Event().wait()
        if route == "owners" and self.is_old:
            url += "-unknown"
        return await self.inner.request(method, url, **options)


async def nothing(_shard):
    pass


@pytest.fixture
async def kit():
    async with LocalCluster(policy={"max_shards": 400}) as cluster:
        transport = CountingTransport(cluster)
        async with (
            cluster.executor("a", on_start=nothing, on_stop=nothing),
            cluster.router(transport=transport) as router,
        ):
            await router.ready(timeout_s=5)
            yield cluster, transport, router


def look_up(router, keys, **options):
    return asyncio.gather(*(router.lookup(key, **options) for key in keys), return_exceptions=True)


async def test_concurrent_lookups_share_requests(kit):
    cluster, transport, router = kit
    keys = [f"k/{number}" for number in range(2 * KEYS_MAX)] + ["k/200"]  # one duplicate
    owners = await look_up(router, keys)
    assert [(owner.key, owner.executor) for owner in owners] == [(key, "a") for key in keys]
    assert cluster.owners().keys() == set(keys)
    assert (transport.requests["owner"], transport.requests["owners"]) == (1, 2)


@pytest.mark.parametrize(
    ("key", "error"),
    [("parked", errors.ShardParked), ("x" * 257, errors.Invalid), ("a\nb", errors.Invalid)],
    ids=["parked", "long", "control character"],
)
async def test_one_key_fails_alone(kit, key, error):
    cluster, transport, router = kit
    await cluster.declare("parked")
    await cluster.operator().drain_shard("test", "parked", reason="test")
    await cluster.advance(1)
    first, failed, last = await look_up(router, ["first", key, "last"])
    assert (first.key, type(failed), last.key) == ("first", error, "last")
    await look_up(router, "abc")
    assert transport.requests["owners"] == 2  # the bad key did not pause batching


async def test_a_batch_fills_the_namespace_and_the_other_keys_get_the_error(kit):
    cluster, _, router = kit
    results = await look_up(router, map(str, range(410)))
    assert sum(isinstance(result, errors.RateLimited) for result in results) == 10
    assert len(cluster.owners()) == 400


async def test_a_node_without_the_route_is_rarely_asked_again(kit):
    cluster, transport, router = kit
    transport.is_old = True
    for keys in ("abc", "def"):
        assert [owner.key for owner in await look_up(router, keys)] == [*keys]
    assert (transport.requests["owner"], transport.requests["owners"]) == (6, 1)
    transport.is_old = False
    await cluster.advance(PAUSE_S)
    await look_up(router, "ghi")
    assert (transport.requests["owner"], transport.requests["owners"]) == (7, 2)


async def test_a_batch_without_a_response_leaves_time_for_single_lookups(kit):
    _, transport, router = kit
    transport.hangs = True
    assert [owner.key for owner in await look_up(router, "abc", timeout_s=0.5)] == [*"abc"]


async def test_a_cancelled_caller_does_not_affect_the_others(kit):
    _, _, router = kit
    lookups = [asyncio.create_task(router.lookup(key)) for key in "abc"]
    # Let "b" and "c" join a batch.
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    lookups.pop(1).cancel()
    assert [owner.key for owner in await asyncio.gather(*lookups)] == ["a", "c"]
