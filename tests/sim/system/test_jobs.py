"""Moves that meet running jobs in the system simulation. `jobs.py` has the checks of every run.

The executors e1 to e3 run eight shards, with jobs of up to 6 s. `lines` builds the script.
"""

from unittest.mock import patch

import pytest

from coordinator.core.model.events import EventKind
from shard_coordinator.executor.shards.reconciler import Reconciler
from shard_coordinator.ownership.blocks import Block
from tests.sim.system import lines
from tests.sim.system.scripted import logged_event_kinds, run_without_violation, scripted_scenario

pytestmark = pytest.mark.long

SCALE_OUT = [lines.drain("e3", at_s=2.2), lines.undrain("e3", at_s=9.0)]
ISOLATION = [lines.isolate_executor("e1", at_s=10.0, for_s=5.0)]


def with_endless_work(script, **config):
    """Build a simulation in which every shard soon has long jobs that overlap."""
    scenario = scripted_scenario(script, **config)
    scenario.jobs.durations_s, scenario.jobs.pause_max_s = (6.0,), 2.0
    return scenario


def test_a_drain_through_elections_and_the_balancing_after_it_interrupt_no_job():
    script = [
        lines.drain("e1", at_s=9.0),
        lines.keep_changing_leader(at_s=9.5),
        lines.undrain("e1", at_s=20.0),
    ]
    scenario = run_without_violation(script, finish_timeout_s=60.0, faults_s=26.0)
    assert scenario.jobs.awaited > 0
    assert scenario.jobs.interrupted == 0
    assert EventKind.HANDOFF_OVERDUE not in logged_event_kinds(scenario)


@pytest.mark.parametrize(("undrain_at_s", "interrupts"), [(12.0, False), (15.0, True)])
def test_a_drain_interrupts_jobs_at_the_limit_unless_it_is_undone(undrain_at_s, interrupts):
    script = [lines.drain("e1", at_s=10.0), lines.undrain("e1", at_s=undrain_at_s)]
    scenario = with_endless_work(script, finish_timeout_s=4.0)
    assert scenario.run().violation is None
    assert (scenario.jobs.interrupted > 0) == interrupts


def unreported_work():
    """Hide `busy` from the leader, as if all work had begun since the last heartbeat."""
    return patch("shard_coordinator.executor.shards.work.WorkWaits.busy", return_value=[])


def test_balancing_withdraws_its_moves_and_restarts_no_shard():
    scenario = with_endless_work(SCALE_OUT, finish_timeout_s=0.0)
    with unreported_work():
        assert scenario.run().violation is None
    assert EventKind.HANDOFF_ABORTED in logged_event_kinds(scenario)
    assert scenario.checker.starts == scenario.config.shards + scenario.checker.moves


def test_the_check_notices_a_job_that_balancing_interrupts():
    scenario = with_endless_work(SCALE_OUT, finish_timeout_s=0.0)
    with unreported_work(), patch.object(Reconciler, "release_cause", return_value=""):
        assert "interrupted without a reason" in scenario.run().violation


def test_a_lost_lease_ends_the_jobs_also_of_shards_whose_stop_is_queued():
    config = {"finish_timeout_s": 60.0, "concurrent_callbacks": 1, "save_leases": 0.6}
    scenario = with_endless_work(ISOLATION, release_timeout_leases=1.5, **config)
    assert scenario.run().violation is None
    assert scenario.jobs.interrupted > 0


def test_the_check_notices_a_job_beside_a_new_owner():
    scenario = with_endless_work(ISOLATION, finish_timeout_s=60.0)
    with patch.object(Block, "interrupt"):
        assert "beside a new owner" in scenario.run().violation
