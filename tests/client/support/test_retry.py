"""Backoff delays, the retry budget and the rate limit of long polls.

`RetryBudget` is a token bucket: a retry spends one token, and each new request (`earn`) and each
second add a fraction of one. `PollLimiter` is a token bucket that returns how long the next poll
must wait. The argument of `earn`, `spend` and `delay_s` is the time in seconds.
"""

import random

from shard_coordinator._support.retry import (
    CAP_S,
    PollLimiter,
    RetryBudget,
    full_jitter_s,
    spread_s,
)


def test_delays_are_jittered_below_a_doubling_capped_bound():
    rng = random.Random(1)
    for failures, bound in ((1, 0.1), (2, 0.2), (4, 0.8), (7, CAP_S), (10_000, CAP_S)):
        waits = [full_jitter_s(failures, rng) for _ in range(500)]
        assert 0.0 <= min(waits) < bound / 10
        assert bound * 0.9 < max(waits) <= bound


def test_retry_after_is_respected_and_jittered():
    rng = random.Random(1)
    waits = [spread_s(2.0, rng) for _ in range(500)]
    # Jitter adds up to 50 %.
    assert min(waits) >= 2.0
    assert 2.9 < max(waits) <= 3.0
    assert spread_s(1e9, rng) <= 90.0  # capped at 60 s before the jitter
    assert spread_s(-1.0, rng) == 0.0


def test_the_retry_budget_allows_a_burst_and_then_a_ratio():
    budget = RetryBudget(burst=3, per_request=0.5, per_s=0.0)
    assert [budget.spend(0.0) for _ in range(4)] == [True, True, True, False]
    budget.earn(0.0)
    assert not budget.spend(0.0)
    budget.earn(0.0)
    assert budget.spend(0.0)


def test_the_retry_budget_refills_over_time():
    budget = RetryBudget(burst=1, per_request=0.0, per_s=0.5)
    assert budget.spend(0.0)
    assert not budget.spend(1.0)
    assert budget.spend(3.0)


def test_the_budget_never_exceeds_its_burst():
    budget = RetryBudget(burst=2, per_request=1.0, per_s=1.0)
    for second in range(100):
        budget.earn(float(second))
    assert [budget.spend(100.0) for _ in range(3)] == [True, True, False]


def test_the_poll_limiter_allows_bursts_and_slows_floods():
    pace = PollLimiter(burst=2, per_s=10)
    assert pace.delay_s(0.0) == 0.0
    assert pace.delay_s(0.0) == 0.0
    assert pace.delay_s(0.0) > 0.09  # one token at 10 per second
    assert pace.delay_s(100.0) == 0.0
