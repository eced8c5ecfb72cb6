"""Recoveries from a survivor that is far behind, and restarts that need no recovery.

In a *recovery*, the cluster has lost log entries and rebuilds ownership from the executors' claims.
`run_script` runs the system simulation and asserts that no invariant is violated. `shard_times`
lists when shards started or stopped. `line(time, kind, machines)` is one fault or operator action,
which lasts `span_s`. A drain of "e2 e1" drains e2; the second name is unused.

The system has nodes n1 to n3 and executors e1 to e3. "transfer" makes the named node the leader,
and a crashed executor restarts by itself within 1.5 s. `lease_s` is the lease, `faults_s` the
length of the phase with faults, and without `has_disks` a node that restarts is empty.
"""

import pytest

from tests.sim.system.test_recovery import count_recoveries, run_script, shard_times
from tests.sim.system.test_rules import line

pytestmark = pytest.mark.long


def only_n3_survives(behind_s, lost_s):
    """n3 receives no entries from `behind_s` on. At `lost_s`, the others restart empty."""
    others = ("n1", "n2")
    return [
        line(6.0, "transfer", "n1"),
        line(behind_s, "isolate_node", "n3", span_s=lost_s + 0.2 - behind_s),
        line(lost_s, "forget_two", "n3", span_s=0.1, share=0.0),  # wipe all nodes but n3
        # Drop the entries that the partition held back.
        *(line(lost_s + 0.01, "sever", f"{name} n3") for name in others),
    ]


def test_an_executor_whose_restart_was_lost_keeps_its_new_process():
    # e1 restarts while n3 is cut off, so the survivor knows only e1's previous incarnation.
    script = [*only_n3_survives(behind_s=8.0, lost_s=13.0), line(9.5, "crash_executor", "e1")]
    scenario = run_script(*script, lease_s=4.0)
    assert count_recoveries(scenario) == 1
    assert scenario.executors["e1"].boots == 2  # its second process was not forced to exit


def test_a_restarted_executor_keeps_the_shards_assigned_to_it_in_lost_entries():
    # n3 sees neither e1's new process take over nor the drain of e2.
    crash, drain = line(8.0, "crash_executor", "e1"), line(13.0, "drain", "e2 e1")
    scenario = run_script(
        *only_n3_survives(behind_s=10.0, lost_s=15.0), crash, drain, lease_s=4.0, faults_s=22.0
    )
    assert count_recoveries(scenario) == 1
    # No shard stops in the two leases after the loss, so e1 kept those that it got from e2.
    assert not shard_times(scenario, "stops", since=15.0, until=23.0)


@pytest.mark.parametrize("command", ["drain", "park"])
def test_a_hung_stop_starts_no_recovery_after_a_restart_of_all_nodes(command):
    # Stops hang for 6.5 leases, so they are still running when all nodes crash at 12 s.
    hangs = [line(7.0, "hang", name, span_s=2.0, share=1.0) for name in ("e1", "e2", "e3")]
    # `share` selects the shard to park.
    actions = [line(7.1, command, "e1 e2", share=n / 4) for n in range(4)]
    scenario = run_script(*hangs, *actions, line(12.0, "crash_all", span_s=0.1), has_disks=True)
    # The nodes restarted from their disks and lost nothing, so a recovery would be a false alarm.
    assert count_recoveries(scenario) == 0
