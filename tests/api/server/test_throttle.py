"""`AddressThrottle` slows down new connections from addresses with many rejected requests.

A *strike* is one rejection, and more than `STRIKES_MAX` within `WINDOW_S` throttle the address.
These tests then allow ten connections per second, one every 0.1 s. `admit` returns whether a
connection may start, and otherwise queues it until `due` returns it, at the time `next_at`. A
connection (`slot`) is represented by a string.
"""

import pytest

from coordinator.api.auth.rate_limit import ADDRESSES_MAX, WINDOW_S
from coordinator.api.server.throttle import STRIKES_MAX, AddressThrottle


def add_strikes(
    throttle: AddressThrottle[str], address: str, times: int, now: float = 0.0
) -> list[bool]:
    """Record rejections, and return for each whether it started the throttling."""
    return [throttle.strike(address, now) for _ in range(times)]


def test_address_is_throttled_only_above_the_limit():
    throttle: AddressThrottle[str] = AddressThrottle(per_s=10)
    assert not any(add_strikes(throttle, "a", STRIKES_MAX))
    assert throttle.admit("a", now=0.0, slot="one")
    assert throttle.admit("a", now=0.0, slot="two")
    assert add_strikes(throttle, "a", times=3) == [True, False, False]
    # Throttled now: one connection uses up the current 0.1 s, and the next must wait.
    assert throttle.admit("a", now=0.0, slot="three")
    assert not throttle.admit("a", now=0.0, slot="four")
    assert throttle.admit("b", now=0.0, slot="of another address")


def test_connections_are_paced_newest_first():
    throttle: AddressThrottle[str] = AddressThrottle(per_s=10)
    add_strikes(throttle, "a", STRIKES_MAX + 1)
    assert throttle.next_at is None
    assert throttle.admit("a", now=0.0, slot="first")
    for name in ("oldest", "older", "newest"):
        assert not throttle.admit("a", 0.05, name)
    assert throttle.next_at == pytest.approx(0.1)
    assert throttle.due(now=0.09) is None
    assert throttle.due(now=0.1) == "newest"
    assert throttle.due(now=0.1) is None
    throttle.remove("older")
    throttle.remove("older")  # removing twice is harmless
    assert throttle.due(now=0.3) == "oldest"
    assert (throttle.due(now=9.0), throttle.next_at, len(throttle)) == (None, None, 0)


def test_throttled_addresses_share_one_rate():
    throttle: AddressThrottle[str] = AddressThrottle(per_s=10)
    for address in ("a", "b"):
        add_strikes(throttle, address, STRIKES_MAX + 1)
    assert throttle.admit("a", now=0.0, slot="of a")
    assert not throttle.admit("b", now=0.0, slot="of b")


def test_throttling_ends_after_a_minute():
    throttle: AddressThrottle[str] = AddressThrottle(per_s=10)
    add_strikes(throttle, "a", STRIKES_MAX + 1)
    assert throttle.admit("a", now=0.0, slot="one")
    assert not throttle.admit("a", now=0.0, slot="two")
    assert throttle.admit("a", now=WINDOW_S, slot="three")
    assert throttle.admit("a", now=WINDOW_S, slot="four")


def test_tracked_addresses_are_bounded():
    throttle: AddressThrottle[str] = AddressThrottle(per_s=10)
    add_strikes(throttle, "a", STRIKES_MAX + 1)
    for number in range(ADDRESSES_MAX + 5):
        throttle.strike(f"x{number}", now=0.0)
    assert len(throttle._strikes) == ADDRESSES_MAX
    # "a" was evicted, so two connections at the same instant are admitted.
    assert throttle.admit("a", now=0.0, slot="forgotten")
    assert throttle.admit("a", now=0.0, slot="forgotten, too")
