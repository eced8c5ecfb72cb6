"""Which pool a shard or an executor belongs to, and which pool definitions are refused.

A pool selects shards by whole key or by prefix, and executors by zone or by labels. A whole key
beats a prefix, a longer prefix beats a shorter one, and labels beat zones. Whatever no pool selects
is in the pool "default".
"""

from dataclasses import replace

import pytest

from coordinator.core.model.pools import Pool, PoolMap, WhenEmpty, pool_errors

EU = Pool(name="eu", prefixes=("eu/",), keys=("paris",), zones=("eu-1", "eu-2"))
BIG = Pool(name="big", prefixes=("eu/big/",), keys=("eu/acme",), labels={"size": "big"})
DEFAULT = Pool(name="default", when_empty=WhenEmpty.ANYWHERE)


@pytest.mark.parametrize("pools", [(EU, BIG), (DEFAULT, BIG, EU)])
def test_the_most_specific_rule_wins_in_any_order(pools):
    assert list(pool_errors(pools)) == []
    pool_map = PoolMap(pools)
    keys = {"eu/a": "eu", "eu/acme": "big", "eu/acme2": "eu", "eu/big/1": "big", "eu": "default"}
    assert {key: pool_map.of_key(key) for key in keys} == keys
    assert pool_map.of_executor(zone="eu-2", labels=(("size", "small"),)) == "eu"
    assert pool_map.of_executor(zone="eu-2", labels=(("rack", "1"), ("size", "big"))) == "big"
    assert pool_map.of_executor(zone="us", labels=()) == "default"


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"name": "eu"}, "have the same name"),
        ({"keys": ("paris",)}, "pools 'eu' and 'x' both select the key 'paris'"),
        ({"prefixes": ("eu/",)}, "both select the prefix 'eu/'"),
        ({"zones": ("eu-2",)}, "both select the executors of zone 'eu-2'"),
        ({"zones": (), "labels": {"size": "big"}}, "'big' and 'x' select executors by the same"),
        ({"keys": ()}, "selects no shards"),
        ({"zones": ()}, "selects no executors"),
        ({"prefixes": ("",)}, "must be 1 to 256 bytes"),
        ({"prefixes": ("us/*",)}, "remove the *"),
        ({"zones": ("",)}, "empty zone or label name"),
        ({"labels": {"": "x"}}, "empty zone or label name"),
        ({"name": "EU"}, "pool 'EU' has an invalid name"),
        ({"name": "eu\n"}, "has an invalid name"),
        ({"name": "default"}, "set only its when_empty"),
        ({"keys": tuple(map(str, range(9000)))}, "by prefix instead"),
    ],
)
def test_an_invalid_or_conflicting_pool_gets_one_error_that_names_the_problem(fields, error):
    valid_pool = Pool(name="x", keys=("k",), zones=("us",))
    (message,) = pool_errors((EU, BIG, replace(valid_pool, **fields)))
    assert error in message
