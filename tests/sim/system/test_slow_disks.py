"""With syncs of 2 s on all nodes, no executor loses a lease of the default length."""

import pytest

from tests.sim.system import lines
from tests.sim.system.config import BOOT_S
from tests.sim.system.scripted import scripted_scenario, shard_stop_times

pytestmark = pytest.mark.long

SLOW_AT_S = BOOT_S + 25.0
FAULT_AT_S = SLOW_AT_S + 5.0
END_S = FAULT_AT_S + 25.0

FAULTS = {
    "handover": lines.make_leader("n2", at_s=FAULT_AT_S),
    "restart": lines.restart_node_gracefully("n1", at_s=FAULT_AT_S),
    "partition": lines.isolate_node("n1", at_s=FAULT_AT_S, for_s=15.0),
    "freeze": lines.pause_node("n1", at_s=FAULT_AT_S, for_s=15.0),
}


def stops_on_slow_disks(fault, seed=1):
    # The cordons keep the disks busy, and prevent balancing.
    cordons = [lines.cordon(f"e{n}", at_s=FAULT_AT_S - 0.7 * (n - 1)) for n in (1, 2, 3)]
    script = [lines.make_leader("n1", at_s=BOOT_S + 2), *cordons, fault]
    scenario = scripted_scenario(script, seed=seed, has_disks=True, lease_s=10.0, faults_s=END_S)
    for host in scenario.nodes.values():
        host.disk.clock = lambda: scenario.world.now
        scenario.world.call_at(SLOW_AT_S, setattr, host.disk, "sync_s", 2.0)
        scenario.world.call_at(END_S, setattr, host.disk, "sync_s", 0.0)
    assert scenario.run().violation is None
    return shard_stop_times(scenario, since_s=FAULT_AT_S, until_s=END_S)


@pytest.mark.parametrize("fault", FAULTS)
def test_a_change_of_leader_stops_no_shard(fault):
    assert stops_on_slow_disks(FAULTS[fault]) == []
