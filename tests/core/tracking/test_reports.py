"""When the leader lets an executor omit its shard list, and what an omitted list means.

The report interval is how long an executor may omit an unchanged list: by default 10 s (five
heartbeats), or 0 if the leader needs the list now. `force_recovery` opens a claim window.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on.
"""

import pytest

from coordinator.core.tracking.intake import record_heartbeat
from coordinator.core.tracking.loads.tracker import LoadTracker
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    balancer_policy,
    namespace_of,
    start_handoff,
    state_with,
)
from tests.core.controller_world import ReportedShard
from tests.core.heartbeats import NOW, build_heartbeat, force_recovery, new_soft_state


def send_heartbeat_and_get_interval(state, soft, executor="e1", keys=None):
    """Record a heartbeat that lists these keys, or has no list. Return the report interval."""
    shards = None if keys is None else dict.fromkeys(keys, ReportedShard(epoch=1, load=0.1))
    sequence = sum(soft.reports.sequences.values()) + 1  # higher than any so far
    heartbeat = build_heartbeat(executor, sequence, shards=shards, received_at=NOW + sequence)
    assert record_heartbeat(namespace_of(state), soft, heartbeat)
    return soft.reports.interval_s(namespace_of(state), executor)


@pytest.mark.parametrize(
    ("keys", "interval_s"),
    [(["0", "1"], 10.0), (None, 0.0), (["0"], 0.0), (["0", "1", "2"], 0.0), (["0", "2"], 0.0)],
    ids=["the assigned shards", "no list", "one missing", "one too many", "one different"],
)
def test_only_a_list_that_matches_the_assignments_may_be_omitted(keys, interval_s):
    state = state_with(executors=1, shards=2)
    soft = new_soft_state(state)
    assert send_heartbeat_and_get_interval(state, soft, keys=keys) == interval_s
    # A heartbeat without a list leaves the interval as it was.
    assert send_heartbeat_and_get_interval(state, soft) == interval_s


def test_a_claim_window_needs_every_list():
    state = force_recovery(state_with(executors=1, shards=2))
    assert send_heartbeat_and_get_interval(state, new_soft_state(state), keys=["0", "1"]) == 0.0


def test_a_short_smoothing_horizon_shortens_the_report_interval():
    state = state_with(executors=1, shards=2)
    apply_ok(state, cmd.set_policy(balancer_policy(smoothing_horizon_s=60.0)))
    # The leader wants 20 reports per smoothing horizon: 60 s / 20.
    assert send_heartbeat_and_get_interval(state, new_soft_state(state), keys=["0", "1"]) == 3.0


def test_a_moved_shard_counts_as_starting_until_its_new_owner_lists_it():
    state = state_with(executors=2, shards=2)
    soft = new_soft_state(state)
    # e2 lists its assigned shards, then receives shard "0" through a handoff.
    assert send_heartbeat_and_get_interval(state, soft, "e2", keys=["1"]) == 10.0
    start_handoff(state, "0", target="e2")
    acknowledge_release(state, "0")
    assert send_heartbeat_and_get_interval(state, soft, "e2") == 0.0
    # Shard "0" has moved to e2, and counts as starting until e2 lists it.
    assert [*soft.starts.keys()] == ["0"]
    assert send_heartbeat_and_get_interval(state, soft, "e2", keys=["1", "0"]) == 10.0
    assert not soft.starts.keys()


def test_one_report_for_five_intervals_counts_like_five_reports():
    """Loads are part of the list, so omitting it must not distort their smoothing."""
    frequent = LoadTracker(horizon_s=3600.0, interval_s=2.0)
    infrequent = LoadTracker(horizon_s=3600.0, interval_s=2.0)
    for tracker, times in ((frequent, (2, 4, 6, 8, 10)), (infrequent, (10,))):
        tracker.record_loads("e1", {"0": 1.0}, owned=["0"], now=0.0)
        for now in times:
            tracker.record_loads("e1", {"0": 3.0}, owned=["0"], now=now)
    # `recent` is the executor's recent load, and `smoothed` is one shard's long-term mean.
    assert infrequent.recent("e1") == pytest.approx(frequent.recent("e1"))
    assert infrequent.smoothed("0") == pytest.approx(frequent.smoothed("0"))
