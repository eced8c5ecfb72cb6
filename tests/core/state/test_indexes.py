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
    rng = random.Random(seed)
    namespace = namespace_of(state_with(executors=2, shards=30))
    all_keys = sorted(namespace.shards)
    after = ""
    for _ in range(400):
        # Mostly query e1 again from the same key, so that the cache is reused.
        (executor,) = rng.choices(["e1", "e2", "unknown"], weights=[20, 1, 1])
        count = rng.randint(1, 4)
        after = rng.choice([after, after, "", rng.choice(all_keys)])
        remaining = sorted(key for key in namespace.owned(executor) if key > after)
        keys, are_last = namespace.key_order.first(executor, after, count)
        assert keys == remaining[:count]
        assert are_last == (len(remaining) <= count)
        # Give up to two shards a random owner before the next query.
        # The epochs, cause and time of these changes do not matter to the order.
        txn = Transaction(namespace, next_epoch=1)
        for key in rng.sample(all_keys, rng.randint(0, 2)):
            txn.grant(namespace.shards[key], rng.choice(["e1", "e2"]), Cause.LOST, at_ms=0)
        namespace.commit(txn, namespace.revision + 1)
