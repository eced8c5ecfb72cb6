"""Which address of a name a client connects to, and when it leaves a proxy."""

import pytest

from shard_coordinator.network.address_choice import AVOID_S, AddressChoice

IPS = ["a", "b"]


def moves(fails, duration_s, timeout_s=2.5):
    """Send four requests a second, and return when the client changes to which address."""
    choice, changes = AddressChoice(), []
    ip = choice.order(IPS, 0.0)[0]
    for now in (step / 4 for step in range(4 * duration_s)):
        if not fails(ip, now):
            choice.observe_node(ip)
        elif choice.should_leave(ip, IPS, sent_at=now, timeout_s=timeout_s, now=now):
            ip = choice.order(IPS, now)[0]
            changes.append((now, ip))
    return changes


@pytest.mark.parametrize("lease_s", [2, 10, 60])
def test_a_failing_proxy_is_left_early_in_the_lease(lease_s):
    ((left_at, _),) = moves(lambda ip, _: ip == "a", 100, timeout_s=lease_s / 4)
    assert left_at <= lease_s / 8


def test_elections_cause_no_move():
    assert moves(lambda _, now: now % 10 <= 1, 100) == []


def test_a_client_that_a_slow_election_sent_to_a_failing_proxy_returns_in_time():
    assert moves(lambda ip, now: ip == "b" or now < 2, 100) == [(1.25, "b"), (2.75, "a")]


def test_a_long_outage_costs_few_moves_and_may_end_at_either_proxy():
    for repaired in IPS:
        changes = moves(lambda ip, now, repaired=repaired: now < 600 or ip != repaired, 616)
        assert len(changes) < 50
        assert changes[-1][1] == repaired


def test_an_address_that_the_name_has_lost_is_left_at_its_first_error():
    assert AddressChoice().should_leave("old", IPS, sent_at=0, timeout_s=5, now=0)


def test_a_poll_that_was_waiting_follows_the_heartbeats_away_from_a_proxy():
    choice = AddressChoice()
    assert not choice.should_leave("a", IPS, sent_at=0, timeout_s=5, now=0)
    assert choice.should_leave("a", IPS, sent_at=2, timeout_s=5, now=2)
    assert choice.should_leave("a", IPS, sent_at=1, timeout_s=5, now=3)


def test_addresses_take_turns_even_if_dns_also_rotates_them():
    choice = AddressChoice()
    assert [choice.order(list(ips), 0)[0] for ips in ("ab", "ba", "ab", "ba")] == list("abab")


def test_a_failed_address_comes_last_for_a_while_or_until_no_other_connects():
    choice = AddressChoice()
    choice.observe_failure("a", 0)
    assert [choice.order(IPS, now)[0] for now in (1, 2, AVOID_S)] == list("bba")
    choice.observe_failure("a", 100)
    assert choice.order(IPS, 101) == ["b", "a"]
    choice.observe_no_connection()
    assert choice.order(IPS, 102) == ["a", "b"]
