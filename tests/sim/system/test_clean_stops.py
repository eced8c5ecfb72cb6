"""What starts are told about the last stop, in the simulation of real nodes and executors.

Every seed compares `last_stop_was_clean` with what has happened. These scripts show that clean
stops are reported, and that the comparison detects false ones.
"""

import pytest

from coordinator.api.handlers import acknowledgements
from coordinator.core.model.types import Claim
from coordinator.core.state.clean_stops import CleanStops
from coordinator.core.state.table import merge
from coordinator.leader.loop import LeaderLoop
from shard_coordinator.executor.shards.reconciler import Reconciler
from tests.sim.system import lines
from tests.sim.system.scripted import scripted_scenario

pytestmark = pytest.mark.long

SHARDS = 8


@pytest.mark.parametrize(
    "stop_all_shards", [lines.drain, lines.stop_executor_gracefully, lines.deploy_executor]
)
def test_without_faults_every_start_but_the_first_follows_a_clean_stop(stop_all_shards):
    outcome = scripted_scenario([stop_all_shards("e1", at_s=7.0)], faults_s=8.0).run()
    assert outcome.violation is None
    assert outcome.clean_starts == outcome.starts - SHARDS > 0


def confirm_every_release(ctx):
    return [Claim(one.key, one.epoch) for one in ctx.body.released]


def keep_every_record(stops, changes, _rows):
    merge(stops.epochs, changes)


def tell_every_start(reconciler, key):
    return key in reconciler.assigned.after_clean_stop


async def do_nothing(_loop):
    pass


DRAIN_INTO_E2 = [lines.cordon("e3", at_s=5.0), lines.drain("e1", at_s=6.0)]
BUGS = {
    "every release counts as a confirmation": (
        (acknowledgements, "_clean_stops", confirm_every_release),
        [lines.fail_all_callbacks("e1", at_s=6.9, for_s=1.0), lines.drain("e1", at_s=7.0)],
    ),
    "a confirmation outlives the next owner's crash": (
        (CleanStops, "commit", keep_every_record),
        [*DRAIN_INTO_E2, lines.crash_executor("e2", at_s=8.0)],
    ),
    "a retried start is told again": (
        (Reconciler, "take_clean_start", tell_every_start),
        [*DRAIN_INTO_E2, lines.fail_all_callbacks("e2", at_s=5.9, for_s=0.6)],
    ),
}


@pytest.mark.parametrize("name", BUGS)
def test_a_false_clean_stop_is_detected(name, monkeypatch):
    bug, script = BUGS[name]
    assert scripted_scenario(script, faults_s=8.0).run().violation is None
    monkeypatch.setattr(*bug)
    assert "told of a clean stop" in scripted_scenario(script, faults_s=8.0).run().violation


def test_a_restart_of_all_nodes_drops_the_confirmations(monkeypatch):
    """Their journals could be old copies, even if no client has evidence of that."""
    script = [lines.park(shard=0, at_s=5.0), lines.crash_all_nodes(at_s=7.0)]

    def is_next_start_clean():
        scenario = scripted_scenario(script, has_disks=True, faults_s=12.0)
        assert scenario.run().violation is None
        return scenario.checker._last_runs["0"].shard.last_stop_was_clean

    assert not is_next_start_clean()
    monkeypatch.setattr(LeaderLoop, "_forget_clean_stops", do_nothing)
    assert is_next_start_clean()
