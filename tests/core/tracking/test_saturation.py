"""An executor is *saturated* if its event loop lag or backlog shows more work than its load does.

Heartbeats carry those signals as `ProcessSignals`, and `LoadTracker.observe_process` records them.
"""

import pytest

from coordinator.core.model.reports import ProcessSignals
from coordinator.core.tracking.loads.tracker import LoadTracker


def test_the_latest_saturation_signals_are_kept_until_the_executor_restarts() -> None:
    tracker = LoadTracker(horizon_s=60.0, interval_s=2.0)
    assert tracker.process("a") is None
    tracker.observe_process("a", ProcessSignals(cpu_cores=0.5))
    tracker.observe_process("a", ProcessSignals(cpu_cores=0.99, event_loop_lag_s=0.2, backlog=40))
    signals = tracker.process("a")
    assert signals == ProcessSignals(cpu_cores=0.99, event_loop_lag_s=0.2, backlog=40)
    tracker.restart("a")
    assert tracker.process("a") is None


@pytest.mark.parametrize(
    ("demand_cores", "mean_load", "is_saturated"),
    [(0.5, 0.5, False), (3.0, 1.0, True)],
    ids=["bursty", "overloaded"],
)
def test_only_saturation_signals_tell_an_overloaded_executor_from_a_bursty_one(
    demand_cores, mean_load, is_saturated
) -> None:
    """The executor has one core. Its peak load is 1 in both cases, and its mean cannot exceed 1."""
    tracker = LoadTracker(horizon_s=600.0, interval_s=2.0)
    backlog, peak_load = 0.0, 0.0
    for turn in range(1200):
        # One turn in four has twice the mean demand. What exceeds one core has to wait.
        demand = demand_cores * (2.0 if turn % 4 == 0 else 2.0 / 3.0)
        backlog = max(0.0, backlog + demand - 1.0)
        load = min(1.0, demand)
        peak_load = max(peak_load, load)
        tracker.record_loads("a", {"shard": load}, owned=["shard"], now=turn * 2.0)
        lag_s = 0.3 if backlog > 1.0 else 0.0
        tracker.observe_process("a", ProcessSignals(event_loop_lag_s=lag_s, backlog=backlog))
    assert peak_load == 1.0
    assert tracker.smoothed("shard") == pytest.approx(mean_load, rel=0.05)
    assert tracker.is_saturated("a") is is_saturated


def test_saturation_needs_sustained_lag_or_a_backlog_that_does_not_shrink() -> None:
    tracker = LoadTracker(horizon_s=60.0, interval_s=2.0)
    # Saturation takes three consecutive reports of high lag, or of a backlog that does not shrink.
    for lag_s in (0.5, 0.5, 0.0, 0.5):
        tracker.observe_process("a", ProcessSignals(event_loop_lag_s=lag_s))
    assert not tracker.is_saturated("a")
    for waiting in (90.0, 70.0, 40.0, 10.0):
        tracker.observe_process("b", ProcessSignals(backlog=waiting))
    assert not tracker.is_saturated("b")
    for waiting in (10.0, 10.0, 30.0, 31.0):
        tracker.observe_process("c", ProcessSignals(backlog=waiting))
    assert tracker.is_saturated("c")
    tracker.restart("c")
    assert not tracker.is_saturated("c")
    assert not tracker.is_saturated("unknown")
