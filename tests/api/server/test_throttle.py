"""`AddressThrottle` slows down new connections from addresses with many rejected requests.

`strike` records one rejection, and more than `STRIKES_MAX` within `WINDOW_S` throttle the address.
`admit` returns whether a new connection may start. If not, the connection is queued, and `due`
dequeues it once the rate allows. Strings stand in for the connections, which the class calls slots.
"""

import pytest

from coordinator.api.auth.rate_limit import ADDRESSES_MAX, WINDOW_S
from coordinator.api.server.throttle import STRIKES_MAX, AddressThrottle

ADDRESS, OTHER_ADDRESS = "192.0.2.1", "192.0.2.2"
INTERVAL_S = 0.1
"""The time between two connections of throttled addresses."""


@pytest.fixture
def throttle() -> AddressThrottle[str]:
    return AddressThrottle(per_s=1 / INTERVAL_S)


def strike_until_throttled(throttle: AddressThrottle[str], address: str) -> None:
    for _ in range(STRIKES_MAX + 1):
        throttle.strike(address, now=0.0)


def test_address_is_throttled_only_above_the_limit(throttle: AddressThrottle[str]):
    # `strike` returns True only for the rejection that starts the throttling.
    for _ in range(STRIKES_MAX):
        assert not throttle.strike(ADDRESS, now=0.0)
    assert throttle.admit(ADDRESS, now=0.0, slot="first")
    assert throttle.admit(ADDRESS, now=0.0, slot="second")
    assert throttle.strike(ADDRESS, now=0.0)
    for _ in range(2):
        assert not throttle.strike(ADDRESS, now=0.0)

    # Now only one connection per interval is admitted. Other addresses are not affected.
    assert throttle.admit(ADDRESS, now=0.0, slot="third")
    assert not throttle.admit(ADDRESS, now=0.0, slot="fourth")
    assert throttle.admit(OTHER_ADDRESS, now=0.0, slot="fifth")


def test_one_queued_connection_starts_per_interval_newest_first(throttle: AddressThrottle[str]):
    strike_until_throttled(throttle, ADDRESS)
    assert throttle.next_at is None  # when to call `due`; None while the queue is empty
    assert throttle.admit(ADDRESS, now=0.0, slot="not queued")
    for connection in ("oldest", "middle", "newest"):
        assert not throttle.admit(ADDRESS, now=INTERVAL_S / 2, slot=connection)

    assert throttle.next_at == pytest.approx(INTERVAL_S)
    assert throttle.due(now=0.9 * INTERVAL_S) is None
    assert throttle.due(now=INTERVAL_S) == "newest"
    assert throttle.due(now=INTERVAL_S) is None

    # A connection that is removed from the queue never starts. A second removal must not raise.
    throttle.remove("middle")
    throttle.remove("middle")
    assert throttle.due(now=3 * INTERVAL_S) == "oldest"

    # The queue is empty again.
    assert throttle.due(now=90 * INTERVAL_S) is None
    assert throttle.next_at is None
    assert len(throttle) == 0


def test_throttled_addresses_share_one_rate(throttle: AddressThrottle[str]):
    strike_until_throttled(throttle, ADDRESS)
    strike_until_throttled(throttle, OTHER_ADDRESS)
    assert throttle.admit(ADDRESS, now=0.0, slot="first")
    assert not throttle.admit(OTHER_ADDRESS, now=0.0, slot="second")


def test_throttling_ends_with_the_window(throttle: AddressThrottle[str]):
    strike_until_throttled(throttle, ADDRESS)
    assert throttle.admit(ADDRESS, now=0.0, slot="first")
    assert not throttle.admit(ADDRESS, now=0.0, slot="second")
    # Two connections at the same instant are admitted only if the address is not throttled.
    assert throttle.admit(ADDRESS, now=WINDOW_S, slot="third")
    assert throttle.admit(ADDRESS, now=WINDOW_S, slot="fourth")


def test_the_oldest_address_is_forgotten_when_too_many_are_tracked(throttle: AddressThrottle[str]):
    strike_until_throttled(throttle, ADDRESS)
    for number in range(ADDRESSES_MAX + 5):
        throttle.strike(f"address-{number}", now=0.0)
    assert len(throttle._strikes) == ADDRESSES_MAX
    # The first address is no longer throttled.
    assert throttle.admit(ADDRESS, now=0.0, slot="first")
    assert throttle.admit(ADDRESS, now=0.0, slot="second")
