"""Shard keys as arguments: an integer or UUID names the same shard as its string form.

`calls` builds the kit's requests. `freeze` and `LoneShard` are the kit's test doubles for a router
and a shard.
"""

from uuid import UUID

import pytest

from shard_coordinator import Executor, Router, Switchboard, calls, errors
from shard_coordinator.hashing import shard_for
from shard_coordinator.testing import LocalCluster, LoneShard, freeze

KEYS = [0, 42, UUID(int=7)]


@pytest.mark.parametrize("key", KEYS)
async def test_every_client_finds_the_shard(key):
    async with LocalCluster() as cluster:
        namespace, operator = cluster.namespace, cluster.operator()
        executor = Executor(
            cluster.endpoints,
            namespace=namespace,
            name="a",
            on_start=lambda _: None,
            on_stop=lambda _: None,
        )
        async with executor, Router(cluster.endpoints, namespace=namespace) as router:
            await cluster.place({key: "a", "other": "a"})
            await cluster.until(lambda: executor.owned(str(key)) and router.owner(str(key)))
            # Each way to find a shard accepts the key as it is, and reports it as a string.
            # `misdirected(key, epoch)` returns the owner to try after a rejected request.
            items = [
                executor.owned(key),
                router.owner(key),
                await router.lookup(key),
                await router.misdirected(key, 0),
                await Switchboard(executor, router).owned(key),
                await operator.shard(namespace, key),
            ]
            assert {item.key for item in items} == {str(key)}
            # None is not a key, so it finds nothing.
            assert (executor.owned(None), router.owner(None)) == (None, None)
            # The operator's methods also take the key for the existing shard. `drain_shard` parks
            # it.
            assert (await operator.declare_shards(namespace, [key])).existing == 1
            await operator.drain_shard(namespace, key, reason="test")
            await cluster.until(lambda: router.is_parked(key))
            events = (await operator.events(namespace, shard=key)).events
            assert {event.shard for event in events} == {str(key)}


@pytest.mark.parametrize("key", KEYS)
def test_hashing_and_test_doubles_agree_with_the_string(key):
    assert shard_for(key, 1000) == shard_for(str(key), 1000)
    assert freeze({key: "a"}).owner(str(key)).key == LoneShard(key).key == str(key)


@pytest.mark.parametrize(
    ("build", "argument"),
    [
        (calls.declare_shards, "keys"),
        (calls.what_if, "without_hosts"),
        (calls.what_if, "without_executors"),
        (calls.events, "kinds"),
    ],
)
def test_a_string_in_place_of_a_list_is_rejected(build, argument):
    with pytest.raises(TypeError, match=rf"{argument} must be a list.*\['acme'\]"):
        build("jobs", **{argument: "acme"})


def test_an_empty_key_is_invalid():
    with pytest.raises(errors.Invalid, match="key is empty"):
        calls.owner("jobs", "")
