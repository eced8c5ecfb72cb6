"""Recoveries from a survivor that is far behind, and restarts that need no recovery."""

import pytest

from tests.sim.system.test_recovery import recoveries, run, times
from tests.sim.system.test_rules import line

pytestmark = pytest.mark.long


def only_n3_survives(behind_s, lost_s):
    """n3 receives no entries from `behind_s` on. At `lost_s`, the others restart empty."""
    others = ("n1", "n2")
    return [
        line(6.0, "transfer", "n1"),
        line(behind_s, "isolate_node", "n3", lost_s + 0.2 - behind_s),
        line(lost_s, "forget_two", "n3", 0.1, share=0.0),
        *(line(lost_s + 0.01, "sever", f"{name} n3") for name in others),
    ]


def test_an_executor_whose_restart_was_lost_is_not_superseded():
    script = [*only_n3_survives(8.0, 13.0), line(9.5, "crash_executor", "e1 e2")]
    scenario = run(*script, lease_s=4.0)
    assert (recoveries(scenario), scenario.executors["e1"].boots) == (1, 2)


def test_a_successor_keeps_what_it_got_in_lost_entries():
    crash, drain = line(8.0, "crash_executor", "e1 e2"), line(13.0, "drain", "e2 e1")
    scenario = run(*only_n3_survives(10.0, 15.0), crash, drain, lease_s=4.0, faults_s=22.0)
    assert recoveries(scenario) == 1
    assert not times(scenario, "stops", since=15.0, until=23.0)


@pytest.mark.parametrize("command", ["drain", "park"])
def test_a_hung_stop_starts_no_recovery_after_a_restart_of_all_nodes(command):
    hangs = [line(7.0, "hang", f"{name} e1", 2.0, 1.0) for name in ("e1", "e2", "e3")]
    actions = [line(7.1, command, "e1 e2", share=n / 4) for n in range(4)]
    scenario = run(*hangs, *actions, line(12.0, "crash_all", span_s=0.1), has_disks=True)
    assert recoveries(scenario) == 0
