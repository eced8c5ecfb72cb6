"""Shard keys as arguments: an integer or UUID names the same shard as its string form.

`calls` builds the kit's requests. `freeze` and `LoneShard` are the kit's test doubles for a router
and a shard.

A `LocalCluster` is an in-process coordinator on virtual time, whose `place` creates shards on the
given executors. A `Switchboard` decides whether a request is served locally or forwarded. The last
two tests cover invalid arguments: a single string where a list of names is expected, and an empty
key.
"""

from uuid import UUID

import pytest

from shard_coordinator import Switchboard, errors
from shard_coordinator.network import calls
from shard_coordinator.testing import LocalCluster, LoneShard, freeze
from shard_coordinator.wire.hashing import shard_for
from tests.client.callback_log import noop

KEYS = [0, 42, UUID(int=7)]


@pytest.mark.parametrize("key", KEYS)
async def test_each_way_to_find_a_shard_accepts_the_key_and_reports_it_as_a_string(key):
    async with (
        LocalCluster() as cluster,
        cluster.executor("a", on_start=noop, on_stop=noop) as executor,
        cluster.router() as router,
    ):
        await cluster.place({key: "a", "other": "a"})
        await cluster.until(lambda: executor.owned(str(key)) and router.owner(str(key)))
        results = [
            executor.owned(key),
            router.owner(key),
            await router.lookup(key),
            await router.misdirected(key, epoch=0),  # the owner to try after a rejected request
            await Switchboard(executor, router).owned(key),
            await cluster.operator().shard(cluster.namespace, key),
        ]
        assert {result.key for result in results} == {str(key)}
        # None is not a key, so it finds nothing.
        assert (executor.owned(None), router.owner(None)) == (None, None)


@pytest.mark.parametrize("key", KEYS)
async def test_operator_actions_accept_the_key(key):
    async with LocalCluster() as cluster, cluster.router() as router:
        namespace, operator = cluster.namespace, cluster.operator()
        await cluster.declare(str(key), "other")
        assert (await operator.declare_shards(namespace, [key])).existing == 1
        await operator.drain_shard(namespace, key, reason="test")  # parks it
        await cluster.until(lambda: router.is_parked(key))
        events = (await operator.events(namespace, shard=key)).events
        assert {event.shard for event in events} == {str(key)}


@pytest.mark.parametrize("key", KEYS)
def test_hashing_and_test_doubles_agree_with_the_string(key):
    assert shard_for(key, 1000) == shard_for(str(key), 1000)
    assert freeze({key: "a"}).owner(str(key)).key == str(key)
    assert LoneShard(key).key == str(key)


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
