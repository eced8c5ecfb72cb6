"""Lookups are classified from executor records as lost, misdirected, excused or correct."""

from coordinator.demo.lookups import HANDOFF_S, LEASE_SLACK_S, Crash, Lookup, Outage, classify
from coordinator.demo.ownership import Activity, by_key, tenures_of

HANDOFF = by_key(
    tenures_of(
        [
            Activity("start", 0.0, "a", "1", "k", 1, 3.0),
            Activity("stop", 10.0, "a", "1", "k", 1, 12.0),
            Activity("start", 10.1, "b", "1", "k", 2, 13.0),
            Activity("lease", 50.0, "b", "1", "", 0, 53.0),
        ]
    )
)
CRASHED = by_key(
    tenures_of(
        [
            Activity("start", 0.0, "a", "1", "k", 1, 3.0),
            Activity("lease", 20.0, "a", "1", "", 0, 22.5),
            Activity("start", 23.0, "b", "1", "k", 2, 26.0),
            Activity("lease", 50.0, "b", "1", "", 0, 53.0),
        ]
    )
)
CRASH = Crash("a", 20.0, lease_s=3.0)


def lookup_at(at, executor="", epoch=0, key="k"):
    return Lookup(at, at + 0.01, key, executor, epoch, "http")


def classify_one(lookup, tenures, crashes=(), outages=()):
    verdict = classify([lookup], tenures, crashes, outages)
    assert verdict.lookups == lookup.count
    return verdict.lost, verdict.misdirected, verdict.excused


def test_a_lookup_of_the_running_owner_and_epoch_is_correct():
    assert classify_one(lookup_at(5.0, "a", 1), HANDOFF) == (0, 0, 0)
    assert classify_one(lookup_at(20.0, "b", 2), HANDOFF) == (0, 0, 0)


def test_a_lookup_without_an_owner_is_lost():
    assert classify_one(lookup_at(5.0), HANDOFF) == (1, 0, 0)
    assert classify_one(lookup_at(5.0, key="unknown"), HANDOFF) == (1, 0, 0)


def test_another_executor_or_another_epoch_is_misdirected():
    assert classify_one(lookup_at(5.0, "b", 2), HANDOFF) == (0, 1, 0)
    assert classify_one(lookup_at(5.0, "a", 9), HANDOFF) == (0, 1, 0)


def test_the_previous_owner_is_correct_only_within_the_handoff_window():
    assert classify_one(lookup_at(10.0 + HANDOFF_S - 0.1, "a", 1), HANDOFF) == (0, 0, 0)
    assert classify_one(lookup_at(10.0 + HANDOFF_S + 0.1, "a", 1), HANDOFF) == (0, 1, 0)


def test_a_leader_outage_extends_the_handoff_window():
    late = lookup_at(10.0 + HANDOFF_S + 0.4, "a", 1)
    assert classify_one(late, HANDOFF, outages=[Outage(9.9, 10.5)]) == (0, 0, 0)
    assert classify_one(late, HANDOFF, outages=[Outage(40.0, 40.6)]) == (0, 1, 0)


def test_a_stale_table_counts_as_misdirected_for_each_lookup():
    lookup = Lookup(9.0, 15.0, "k", "a", 1, "table", 60)
    assert classify([lookup], HANDOFF).misdirected == 60


def test_lookups_may_name_a_crashed_executor_or_none_within_its_lease():
    over_at = CRASH.at + CRASH.lease_s + LEASE_SLACK_S
    assert classify_one(lookup_at(21.0), CRASHED, [CRASH]) == (0, 0, 1)
    assert classify_one(lookup_at(over_at - 0.1, "a", 1), CRASHED, [CRASH]) == (0, 0, 1)
    assert classify_one(lookup_at(over_at + 0.1, "a", 1), CRASHED, [CRASH]) == (0, 1, 0)
    assert classify_one(lookup_at(over_at + 0.1), CRASHED, [CRASH]) == (1, 0, 0)


def test_a_shard_assigned_just_before_a_crash_may_name_that_executor():
    given_too_late = by_key(
        tenures_of(
            [
                Activity("start", 0.0, "c", "1", "k", 1, 3.0),
                Activity("stop", 19.9, "c", "1", "k", 1, 22.0),
                Activity("start", 23.0, "b", "1", "k", 3, 26.0),
            ]
        )
    )
    assert classify_one(lookup_at(22.0, "a", 2), given_too_late, [CRASH]) == (0, 0, 1)
    assert classify_one(lookup_at(22.0), given_too_late, [CRASH]) == (1, 0, 0)


def test_a_crash_does_not_excuse_lookups_of_other_shards():
    others = by_key(tenures_of([Activity("start", 0.0, "b", "1", "k", 1, 60.0)]))
    assert classify_one(lookup_at(21.0), others, [CRASH]) == (1, 0, 0)


def test_a_wrong_lookup_is_reported_with_its_context():
    (example,) = classify([lookup_at(5.0, "b", 2)], HANDOFF).examples
    assert "http k 5.000" in example
    assert "b epoch 2" in example
