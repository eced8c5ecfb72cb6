"""`Lease`, an executor's local view of its lease. Its methods take the current time.

A lease is CONNECTED after a renewal, SUSPENDED once the next is late, and LOST when shards must
stop. `may_act` holds a little longer, until the expiry. `go_on` allows acting past the expiry
(CONTINUED) until `end` undoes it, and `close` ends the lease for good. `changes_at` returns when
the state will next change without a renewal. `renew` takes the time at which the heartbeat was
sent, and `act_until` is the expiry. That is early by the fraction `CLOCK_ERROR`, in case the
leader's clock runs faster.
"""

import pytest

from shard_coordinator.ownership.lease import CLOCK_ERROR, Lease, LeaseState

RENEWED_AT = 100.0
TTL_S = 10.0
INTERVAL_S = 2.0
SUSPENDED_AT = RENEWED_AT + 1.5 * INTERVAL_S  # the heartbeat interval, and half of it as grace
EXPIRES_AT = RENEWED_AT + TTL_S * (1 - CLOCK_ERROR)  # 1 % early


def renewed_lease(ttl_s=TTL_S, interval_s=INTERVAL_S):
    lease = Lease()
    lease.renew(RENEWED_AT, ttl_s, interval_s)
    return lease


def test_a_new_lease_is_neither_valid_nor_lost():
    assert not Lease().may_act(0.0)
    assert Lease().state(0.0) is LeaseState.SUSPENDED
    assert Lease().changes_at(0.0) is None


def test_the_lease_counts_from_the_send_and_ends_a_clock_error_early():
    lease = renewed_lease()
    assert lease.may_act(EXPIRES_AT - 0.001)
    assert not lease.may_act(EXPIRES_AT)
    assert lease.act_until == pytest.approx(EXPIRES_AT)


def test_a_late_renewal_suspends_after_an_interval_and_its_grace():
    lease = renewed_lease()
    assert lease.state(SUSPENDED_AT - 0.1) is LeaseState.CONNECTED
    assert lease.state(SUSPENDED_AT) is LeaseState.SUSPENDED
    assert lease.changes_at(RENEWED_AT) == SUSPENDED_AT


def test_the_lease_is_lost_one_second_before_it_expires_so_that_stops_can_finish():
    lease = renewed_lease()
    assert lease.state(EXPIRES_AT - 1.001) is LeaseState.SUSPENDED
    assert lease.state(EXPIRES_AT - 1.0) is LeaseState.LOST
    assert lease.may_act(EXPIRES_AT - 1.0)
    assert lease.changes_at(SUSPENDED_AT) == pytest.approx(EXPIRES_AT - 1.0)
    assert lease.changes_at(EXPIRES_AT) is None


def test_a_short_lease_is_lost_a_tenth_of_its_length_before_it_expires():
    # It expires at 100.99, and the margin for stops is a tenth of the lease: LOST from 100.89.
    lease = renewed_lease(ttl_s=1.0, interval_s=0.2)
    assert lease.state(100.88) is LeaseState.SUSPENDED
    assert lease.state(100.90) is LeaseState.LOST


def test_with_an_interval_longer_than_the_lease_suspension_comes_no_later_than_the_loss():
    lease = renewed_lease(ttl_s=1.0, interval_s=5.0)
    assert lease.state(100.88) is LeaseState.CONNECTED
    assert lease.state(100.90) is LeaseState.LOST


def test_a_renewal_moves_the_end_even_after_a_loss():
    lease = renewed_lease()
    lease.renew(sent_at=109.5, ttl_s=TTL_S, interval_s=INTERVAL_S)
    assert lease.state(110.0) is LeaseState.CONNECTED
    assert lease.may_act(119.3)  # it now expires at 109.5 + 9.9


def test_a_shorter_lease_applies_from_its_first_response():
    lease = renewed_lease()
    lease.renew(sent_at=101.0, ttl_s=2.0, interval_s=0.5)
    assert not lease.may_act(103.0)


def test_a_continued_lease_lasts_until_end_is_called():
    lease = renewed_lease()
    lease.go_on(EXPIRES_AT - 0.5)
    assert lease.state(EXPIRES_AT - 0.5) is LeaseState.CONTINUED
    assert lease.state(EXPIRES_AT + 100.0) is LeaseState.CONTINUED
    assert lease.may_act(EXPIRES_AT + 100.0)
    assert lease.act_until == EXPIRES_AT  # continuing does not extend the grant
    lease.end()
    assert lease.state(EXPIRES_AT + 100.0) is LeaseState.LOST
    assert not lease.may_act(EXPIRES_AT + 100.0)


def test_a_renewal_clears_the_continued_state():
    lease = renewed_lease()
    lease.go_on(EXPIRES_AT - 0.5)
    lease.renew(sent_at=150.0, ttl_s=TTL_S, interval_s=INTERVAL_S)
    assert lease.state(150.0) is LeaseState.CONNECTED
    assert lease.state(160.0) is LeaseState.LOST


@pytest.mark.parametrize("now", [EXPIRES_AT, EXPIRES_AT + 100.0])
def test_an_expired_lease_cannot_continue(now):
    lease = renewed_lease()
    lease.go_on(now)
    assert lease.state(now) is LeaseState.LOST
    assert not lease.may_act(now)


def test_a_closed_lease_cannot_continue():
    lease = renewed_lease()
    lease.close()
    lease.go_on(RENEWED_AT)
    assert not lease.may_act(RENEWED_AT)


def test_a_closed_lease_ignores_renewals():
    lease = renewed_lease()
    lease.close()
    lease.renew(sent_at=101.0, ttl_s=TTL_S, interval_s=INTERVAL_S)
    assert not lease.may_act(101.0)
    assert lease.state(101.0) is LeaseState.LOST
