"""The per-token request rate limiter and the per-address counter of failed authentications.

`RateLimiter.take(name, per_s, now)` returns 0.0 if the request is allowed, and otherwise the
seconds to wait. `FailureCounter.count(address, now)` records a failure and returns the address's
total in its current window.
"""

import pytest

from coordinator.api.auth.rate_limit import (
    ADDRESSES_MAX,
    WINDOW_S,
    FailureCounter,
    RateLimiter,
    network_of,
)


def test_bucket_allows_its_rate_plus_a_one_second_burst():
    limiter = RateLimiter()
    assert [limiter.take("a", per_s=2.0, now=100.0) for _ in range(2)] == [0.0, 0.0]
    assert limiter.take("a", per_s=2.0, now=100.0) == pytest.approx(0.5)
    assert limiter.take("a", per_s=2.0, now=100.25) == pytest.approx(0.25)
    assert limiter.take("a", per_s=2.0, now=100.5) == 0.0
    # A long idle time saves up no more than one second of requests.
    assert [limiter.take("a", per_s=2.0, now=900.0) for _ in range(2)] == [0.0, 0.0]
    assert limiter.take("a", per_s=2.0, now=900.0) == pytest.approx(0.5)


def test_a_rate_below_one_per_second_allows_the_first_request():
    limiter = RateLimiter()
    assert limiter.take("a", per_s=0.1, now=5.0) == 0.0
    assert limiter.take("a", per_s=0.1, now=5.0) == pytest.approx(10.0)
    assert limiter.take("a", per_s=0.1, now=15.1) == 0.0


def test_buckets_are_independent_and_ignore_a_backward_clock():
    limiter = RateLimiter()
    assert limiter.take("a", per_s=1.0, now=50.0) == limiter.take("b", per_s=1.0, now=50.0) == 0.0
    assert limiter.take("a", per_s=1.0, now=10.0) > 0.0


def test_buckets_of_removed_tokens_are_dropped():
    limiter = RateLimiter()
    for name in ("a", "b"):
        limiter.take(name, per_s=1.0, now=0.0)
    limiter.retain(["b", "c"])
    assert len(limiter) == 1
    assert limiter.take("b", per_s=1.0, now=0.0) > 0.0, "the retained bucket is still empty"


def test_failures_are_counted_by_address_within_a_window():
    failures = FailureCounter()
    assert failures.count("a", now=10.0) == 1
    assert failures.count("b", now=10.0) == 1
    assert failures.count("a", now=20.0) == 2

    # The window of "a" began with its first failure, at time 10.
    assert failures.wait_s("a", now=20.0) == pytest.approx(WINDOW_S - 10.0)
    assert failures.count("a", now=10.0 + WINDOW_S) == 1


@pytest.mark.parametrize(
    ("host", "network"),
    [
        ("10.0.0.1", "10.0.0.1"),
        ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::/64"),
        ("fe80::1%eth0", "fe80::/64"),
        ("unknown", "unknown"),
        ("no:address", "no:address"),
        ("", ""),
    ],
)
def test_ipv6_addresses_are_grouped_by_network(host: str, network: str):
    assert network_of(host) == network


def test_oldest_address_is_evicted_at_the_limit():
    failures = FailureCounter()
    for number in range(ADDRESSES_MAX):
        failures.count(f"a{number}", now=0.0)
    failures.count("a0", now=0.0)  # now a1 has the oldest last failure
    failures.count("new", now=0.0)
    assert len(failures) == ADDRESSES_MAX
    assert failures.count("a0", now=0.0) == 3
    assert failures.count("a1", now=0.0) == 1  # it was evicted, so its count restarts
