"""Backoff delays, the retry budget and the rate limit of long polls.

`RetryBudget` is a token bucket: a retry spends one token, and each new request (`earn`) and each
second add a fraction of one. `PollLimiter` is a token bucket that returns how long the next poll
must wait. `now` is the time in seconds.
"""

import random

from shard_coordinator.network.retry import CAP_S, PollLimiter, RetryBudget, full_jitter_s, spread_s


def test_delays_are_jittered_below_a_doubling_capped_bound():
    rng = random.Random(1)
    # The bound starts at 0.1 s and doubles with each failure. Samples reach both ends of it.
    for failures, bound in ((1, 0.1), (2, 0.2), (4, 0.8), (7, CAP_S), (10_000, CAP_S)):
        waits = [full_jitter_s(failures, rng) for _ in range(500)]
        assert 0.0 <= min(waits) < bound / 10
        assert bound * 0.9 < max(waits) <= bound


def test_retry_after_is_respected_and_jittered():
    """`spread_s` turns the delay that a node requested into the time to wait."""
    rng = random.Random(1)
    waits = [spread_s(2.0, rng) for _ in range(500)]
    # Jitter adds up to 50 %.
    assert min(waits) >= 2.0
    assert 2.9 < max(waits) <= 3.0
    assert spread_s(1e9, rng) <= 90.0  # capped at 60 s before the jitter
    assert spread_s(-1.0, rng) == 0.0


def test_the_retry_budget_allows_a_burst_and_then_a_ratio():
    budget = RetryBudget(burst=3, per_request=0.5, per_s=0.0)
    assert [budget.spend(now=0.0) for _ in range(4)] == [True, True, True, False]
    # Each request earns half a token, so two of them allow one retry.
    budget.earn(now=0.0)
    assert not budget.spend(now=0.0)
    budget.earn(now=0.0)
    assert budget.spend(now=0.0)


def test_the_retry_budget_refills_over_time():
    budget = RetryBudget(burst=1, per_request=0.0, per_s=0.5)
    assert budget.spend(now=0.0)
    assert not budget.spend(now=1.0)
    assert budget.spend(now=3.0)


def test_the_budget_never_exceeds_its_burst():
    budget = RetryBudget(burst=2, per_request=1.0, per_s=1.0)
    for second in range(100):
        budget.earn(now=float(second))
    assert [budget.spend(now=100.0) for _ in range(3)] == [True, True, False]


def test_the_poll_limiter_allows_bursts_and_slows_floods():
    limiter = PollLimiter(burst=2, per_s=10)
    assert limiter.delay_s(now=0.0) == 0.0
    assert limiter.delay_s(now=0.0) == 0.0
    assert limiter.delay_s(now=0.0) > 0.09  # one token at 10 per second
    assert limiter.delay_s(now=100.0) == 0.0
