"""The effects of single faults on an otherwise healthy simulated system.

It has nodes n1 to n3 without disks, executors e1 to e3, eight shards, and clocks that drift by up
to 1 %. A shard that stopped would have to start again, so no starts also means no stops.
Every process has started by `BOOT_S`, and `lines` builds the lines of a script of faults.
"""

from typing import NamedTuple

import pytest

from tests.sim.system import lines
from tests.sim.system.config import BOOT_S
from tests.sim.system.scripted import scripted_scenario
from tests.sim.system.system import Scenario

pytestmark = pytest.mark.long

LEASE_S = 3.0
FAULT_PHASE_S = 10.0
END_S = BOOT_S + FAULT_PHASE_S
"""When the faults end and the system must begin to converge."""


class Effects(NamedTuple):
    """The finished simulation, and the shard starts and moves since its first fault."""

    scenario: Scenario
    starts: int
    moves: int


def run_faults(*script) -> Effects:
    """Run only these faults and assert that no invariant is violated."""
    scenario = scripted_scenario(script, lease_s=LEASE_S, skew=0.01, faults_s=FAULT_PHASE_S)
    before = {}

    def record_counts():
        before.update(starts=scenario.checker.starts, moves=scenario.checker.moves)

    scenario.world.call_at(script[0].at_s - 0.001, record_counts)
    outcome = scenario.run()
    assert outcome.violation is None
    return Effects(scenario, outcome.starts - before["starts"], outcome.moves - before["moves"])


def test_all_nodes_losing_their_state_stops_and_moves_no_shard():
    effects = run_faults(lines.restart_all_nodes_empty(at_s=END_S - 2.0, down_s=0.2))
    assert all(host.boot_count == 2 for host in effects.scenario.nodes.values())
    assert effects.starts == effects.moves == 0


def test_restarting_single_nodes_empty_stops_and_moves_no_shard():
    effects = run_faults(
        lines.restart_node_empty("n1", at_s=END_S - 2.0),
        lines.restart_node_empty("n2", at_s=END_S - 0.1),
    )
    assert effects.starts == effects.moves == 0


def test_two_processes_with_one_name_never_act_concurrently():
    # Concurrent owners are a violation, which would make `run_faults` fail.
    effects = run_faults(lines.start_second_process("e1", at_s=END_S - 2.0))
    assert effects.starts > 0  # shards did pass from one process to the other
    assert len(effects.scenario.executors["e1"].alive) == 1  # one of the two processes has exited


# A suspended machine differs from a paused process in that its timers stop too.
@pytest.mark.parametrize("pause", [lines.pause_executor, lines.suspend_executor_machine])
@pytest.mark.parametrize(("leases", "loses_shards"), [(0.4, False), (3.0, True)])
def test_an_executor_keeps_its_shards_in_a_short_pause_and_loses_them_in_a_long_one(
    pause, leases, loses_shards
):
    scenario, _starts, moves = run_faults(pause("e1", at_s=BOOT_S + 6.0, for_s=leases * LEASE_S))
    assert (moves > 0) == loses_shards
    # `settled_s` is how long the system took to converge after the faults.
    assert scenario.settled_s < scenario.config.convergence_timeout_s
