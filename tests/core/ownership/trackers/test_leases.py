"""Lease renewal, expiry and silence in `LeaseTracker`, and when silence is a mass failure.

A lease belongs to an executor ("a") and an incarnation ("i1"). The leader adds 1 % for clock error,
so a 10 s lease ends after 10.1 s. While a proposal to end an incarnation is in the log, the
incarnation is *closing* and is not renewed: `close` records such a proposal, and `reopen` its
failure.

An executor is *silent* once it has sent no heartbeat for more than half of its lease. The `ttl_s`
that `silent` takes is the lease length in the current policy.
"""

import random

import pytest

from coordinator.core.ownership.trackers.leases import LeaseTracker
from coordinator.core.ownership.trackers.mass_failure import is_mass_failure


def tracker_with(*executors: str, ttl_s: float = 10.0, at: float = 0.0) -> LeaseTracker:
    """A tracker in which incarnation "i1" of each executor was renewed at time `at`."""
    tracker = LeaseTracker(clock_error=0.01)
    for executor in executors:
        tracker.renew(executor, "i1", ttl_s, received_at=at)
    return tracker


def test_a_lease_expires_at_receipt_plus_ttl_and_clock_error() -> None:
    tracker = tracker_with("a")
    assert tracker.deadline("a", "i1") == 10.1
    assert tracker.expired(now=10.0999) == []
    assert tracker.expired(now=10.1) == [("a", "i1")]


def test_expired_executors_are_listed_until_forgotten() -> None:
    tracker = tracker_with("a")
    assert tracker.expired(now=11.0) == tracker.expired(now=12.0) == [("a", "i1")]
    tracker.forget("a")
    assert tracker.expired(now=12.0) == []
    assert len(tracker) == 0


def test_expired_are_ordered_by_deadline_then_name() -> None:
    tracker = tracker_with("c", "b")
    tracker.renew("a", "i1", ttl_s=10.0, received_at=1.0)
    tracker.renew("d", "i1", ttl_s=1.0, received_at=0.0)
    assert [executor for executor, _ in tracker.expired(now=100.0)] == ["d", "b", "c", "a"]


def test_a_renewal_never_moves_the_deadline_back() -> None:
    tracker = tracker_with("a")
    assert tracker.renew("a", "i1", ttl_s=10.0, received_at=5.0)
    assert tracker.deadline("a", "i1") == 5.0 + 10.1
    assert tracker.renew("a", "i1", ttl_s=2.0, received_at=6.0)
    assert tracker.deadline("a", "i1") == 5.0 + 10.1
    assert tracker.last_heard("a") == 6.0
    # A heartbeat that is processed out of order does not move `last_heard` back either.
    tracker.renew("a", "i1", ttl_s=10.0, received_at=3.0)
    assert tracker.last_heard("a") == 6.0


def test_unknown_executors_have_no_lease_state() -> None:
    tracker = LeaseTracker()
    tracker.close("a", "i1")
    tracker.reopen("a", "i1")
    tracker.forget("a")
    assert tracker.deadline("a", "i1") is None
    assert tracker.last_heard("a") is None
    assert tracker.silent_for("a", now=5.0) is None
    assert not tracker.is_closing("a", "i1")
    assert "a" not in tracker
    assert tracker.next_deadline() is None
    assert tracker.expired(now=1e9) == []


def test_a_new_leader_grants_everyone_a_full_lease_from_its_start() -> None:
    tracker = tracker_with("gone")
    tracker.close("gone", "i1")
    tracker.begin_term([("a", "i7"), ("b", "i8")], ttl_s=10.0, now=100.0)
    assert "gone" not in tracker
    assert tracker.expired(now=110.0999) == []
    assert tracker.expired(now=110.1) == [("a", "i7"), ("b", "i8")]
    assert tracker.silent_for("a", now=104.0) == 4.0


def test_a_closing_incarnation_is_not_renewed_until_it_is_reopened() -> None:
    tracker = tracker_with("a")
    tracker.close("a", "i1")
    assert tracker.is_closing("a", "i1")
    assert not tracker.renew("a", "i1", ttl_s=10.0, received_at=5.0)
    assert tracker.deadline("a", "i1") == 10.1
    assert tracker.last_heard("a") == 0.0
    tracker.reopen("a", "i1")
    assert not tracker.is_closing("a", "i1")
    assert tracker.renew("a", "i1", ttl_s=10.0, received_at=6.0)
    assert tracker.deadline("a", "i1") == 16.1


def test_renewal_resumes_only_after_all_close_proposals_end() -> None:
    tracker = tracker_with("a")
    # Two proposals are pending: an eviction, and the expiry, which a call without `by` stands for.
    # Closing or reopening twice for the same proposal counts once.
    eviction = object()
    tracker.close("a", "i1", by=eviction)
    tracker.close("a", "i1")
    tracker.close("a", "i1")
    tracker.reopen("a", "i1", by=eviction)
    tracker.reopen("a", "i1", by=eviction)
    assert tracker.is_closing("a", "i1")
    assert not tracker.renew("a", "i1", ttl_s=10.0, received_at=5.0)
    tracker.reopen("a", "i1")
    assert tracker.renew("a", "i1", ttl_s=10.0, received_at=6.0)


def test_a_superseded_incarnation_keeps_its_own_lease_beside_its_successor() -> None:
    tracker = tracker_with("a")
    tracker.close("a", "i1")
    assert tracker.renew("a", "i2", ttl_s=10.0, received_at=5.0)
    assert tracker.expired(now=10.1) == [("a", "i1")]
    tracker.forget("a", "i1")
    assert "a" in tracker
    assert tracker.last_heard("a") == 5.0
    assert tracker.expired(now=15.1) == [("a", "i2")]
    tracker.forget("a", "i2")
    assert "a" not in tracker
    assert tracker.last_heard("a") is None


def test_the_next_deadline_is_the_earliest_and_follows_renewals() -> None:
    tracker = tracker_with("a", "b")
    tracker.renew("b", "i1", ttl_s=10.0, received_at=3.0)
    assert tracker.next_deadline() == 10.1
    tracker.renew("a", "i1", ttl_s=10.0, received_at=5.0)
    assert tracker.next_deadline() == 13.1
    tracker.forget("b")
    assert tracker.next_deadline() == 15.1
    tracker.forget("a")
    assert tracker.next_deadline() is None


def test_the_next_deadline_skips_past_ones() -> None:
    tracker = tracker_with("a")
    tracker.renew("b", "i1", ttl_s=10.0, received_at=5.0)
    assert tracker.next_deadline(after=10.0) == 10.1
    assert tracker.next_deadline(after=10.1) == 15.1
    assert tracker.next_deadline(after=15.1) is None


def test_an_executor_that_rejoins_with_a_shorter_lease_expires_on_time() -> None:
    tracker = tracker_with("a", ttl_s=100.0)
    tracker.forget("a")
    tracker.renew("a", "i1", ttl_s=1.0, received_at=0.0)
    assert tracker.next_deadline() == 1.01
    assert tracker.expired(now=2.0) == [("a", "i1")]
    tracker.forget("a")
    # Neither the short lease nor the earlier one of 100 s leaves a deadline behind.
    assert tracker.next_deadline() is None


def test_an_executor_that_rejoins_repeatedly_leaves_no_lease_or_deadline_behind() -> None:
    tracker = LeaseTracker()
    for at in range(1000):
        tracker.renew("a", "i1", ttl_s=10.0, received_at=float(at))
        assert tracker.next_deadline() == pytest.approx(at + 10.1)
        tracker.forget("a")
    assert tracker.next_deadline() is None
    assert len(tracker) == 0


def test_a_leader_stall_shifts_all_deadlines_and_does_not_count_as_silence() -> None:
    tracker = tracker_with("a", "b")
    tracker.close("b", "i1")
    tracker.add_pause(5.0)  # the leader itself did not run for 5 s
    assert tracker.expired(now=15.0) == []
    assert tracker.expired(now=15.1) == [("a", "i1"), ("b", "i1")]
    assert tracker.silent_for("a", now=6.0) == 1.0
    assert tracker.next_deadline() == 15.1


@pytest.mark.parametrize("gap_s", [0.0, -3.0])
def test_a_stall_of_zero_or_negative_length_changes_nothing(gap_s: float) -> None:
    tracker = tracker_with("a")
    tracker.add_pause(gap_s)
    assert tracker.deadline("a", "i1") == 10.1


def test_silence_is_counted_from_the_last_heartbeat_and_never_negative() -> None:
    tracker = tracker_with("a", at=3.0)
    assert tracker.silent_for("a", now=8.0) == 5.0
    assert tracker.silent_for("a", now=1.0) == 0.0


def test_an_executor_is_silent_after_half_a_lease() -> None:
    tracker = tracker_with("b", "a")
    tracker.renew("c", "i1", ttl_s=10.0, received_at=1.0)
    assert tracker.silent(ttl_s=10.0, now=5.0) == set()
    assert tracker.silent(ttl_s=10.0, now=5.5) == {"a", "b"}
    assert tracker.silent(ttl_s=10.0, now=6.5) == {"a", "b", "c"}


def test_silence_uses_the_old_ttl_after_a_lease_increase() -> None:
    tracker = tracker_with("a", "b")
    tracker.renew("b", "i1", ttl_s=60.0, received_at=1.0)
    assert tracker.silent(ttl_s=60.0, now=5.5) == {"a"}
    assert tracker.silent(ttl_s=60.0, now=31.5) == {"a", "b"}


def test_silence_uses_the_new_ttl_after_a_lease_decrease() -> None:
    tracker = tracker_with("a", ttl_s=60.0)
    assert tracker.silent(ttl_s=10.0, now=5.5) == {"a"}


def test_the_older_lease_counts_once_the_newest_incarnation_is_forgotten() -> None:
    tracker = tracker_with("a", "b")
    tracker.renew("a", "i2", ttl_s=10.0, received_at=4.0)
    assert tracker.silent(ttl_s=10.0, now=8.9) == {"b"}
    tracker.forget("a", "i2")
    # The remaining lease of "a" ends at 10.1, about 6 s after its last heartbeat at 4.0. So "a" is
    # silent after half of that time, from about 7.0.
    assert tracker.silent(ttl_s=10.0, now=6.9) == {"b"}
    assert tracker.silent(ttl_s=10.0, now=7.1) == {"a", "b"}


def test_an_unknown_executor_is_not_silent() -> None:
    assert not LeaseTracker().is_silent("a", ttl_s=10.0, now=1e9)


def test_the_lease_end_includes_the_configured_clock_error() -> None:
    assert LeaseTracker(clock_error=0.5).lease_end(received_at=100.0, ttl_s=10.0) == 115.0


@pytest.mark.parametrize(
    ("silent", "total", "is_mass"),
    [
        (2, 2, False),  # all of a tiny fleet, but fewer than three
        (3, 3, True),
        (3, 6, True),  # exactly the ratio
        (3, 7, False),
        (4, 7, True),
        (0, 0, False),
        (499, 1000, False),
        (500, 1000, True),
    ],
)
def test_mass_failure_needs_half_of_the_fleet_and_at_least_three_executors_silent(
    silent: int, total: int, *, is_mass: bool
) -> None:
    assert is_mass_failure(silent, total, ratio=0.5) is is_mass


def test_the_mass_failure_minimum_is_configurable() -> None:
    assert is_mass_failure(silent=1, total=1, ratio=0.5, at_least=1)
    assert not is_mass_failure(silent=4, total=4, ratio=0.5, at_least=5)


def test_the_deadline_queue_stays_as_small_as_the_fleet() -> None:
    tracker = LeaseTracker()
    # 1,000 executors renew every 2 s, 1 ms apart. The queue must not grow with each renewal.
    for turn in range(20):
        for at in range(1000):
            tracker.renew(f"e{at}", "i1", ttl_s=10.0, received_at=turn * 2.0 + at / 1000.0)
        assert tracker.next_deadline() == pytest.approx(turn * 2.0 + 10.1)
    assert len(tracker._queue) == 1000


NAMES = ("a", "b", "c", "d", "e")
TTLS_S = (2.0, 10.0, 60.0)


def change_at_random(tracker: LeaseTracker, rng: random.Random, now: float) -> None:
    executor, incarnation = rng.choice(NAMES), rng.choice(["i1", "i2"])
    match rng.choice(["forget", "stall", "close", "reopen", *["renew"] * 4]):
        case "forget":
            tracker.forget(executor, rng.choice([incarnation, None]))  # None forgets both
        case "stall":
            tracker.add_pause(rng.choice([0.0, 1.0]))
        case "close":
            tracker.close(executor, incarnation)
        case "reopen":
            tracker.reopen(executor, incarnation)
        case "renew":
            ttl_s = rng.choice(TTLS_S)
            tracker.renew(executor, incarnation, ttl_s, received_at=now - rng.choice([0.0, 2.0]))


def test_the_silent_set_matches_individual_checks() -> None:
    for seed in range(200):
        rng = random.Random(seed)
        tracker, now = LeaseTracker(), 0.0
        for _ in range(60):
            now += rng.choice([0.0, 0.5, 3.0])
            change_at_random(tracker, rng, now)
            for ttl_s in TTLS_S:
                silent = {name for name in NAMES if tracker.is_silent(name, ttl_s, now)}
                assert tracker.silent(ttl_s, now) == silent, f"seed {seed}"


def test_the_exit_of_an_unknown_incarnation_says_nothing_about_the_known_one() -> None:
    tracker = tracker_with("a")
    tracker.record_exit("a", "i0", now=1.0)
    assert not tracker.has_exited("a", "i0")
    assert not tracker.has_exited("a", "i1")
    tracker.record_exit("a", "i1", now=1.0)
    assert tracker.has_exited("a", "i1")
