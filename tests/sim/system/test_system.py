"""The effects of single faults on an otherwise healthy simulated system.

It has three nodes without disks, three executors and eight shards. A fault's kind names a method in
`injector.py`. A shard that stopped would have to start again, so no starts also means no stops.
"""

from dataclasses import replace

import pytest

from tests.sim.faults import Event
from tests.sim.system.config import BOOT_S
from tests.sim.system.system import Scenario
from tests.sim.system.test_rules import BASE_CONFIG

pytestmark = pytest.mark.long

SINGLE_FAULT_CONFIG = replace(BASE_CONFIG, lease_s=3.0, skew=0.01, faults_s=10.0)
"""A lease of 3 s and clocks that drift by up to 1 %."""
END_S = BOOT_S + SINGLE_FAULT_CONFIG.faults_s
"""When the faults end and the system must begin to converge."""


def line(kind, at_s, *names, span_s=1.0, share=0.0):
    """Build one fault. `names` are the machines that it affects, and `span_s` its duration."""
    return Event(0, at_s, kind, names, span_s, share)


def run_faults(*events):
    """Run only these faults and assert that no invariant is violated.

    Return the scenario, and the numbers of shard starts and moves since the first fault.
    """
    scenario = Scenario(seed=1, only=(), config=SINGLE_FAULT_CONFIG)
    scenario.script = list(events)
    before = {}

    def record_counts():
        before.update(starts=scenario.checker.starts, moves=scenario.checker.moves)

    scenario.world.at(events[0].at_s - 0.001, record_counts)
    outcome = scenario.run()
    assert outcome.violation is None
    return scenario, outcome.starts - before["starts"], outcome.moves - before["moves"]


def test_all_nodes_losing_their_state_stops_and_moves_no_shard():
    scenario, starts, moves = run_faults(line("lose_all", END_S - 2.0, span_s=0.4))
    assert all(host.boots == 2 for host in scenario.nodes.values())  # every node did restart
    assert (starts, moves) == (0, 0)


def test_restarting_single_nodes_empty_stops_and_moves_no_shard():
    # "forget" restarts a node without its state.
    _, starts, moves = run_faults(
        line("forget", END_S - 2.0, "n1"), line("forget", END_S - 0.1, "n2")
    )
    assert (starts, moves) == (0, 0)


def test_two_processes_with_one_name_never_act_concurrently():
    # "twin_executor" starts a second e1. Concurrent owners are a violation, so `run_faults` fails.
    scenario, starts, _ = run_faults(line("twin_executor", END_S - 2.0, "e1"))
    assert starts > 0  # shards did pass from one process to the other
    assert len(scenario.executors["e1"].alive) == 1  # one of the two processes has exited


# A suspended machine differs from a paused process in that its timers stop too.
@pytest.mark.parametrize("kind", ["pause_executor", "suspend_executor"])
@pytest.mark.parametrize("leases", [0.4, 3.0])
def test_a_paused_executor_keeps_its_shards_for_a_lease_and_no_longer(leases, kind):
    span_s = leases * SINGLE_FAULT_CONFIG.lease_s
    scenario, _, moves = run_faults(
        line(kind, BOOT_S + 6.0, "e1", span_s=span_s),
    )
    outlasts_lease = leases > 1.0
    assert (moves > 0) == outlasts_lease
    assert scenario.settled_s < SINGLE_FAULT_CONFIG.convergence_timeout_s
