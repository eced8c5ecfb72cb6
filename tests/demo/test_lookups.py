"""The demo checks each router lookup against what the executors recorded.

A lookup is *lost* if it found no owner, and *misdirected* if it named an executor or epoch that did
not run the shard then. Either is *excused* while a crashed owner's lease runs out.

An `Activity` is a start, stop or lease renewal that an executor recorded. A *tenure* is one
executor running one shard, from start to stop. After a handoff, a lookup may still name the
previous owner for `HANDOFF_S`: the *handoff window*.

An `Outage` is a period without a leader. A lookup's `way` says whether it asked a node ("http") or
a router's local table ("table").
"""

from coordinator.demo.lookups import HANDOFF_S, LEASE_SLACK_S, Crash, Lookup, Outage, classify
from coordinator.demo.ownership import by_key, tenures_of
from tests.demo.activities import activity

# Executor "a" hands shard "k" over to "b" at time 10.
HANDOFF_TENURES = by_key(
    tenures_of(
        [
            activity("start", "a", at=0.0, key="k", epoch=1, lease_until=3.0),
            activity("stop", "a", at=10.0, key="k", epoch=1, lease_until=12.0),
            activity("start", "b", at=10.1, key="k", epoch=2, lease_until=13.0),
            activity("lease", "b", at=50.0, lease_until=53.0),
        ]
    )
)
# Executor "a" crashes at time 20, and "b" starts its shard at 23.
CRASH_TENURES = by_key(
    tenures_of(
        [
            activity("start", "a", at=0.0, key="k", epoch=1, lease_until=3.0),
            activity("lease", "a", at=20.0, lease_until=22.5),
            activity("start", "b", at=23.0, key="k", epoch=2, lease_until=26.0),
            activity("lease", "b", at=50.0, lease_until=53.0),
        ]
    )
)
CRASH = Crash("a", at=20.0, lease_s=3.0)


def lookup_at(at, *, executor="", epoch=0, key="k"):
    """A lookup at time `at` that returned this executor and epoch; by default, no owner."""
    return Lookup(since=at, until=at + 0.01, key=key, executor=executor, epoch=epoch, way="http")


def classify_one(lookup, tenures, *, crashes=(), outages=()):
    """Return the name of the one outcome under which the lookup is counted."""
    counts = classify([lookup], tenures, crashes, outages)
    assert counts.lookups == 1
    assert counts.lost + counts.misdirected + counts.excused <= 1
    if counts.lost:
        return "lost"
    if counts.misdirected:
        return "misdirected"
    return "excused" if counts.excused else "correct"


def test_a_lookup_of_the_running_owner_and_epoch_is_correct():
    assert classify_one(lookup_at(5.0, executor="a", epoch=1), HANDOFF_TENURES) == "correct"
    assert classify_one(lookup_at(20.0, executor="b", epoch=2), HANDOFF_TENURES) == "correct"


def test_a_lookup_without_an_owner_is_lost():
    assert classify_one(lookup_at(5.0), HANDOFF_TENURES) == "lost"
    assert classify_one(lookup_at(5.0, key="unknown"), HANDOFF_TENURES) == "lost"


def test_another_executor_or_another_epoch_is_misdirected():
    assert classify_one(lookup_at(5.0, executor="b", epoch=2), HANDOFF_TENURES) == "misdirected"
    assert classify_one(lookup_at(5.0, executor="a", epoch=9), HANDOFF_TENURES) == "misdirected"


def test_the_previous_owner_is_correct_only_within_the_handoff_window():
    assert (
        classify_one(lookup_at(10.0 + HANDOFF_S - 0.1, executor="a", epoch=1), HANDOFF_TENURES)
        == "correct"
    )
    assert (
        classify_one(lookup_at(10.0 + HANDOFF_S + 0.1, executor="a", epoch=1), HANDOFF_TENURES)
        == "misdirected"
    )


def test_a_leader_outage_extends_the_handoff_window():
    # The lookup is 0.4 s too late. Only an outage during the handoff, here of 0.6 s, covers that.
    late = lookup_at(10.0 + HANDOFF_S + 0.4, executor="a", epoch=1)
    assert classify_one(late, HANDOFF_TENURES, outages=[Outage(since=9.9, until=10.5)]) == "correct"
    assert (
        classify_one(late, HANDOFF_TENURES, outages=[Outage(since=40.0, until=40.6)])
        == "misdirected"
    )


def test_a_stale_table_counts_as_misdirected_for_each_lookup():
    # One record stands for 60 lookups in a local routing table, from time 9 to 15.
    lookup = Lookup(since=9.0, until=15.0, key="k", executor="a", epoch=1, way="table", count=60)
    assert classify([lookup], HANDOFF_TENURES).misdirected == 60


def test_lookups_may_name_a_crashed_executor_or_none_within_its_lease():
    # The shards of a crashed executor must be reassigned within its lease plus LEASE_SLACK_S.
    deadline = CRASH.at + CRASH.lease_s + LEASE_SLACK_S
    assert classify_one(lookup_at(21.0), CRASH_TENURES, crashes=[CRASH]) == "excused"
    assert (
        classify_one(
            lookup_at(deadline - 0.1, executor="a", epoch=1), CRASH_TENURES, crashes=[CRASH]
        )
        == "excused"
    )
    assert (
        classify_one(
            lookup_at(deadline + 0.1, executor="a", epoch=1), CRASH_TENURES, crashes=[CRASH]
        )
        == "misdirected"
    )
    assert classify_one(lookup_at(deadline + 0.1), CRASH_TENURES, crashes=[CRASH]) == "lost"


def test_a_shard_assigned_just_before_a_crash_may_name_that_executor():
    # Shard "k" went from "c" to "a" under epoch 2, but "a" crashed before it recorded a start.
    tenures = by_key(
        tenures_of(
            [
                activity("start", "c", at=0.0, key="k", epoch=1, lease_until=3.0),
                activity("stop", "c", at=19.9, key="k", epoch=1, lease_until=22.0),
                activity("start", "b", at=23.0, key="k", epoch=3, lease_until=26.0),
            ]
        )
    )
    assert (
        classify_one(lookup_at(22.0, executor="a", epoch=2), tenures, crashes=[CRASH]) == "excused"
    )
    # A missing owner is excused only for a shard that the crashed executor had started.
    assert classify_one(lookup_at(22.0), tenures, crashes=[CRASH]) == "lost"


def test_a_crash_does_not_excuse_lookups_of_other_shards():
    others = by_key(
        tenures_of([activity("start", "b", at=0.0, key="k", epoch=1, lease_until=60.0)])
    )
    assert classify_one(lookup_at(21.0), others, crashes=[CRASH]) == "lost"


def test_a_wrong_lookup_is_reported_with_its_context():
    (example,) = classify([lookup_at(5.0, executor="b", epoch=2)], HANDOFF_TENURES).examples
    # The text names the kind of lookup, the key and the time, and then the wrong result.
    assert "http k 5.000" in example
    assert "b epoch 2" in example
