"""A router combines concurrent lookups, with the results that each would have had alone.

The first lookup uses the single-key route `owner`. Those that begin while it is in progress share
requests to `owners`, with up to `KEYS_MAX` keys each. A key that a batch leaves without an owner
falls back to `owner`, and a failed batch pauses batching for `PAUSE_S`.

`LocalCluster` is an in-process coordinator on virtual time, with the namespace "test" and 10 s
leases. A lookup creates its shard, up to the policy's `max_shards`. A string such as "abc" stands
for the keys "a", "b" and "c".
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

    def lookups(self):
        """Return how many requests each of the two lookup routes has received."""
        return {"single": self.requests["owner"], "batch": self.requests["owners"]}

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
async def lookup_setup():
    """Yield a cluster with one executor, "a", and a router with its `CountingTransport`."""
    async with LocalCluster(policy={"max_shards": 400}) as cluster:
        transport = CountingTransport(cluster)
        async with (
            cluster.executor("a", on_start=nothing, on_stop=nothing),
            cluster.router(transport=transport) as router,
        ):
            await router.ready(timeout_s=5)
            yield cluster, transport, router


def look_up(router, keys, **options):
    """Look the keys up concurrently, and return each one's owner or error."""
    return asyncio.gather(*(router.lookup(key, **options) for key in keys), return_exceptions=True)


async def test_concurrent_lookups_share_requests(lookup_setup):
    cluster, transport, router = lookup_setup
    keys = [f"k/{number}" for number in range(2 * KEYS_MAX)] + ["k/200"]  # one duplicate
    owners = await look_up(router, keys)
    assert [(owner.key, owner.executor) for owner in owners] == [(key, "a") for key in keys]
    assert cluster.owners().keys() == set(keys)
    # The first key goes alone, and the others fill two batches.
    assert transport.lookups() == {"single": 1, "batch": 2}


@pytest.mark.parametrize(
    ("key", "error"),
    [("parked", errors.ShardParked), ("x" * 257, errors.Invalid), ("a\nb", errors.Invalid)],
    ids=["parked", "long", "control character"],
)
async def test_a_failing_key_does_not_fail_the_other_keys_of_its_batch(lookup_setup, key, error):
    cluster, transport, router = lookup_setup
    await cluster.declare("parked")
    await cluster.operator().drain_shard("test", "parked", reason="test")
    await cluster.advance(1)
    first, failed, last = await look_up(router, ["first", key, "last"])
    assert (first.key, type(failed), last.key) == ("first", error, "last")
    await look_up(router, "abc")
    assert transport.requests["owners"] == 2  # the bad key did not pause batching


async def test_only_the_keys_beyond_max_shards_are_refused(lookup_setup):
    cluster, _, router = lookup_setup
    # The fixture's namespace allows 400 shards.
    results = await look_up(router, map(str, range(410)))
    assert sum(isinstance(result, errors.RateLimited) for result in results) == 10
    assert len(cluster.owners()) == 400


async def test_batching_pauses_when_a_node_lacks_the_batch_route(lookup_setup):
    cluster, transport, router = lookup_setup
    transport.is_old = True
    for keys in ("abc", "def"):
        assert [owner.key for owner in await look_up(router, keys)] == [*keys]
    # The first batch fails, so all six keys are looked up singly and no second batch is tried.
    assert transport.lookups() == {"single": 6, "batch": 1}
    transport.is_old = False
    await cluster.advance(PAUSE_S)
    await look_up(router, "ghi")
    # After the pause, "g" goes alone as the first lookup, and "h" and "i" share a batch.
    assert transport.lookups() == {"single": 7, "batch": 2}


async def test_a_batch_without_a_response_leaves_time_for_single_lookups(lookup_setup):
    _, transport, router = lookup_setup
    transport.hangs = True
    assert [owner.key for owner in await look_up(router, "abc", timeout_s=0.5)] == [*"abc"]


async def test_a_cancelled_caller_does_not_affect_the_others(lookup_setup):
    _, _, router = lookup_setup
    lookups = [asyncio.create_task(router.lookup(key)) for key in "abc"]
    # Let "b" and "c" join a batch.
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    lookups.pop(1).cancel()
    assert [owner.key for owner in await asyncio.gather(*lookups)] == ["a", "c"]
