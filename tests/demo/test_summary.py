"""The demo's final summary passes only if every step succeeded, and lists each *fault*.

The demo balances a fleet, scales it out, drains a host, and kills the leader and an executor. A
fleet counts as balanced if the hottest utilisation is near the mean and each executor (a `Share`)
runs shards.

The shared data describe a clean run: executor-1 is killed at time 10, and executor-2 starts its
shard "k" at 13. Each test changes a part of it. An *activity* is a start, stop or lease renewal
that an executor recorded, and a *tenure* is one executor running one shard, from start to stop.
"""

import io

import pytest
from rich.console import Console

from coordinator.demo.display_state import Balance, Share
from coordinator.demo.lookups import Crash, Lookup, Outage
from coordinator.demo.ownership import tenures_of
from coordinator.demo.scenario import Measurements
from coordinator.demo.summary import show, summarise
from shard_coordinator.views import ShardView
from tests.demo.activities import activity

ACTIVITIES_WITHOUT_TAKEOVER = [
    activity("start", "executor-1", at=0.0, key="k", epoch=1, lease_until=3.0),
    activity("lease", "executor-1", at=10.0, lease_until=12.5),
    activity("start", "executor-2", at=0.0, key="l", epoch=3, lease_until=16.0),
    activity("lease", "executor-2", at=30.0, lease_until=33.0),
]
TAKEOVER = activity("start", "executor-2", at=13.0, key="k", epoch=2, lease_until=16.0)
ACTIVITIES = [*ACTIVITIES_WITHOUT_TAKEOVER, TAKEOVER]
# 42 lookups: 40 in a local routing table from time 5 to 9, and two over HTTP.
LOOKUPS = [
    Lookup(since=5.0, until=9.0, key="k", executor="executor-1", epoch=1, way="table", count=40),
    Lookup(since=20.0, until=20.1, key="k", executor="executor-2", epoch=2, way="http"),
    Lookup(since=21.0, until=21.1, key="l", executor="executor-2", epoch=3, way="http"),
]
EXPLANATION = "it was placed here when executor-1 was lost: its lease expired"


def clean_measurements(**changes):
    measurements = Measurements(
        # The utilisations before balancing, after it, and after the scale-out. `static_hash` is the
        # spread that hashing would give.
        before=Balance(spread=0.4, hottest=1.9, mean=1.0, best_possible=0.0),
        after=Balance(spread=0.03, hottest=1.04, mean=1.0, best_possible=0.01, static_hash=0.41),
        balancing_from=1.0,  # the time at which this step began
        scaled=Balance(spread=0.05, hottest=0.8, mean=0.75),
        scale_out_from=3.0,
        drain_from=5.0,
        drains_started=1,
        drains_completed=1,
        failover_s=0.2,  # how long writes stopped after the leader was killed
        crashes=[Crash("executor-1", at=10.0, lease_s=3.0)],
        outages=[Outage(since=6.0, until=6.2)],
        inspected_at=20.0,
        # What `shardctl shard inspect` returned.
        inspected={"k": ShardView("k", "executor-2", epoch=2, why_here=EXPLANATION)},
    )
    for name, value in changes.items():
        setattr(measurements, name, value)
    return measurements


def summarise_run(measurements=None, activities=ACTIVITIES, lookups=LOOKUPS):
    return summarise(
        measurements or clean_measurements(), tenures_of(activities), list(lookups), seconds=60.0
    )


def test_a_clean_run_passes_and_reports_its_measurements():
    result = summarise_run()
    assert result.faults == []
    assert result.ok
    assert result.spread_before == 0.4
    assert result.spread_after == 0.03
    assert result.best_possible == 0.01
    assert result.spread_hash == 0.41
    assert result.hottest_before == 1.9
    assert result.hottest_after == 1.04
    assert result.lookups == 42
    assert result.lost_lookups == 0
    assert result.overlaps == 0
    # The only move is that of "k" after the crash. It counts in the total, but not in `moves`,
    # which covers balancing, nor in the counts of the other steps.
    assert result.moves == 0
    assert result.moves_before_drain == 0
    assert result.moves_total == 1
    assert result.moves_after_leader_loss == 0
    assert result.moves_explained == 1
    assert (result.example_shard, result.example_why) == ("k", EXPLANATION)
    assert result.drains_completed == 1
    assert result.failover_s == 0.2
    # The crash recovery took 3 s: from the kill at time 10 to the start of "k" at 13.
    assert result.crash_recovery_s == 3.0


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"after": Balance(hottest=1.3, mean=1.0)}, "the fleet was not balanced after balancing"),
        ({"scaled": None}, "the fleet was not balanced after the scale-out"),
        (
            {"scaled": Balance(executors=[Share("executor-3", shards=0)], hottest=1.0, mean=1.0)},
            "the fleet was not balanced after the scale-out",
        ),
        ({"drains_completed": 0}, "0 of 1 drains completed"),
        ({"drains_started": 0, "drains_completed": 0}, "0 of 0 drains completed"),
        ({"failover_s": None}, "writes did not resume after the leader was killed"),
        # A run that never killed an executor has not shown a recovery either.
        ({"crashes": []}, "not all of the killed executor's shards restarted"),
        ({"inspected": {}}, "1 of 1 moves are not explained"),
        ({"inspected": {}}, "no explanation of why k moved from executor-1 to executor-2"),
    ],
)
def test_an_unfinished_step_is_a_fault(changes, expected):
    result = summarise_run(clean_measurements(**changes))
    assert expected in result.faults
    assert not result.ok


def test_a_run_that_ends_before_the_inspection_does_not_report_its_moves_as_unexplained():
    result = summarise_run(clean_measurements(failover_s=None, inspected_at=None, inspected={}))
    assert result.faults == ["writes did not resume after the leader was killed"]
    assert (result.moves_total, result.moves_explained) == (1, 0)


def test_a_killed_executors_shard_that_never_restarts_is_a_fault():
    result = summarise_run(activities=ACTIVITIES_WITHOUT_TAKEOVER)
    assert "not all of the killed executor's shards restarted" in result.faults


def test_a_lost_lookup_is_a_fault():
    lost = Lookup(since=25.0, until=25.1, key="k", way="http", error="Unassigned")
    assert "1 lookups found no owner" in summarise_run(lookups=[*LOOKUPS, lost]).faults


def test_a_run_without_lookups_fails():
    assert not summarise_run(lookups=[]).ok


def test_an_overlap_of_two_owners_fails_the_run():
    # executor-2 starts "k" at 12, before the lease of executor-1 ends at 12.5.
    early = [
        *ACTIVITIES_WITHOUT_TAKEOVER,
        activity("start", "executor-2", at=12.0, key="k", epoch=2, lease_until=16.0),
    ]
    overlapping = summarise_run(activities=early)
    assert overlapping.overlaps == 1
    assert not overlapping.ok


def test_the_text_shows_before_after_and_every_fault():
    result = summarise_run(clean_measurements(drains_completed=0))
    stream = io.StringIO()
    show(result, Console(file=stream, width=100))
    assert "0.40" in stream.getvalue()  # the spread before balancing
    assert "0.03" in stream.getvalue()  # and after
    assert "explained 1 of 1 moves" in stream.getvalue()
    assert "executor-1 was lost" in " ".join(stream.getvalue().split())
    assert "shortens the lease to 3 s" in " ".join(stream.getvalue().split())
    assert "FAULT: 0 of 1 drains completed" in stream.getvalue()
