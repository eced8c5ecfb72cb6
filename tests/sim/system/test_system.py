"""The effects of single faults on an otherwise healthy system."""

from dataclasses import replace

import pytest

from tests.sim.faults import Event
from tests.sim.system.config import BOOT_S
from tests.sim.system.system import Scenario
from tests.sim.system.test_rules import CALM

pytestmark = pytest.mark.long

MIX = replace(CALM, lease_s=3.0, skew=0.01, faults_s=10.0)
END_S = BOOT_S + MIX.faults_s


def line(kind, at_s, *names, span_s=1.0, share=0.0):
    return Event(0, at_s, kind, names, span_s, share)


def played(*events):
    """Run only these faults, and count shard starts and moves after the first one."""
    scenario = Scenario(1, only=(), config=MIX)
    scenario.script = list(events)
    before = {}

    def note():
        before.update(starts=scenario.checker.starts, moves=scenario.checker.moves)

    scenario.world.at(events[0].at_s - 0.001, note)
    outcome = scenario.run()
    assert outcome.violation is None
    return scenario, outcome.starts - before["starts"], outcome.moves - before["moves"]


def test_losing_all_nodes_stops_and_moves_no_shard():
    scenario, starts, moves = played(line("lose_all", END_S - 2.0, span_s=0.4))
    assert all(host.boots == 2 for host in scenario.nodes.values())
    assert (starts, moves) == (0, 0)


def test_the_crash_of_a_leader_stops_and_moves_no_shard():
    _, starts, moves = played(line("forget", END_S - 2.0, "n1"), line("forget", END_S - 0.1, "n2"))
    assert (starts, moves) == (0, 0)


def test_two_processes_with_one_name_never_act_concurrently():
    scenario, starts, _ = played(line("twin_executor", END_S - 2.0, "e1", "e2"))
    assert starts > 0
    assert len(scenario.executors["e1"].alive) == 1


@pytest.mark.parametrize("kind", ["pause_executor", "suspend_executor"])
@pytest.mark.parametrize("leases", [0.4, 3.0])
def test_a_paused_executor_keeps_its_shards_for_a_lease_and_no_longer(leases, kind):
    span_s = leases * MIX.lease_s
    scenario, _, moves = played(
        line(kind, BOOT_S + 6.0, "e1", "e2", span_s=span_s),
    )
    assert (moves > 0) == (leases > 1.0)
    assert scenario.settled_s < MIX.bound_s
