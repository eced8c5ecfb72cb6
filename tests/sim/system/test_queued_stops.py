"""Stops that wait for their turn, while the executor misses news from the coordinator.

Each test runs a script in the system simulation, with a lease of 2 s and a release timeout of
0.6 s. Executors stop one shard at a time, and each stop saves a counter in up to half a second.
"""

import pytest

from coordinator.core.model.events import EventKind
from tests.sim.system import lines
from tests.sim.system.scripted import logged_event_kinds, run_without_violation

pytestmark = pytest.mark.long

SLOW_SAVES = {"shards": 24, "concurrent_callbacks": 1, "save_leases": 0.24, "faults_s": 11.0}


def test_releases_that_only_heartbeats_announce_lose_no_saved_state():
    # e1 never sees the release requests. It learns of them when their renewals end, and then has
    # less than a lease for all its stops.
    script = [lines.hang_polls("e1", at_s=6.5, for_s=5.0), lines.drain("e1", at_s=7.0)]
    scenario = run_without_violation(script, **SLOW_SAVES)
    assert EventKind.HANDOFF_OVERDUE in logged_event_kinds(scenario)
    assert EventKind.STOP_FAILED not in logged_event_kinds(scenario)


def test_stops_that_stay_queued_after_a_suspension_justify_an_alarm():
    # The shards of e3 start elsewhere while it is suspended. The surviving node has missed that,
    # and accepts its heartbeats again. These list its old shards until each has stopped.
    script = [
        lines.restart_all_nodes_empty_but_a_stale_one(stale_from_s=6.0, at_s=11.0),
        lines.suspend_executor_machine("e3", at_s=6.5, for_s=5.5),
    ]
    # The saves take random times, so only some seeds reach the alarm.
    runs = (run_without_violation(script, seed=seed, **SLOW_SAVES) for seed in range(40))
    assert any(EventKind.SHARD_DOUBLE_OWNED in logged_event_kinds(run) for run in runs)
