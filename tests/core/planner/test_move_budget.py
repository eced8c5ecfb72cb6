"""The move budget: a token bucket that lets a fraction of a namespace's shards move per window.

With the settings here, 1,000 shards allow 10 moves per 60 s, or one every 6 s. `take` returns how
many of the requested moves are granted. A *swap* exchanges two shards between two executors.
"""

import pytest

from coordinator.core.planner import (
    MoveBudget,
)


def full_budget(ratio: float = 0.01) -> MoveBudget:
    return MoveBudget(ratio, window_s=60.0, now=0.0)


@pytest.mark.parametrize(
    ("ratio", "shards", "moves"),
    [
        pytest.param(0.01, 1000, 10, id="exact"),
        pytest.param(0.01, 1001, 11, id="rounded up"),
        pytest.param(0.07, 100, 7, id="not rounded up for a float error"),
        pytest.param(1.0, 50, 50, id="all shards"),
        pytest.param(0.01, 10, 2, id="at least the two moves of a swap"),
        pytest.param(0.01, 1, 2, id="at least two even for one shard"),
        pytest.param(0.01, 0, 0, id="none without shards"),
        pytest.param(0.0, 1000, 0, id="none with a ratio of zero"),
    ],
)
def test_the_moves_per_window_follow_from_the_ratio_and_the_number_of_shards(
    ratio: float, shards: int, moves: int
) -> None:
    assert full_budget(ratio).allowance(shards) == moves
    assert full_budget(ratio).available(shards, now=0.0) == moves


def test_the_budget_refills_evenly_over_the_window() -> None:
    budget = full_budget()
    assert budget.take(moves=10, shards=1000, now=0.0) == 10
    assert budget.available(shards=1000, now=5.9) == 0
    assert budget.available(shards=1000, now=6.0) == 1
    assert budget.available(shards=1000, now=30.0) == 5
    assert budget.available(shards=1000, now=60.0) == 10
    assert budget.available(shards=1000, now=6000.0) == 10


def test_take_is_limited_to_the_available_budget() -> None:
    budget = full_budget()
    assert budget.take(moves=25, shards=1000, now=0.0) == 10
    assert budget.take(moves=1, shards=1000, now=0.0) == 0
    assert budget.take(moves=-3, shards=1000, now=0.0) == 0


def test_unused_moves_can_be_refunded() -> None:
    budget = full_budget()
    budget.take(moves=10, shards=1000, now=0.0)
    budget.give_back(4)
    assert budget.available(shards=1000, now=0.0) == 4
    budget.give_back(100)
    assert budget.available(shards=1000, now=0.0) == 10


def test_a_budget_can_start_partly_spent() -> None:
    budget = MoveBudget(ratio=0.01, window_s=60.0, now=0.0, spent=7.0)
    assert budget.available(shards=1000, now=0.0) == 3


def test_a_backward_clock_refills_nothing() -> None:
    budget = full_budget()
    budget.take(moves=10, shards=1000, now=0.0)
    assert budget.available(shards=1000, now=-100.0) == 0
    assert budget.available(shards=1000, now=6.0) == 1


def test_frequent_passes_spend_only_the_full_bucket_and_one_refill_in_a_window() -> None:
    budget = full_budget()
    four_times_per_second = [tick / 4 for tick in range(4 * 60 + 1)]
    granted = [budget.take(moves=10, shards=1000, now=now) for now in four_times_per_second]
    assert sum(granted) == 10 + 10


def test_the_budget_does_not_become_negative_when_the_namespace_shrinks() -> None:
    budget = full_budget()
    budget.take(moves=10, shards=1000, now=0.0)
    assert budget.available(shards=100, now=0.0) == 0
