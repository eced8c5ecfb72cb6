"""Recoveries from a survivor that is far behind, and restarts that need no recovery.

Each test runs a script of faults and operator actions in the system simulation. It has nodes n1 to
n3, executors e1 to e3, eight shards and a lease of 2 s, unless the test sets others. A crashed
executor restarts by itself within 1.5 s.

In a *recovery*, the cluster has lost log entries and rebuilds ownership from the executors' claims.
Without `has_disks`, a node that restarts is empty. `faults_s` is the length of the phase with
faults.

`lines` builds the lines of a script. `run_without_violation` runs it, and asserts the simulation's
invariants, such as one owner per shard.
"""

import pytest

from tests.sim.system import lines
from tests.sim.system.scripted import count_recoveries, run_without_violation, shard_stop_times

pytestmark = pytest.mark.long


def only_n3_survives(behind_s, lost_s):
    """n3 receives no entries from `behind_s` on. At `lost_s`, the others restart empty."""
    return [
        lines.make_leader("n1", at_s=6.0),
        lines.isolate_node("n3", at_s=behind_s, for_s=lost_s + 0.2 - behind_s),
        lines.restart_two_nodes_empty(survivor="n3", at_s=lost_s),
        # Drop the entries that the partition held back.
        lines.break_connections("n1", "n3", at_s=lost_s + 0.01),
        lines.break_connections("n2", "n3", at_s=lost_s + 0.01),
    ]


def test_an_executor_whose_restart_was_lost_keeps_its_new_process():
    # e1 restarts while n3 is cut off, so the survivor knows only e1's previous incarnation.
    script = [*only_n3_survives(behind_s=8.0, lost_s=13.0), lines.crash_executor("e1", at_s=9.5)]
    scenario = run_without_violation(script, lease_s=4.0)
    assert count_recoveries(scenario) == 1
    assert scenario.executors["e1"].boot_count == 2  # its second process was not forced to exit


def test_a_restarted_executor_keeps_the_shards_assigned_to_it_in_lost_entries():
    lease_s, lost_s = 4.0, 15.0
    # n3 sees neither e1's new process take over nor the drain of e2.
    script = [
        *only_n3_survives(behind_s=10.0, lost_s=lost_s),
        lines.crash_executor("e1", at_s=8.0),
        lines.drain("e2", at_s=13.0),
    ]
    scenario = run_without_violation(script, lease_s=lease_s, faults_s=22.0)
    assert count_recoveries(scenario) == 1
    # No shard stops, so e1 kept those that it got from e2.
    assert not shard_stop_times(scenario, since_s=lost_s, until_s=lost_s + 2 * lease_s)


@pytest.mark.parametrize(
    "actions",
    [[lines.drain("e1", at_s=7.1)], [lines.park(shard=shard, at_s=7.1) for shard in (0, 2, 4, 6)]],
    ids=["drain", "park"],
)
def test_a_hung_stop_starts_no_recovery_after_a_restart_of_all_nodes(actions):
    # The stops that the actions cause are still running when all nodes crash.
    # Most callbacks that begin within `for_s` hang for 6.5 leases.
    hangs = [
        lines.hang_callbacks(executor, at_s=7.0, for_s=2.0, hang_leases=6.5)
        for executor in ("e1", "e2", "e3")
    ]
    script = [*hangs, *actions, lines.crash_all_nodes(at_s=12.0)]
    scenario = run_without_violation(script, has_disks=True)
    # The nodes restarted from their disks and lost nothing, so a recovery would be a false alarm.
    assert count_recoveries(scenario) == 0
