"""A router combines concurrent lookups, with the results that each would have had alone.

The first lookup uses the single-key route `owner`. Those that begin while it is in progress share
requests to the batch route `owners`, with up to `KEYS_MAX` keys each. A key that a batch leaves
without an owner falls back to `owner`, and a failed batch pauses batching for `PAUSE_S`.

`LocalCluster` is an in-process coordinator on virtual time. A lookup creates its shard.
"""

import asyncio

import pytest

from shard_coordinator import errors
from shard_coordinator.executor.key_lists.creation import create_shards
from shard_coordinator.network.transport import TransportFailed
from shard_coordinator.routing.lookups import KEYS_MAX, PAUSE_S
from shard_coordinator.testing import LocalCluster
from tests.client.callback_log import noop

MAX_SHARDS = 400


class LookupTransport:
    """Counts lookup requests. The batch route can hang, or be missing as on an old node."""

    def __init__(self, cluster):
        self.inner = cluster.transport()
        self.close = self.inner.close
        self.request_counts = {"single": 0, "batch": 0}
        self.lacks_batch_route = False
        self.batches_hang = False
        self.batch_timeouts = 0

    async def request(self, method, url, **options):
        if url.endswith("/owner"):
            self.request_counts["single"] += 1
        elif url.endswith("/owners"):
            self.request_counts["batch"] += 1
            if self.request_counts["batch"] <= self.batch_timeouts:
                raise TransportFailed("no response", was_sent=True, has_timed_out=True)
            if self.batches_hang:
                await asyncio.Event().wait()
            if self.lacks_batch_route:
                url += "-unknown"
        return await self.inner.request(method, url, **options)


@pytest.fixture
async def cluster():
    """A cluster with one executor, "a"."""
    async with (
        LocalCluster(policy={"max_shards": MAX_SHARDS}) as cluster,
        cluster.executor("a", on_start=noop, on_stop=noop),
    ):
        yield cluster


@pytest.fixture
def transport(cluster):
    return LookupTransport(cluster)


@pytest.fixture
async def router(cluster, transport):
    async with cluster.router(transport=transport) as router:
        await router.ready(timeout_s=5)
        yield router


def look_up_concurrently(router, keys, **options):
    """Return each key's owner or error."""
    return asyncio.gather(*(router.lookup(key, **options) for key in keys), return_exceptions=True)


async def test_concurrent_lookups_share_requests(cluster, transport, router):
    keys = [f"k/{number}" for number in range(2 * KEYS_MAX)] + ["k/200"]  # one duplicate
    owners = await look_up_concurrently(router, keys)
    assert [(owner.key, owner.executor) for owner in owners] == [(key, "a") for key in keys]
    assert cluster.owners().keys() == set(keys)
    # The first key goes alone, and the others fill two batches.
    assert transport.request_counts == {"single": 1, "batch": 2}


@pytest.mark.parametrize(
    ("key", "error"),
    [("parked", errors.ShardParked), ("x" * 257, errors.Invalid), ("a\nb", errors.Invalid)],
    ids=["parked", "long", "control character"],
)
async def test_a_failing_key_does_not_fail_the_other_keys_of_its_batch(
    cluster, transport, router, key, error
):
    await cluster.declare("parked")
    await cluster.operator().drain_shard(cluster.namespace, "parked", reason="test")  # parks it
    await cluster.advance(1)
    first, failed, last = await look_up_concurrently(router, ["first", key, "last"])
    assert (first.key, type(failed), last.key) == ("first", error, "last")
    await look_up_concurrently(router, ["a", "b", "c"])
    assert transport.request_counts["batch"] == 2  # the bad key did not pause batching


async def test_only_the_keys_beyond_max_shards_are_refused(cluster, router):
    results = await look_up_concurrently(router, map(str, range(MAX_SHARDS + 10)))
    assert sum(isinstance(result, errors.RateLimited) for result in results) == 10
    assert len(cluster.owners()) == MAX_SHARDS


async def test_batching_pauses_when_a_node_lacks_the_batch_route(cluster, transport, router):
    transport.lacks_batch_route = True
    for keys in (["a", "b", "c"], ["d", "e", "f"]):
        owners = await look_up_concurrently(router, keys)
        assert [owner.key for owner in owners] == keys
    # The first batch fails, so all six keys are looked up singly and no second batch is tried.
    assert transport.request_counts == {"single": 6, "batch": 1}
    transport.lacks_batch_route = False
    await cluster.advance(PAUSE_S)
    await look_up_concurrently(router, ["g", "h", "i"])
    # After the pause, "g" goes alone as the first lookup, and "h" and "i" share a batch.
    assert transport.request_counts == {"single": 7, "batch": 2}


async def test_a_batch_without_a_response_leaves_time_for_single_lookups(transport, router):
    transport.batches_hang = True
    owners = await look_up_concurrently(router, ["a", "b", "c"], timeout_s=0.5)
    assert [owner.key for owner in owners] == ["a", "b", "c"]


async def test_a_cancelled_caller_does_not_affect_the_others(router):
    lookups = [asyncio.create_task(router.lookup(key)) for key in ["a", "b", "c"]]
    # Let "b" and "c" join a batch.
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    lookups.pop(1).cancel()
    owners = await asyncio.gather(*lookups)
    assert [owner.key for owner in owners] == ["a", "c"]


@pytest.mark.parametrize(("timeouts", "created"), [(3, 300), (1000, 1)])
async def test_a_key_list_sends_no_request_per_key_after_its_batches_time_out(
    cluster, transport, router, timeouts, created
):
    transport.batch_timeouts = timeouts
    await create_shards(router, [f"k{number}" for number in range(300)], lambda _: True)
    assert transport.request_counts["single"] <= 1
    assert len(cluster.owners()) == created
