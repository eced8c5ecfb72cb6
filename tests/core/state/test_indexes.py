"""`KeyOrder`, a cache of one executor's sorted shard keys, agrees with sorting from scratch.

`first(executor, after, count)` returns the next `count` keys above `after`, and whether they are
the last. It sorts up to `SORTED_MAX` keys at once and uses a heap for more; both ways are tested.
"""

import random

import pytest

from coordinator.core.model.shard import Cause
from coordinator.core.state.transaction import Transaction
from tests.core.builders import namespace_of, state_with


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("sorted_max", [0, 2_000])
def test_key_order_matches_sorting_under_changes(seed: int, sorted_max, monkeypatch) -> None:
    monkeypatch.setattr("coordinator.core.state.indexes.SORTED_MAX", sorted_max)
    rng, namespace = random.Random(seed), namespace_of(state_with(executors=2, shards=30))
    keys, after = sorted(namespace.shards), ""
    for _ in range(400):
        # Mostly ask about e1 again, so that the cache is reused. "none" owns nothing.
        (executor,), count = rng.choices(["e1", "e2", "none"], [20, 1, 1]), rng.randint(1, 4)
        after = rng.choice([after, after, "", rng.choice(keys)])
        left = sorted(key for key in namespace.owned(executor) if key > after)
        expected = (left[:count], len(left) <= count)
        assert namespace.key_order.first(executor, after, count) == expected
        # Reassign up to two shards between queries.
        txn = Transaction(namespace, next_epoch=1)
        for key in rng.sample(keys, rng.randrange(3)):
            txn.grant(namespace.shards[key], rng.choice(["e1", "e2"]), Cause.LOST, 0)
        namespace.commit(txn, namespace.revision + 1)
