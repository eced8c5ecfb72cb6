"""`TimeOrder` behaves as a sorted set, also when its blocks split and become empty."""

import random

from coordinator.core.state import time_order
from coordinator.core.state.time_order import TimeOrder


def test_it_agrees_with_a_sorted_list(monkeypatch):
    monkeypatch.setattr(time_order, "BLOCK_MAX", 4)
    rng, order, entries = random.Random(1), TimeOrder(), set()
    for step in range(1500):
        entry = rng.randrange(6), rng.choice("abcdefgh")
        if entry in entries:
            order.remove(*entry)
            entries.remove(entry)
        elif step % 500 < 250:  # so that it also becomes empty
            order.add(*entry)
            entries.add(entry)
        assert [*order.starting_at(*entry)] == sorted(one for one in entries if one >= entry)
        assert order.count_until(entry[0]) == sum(at_ms <= entry[0] for at_ms, _ in entries)
        assert len(order) == len(entries)
