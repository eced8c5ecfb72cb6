"""Executors keep their shards while the leader's API port is closed and its Raft port works.

The test runs the system simulation with no other fault, and keeps the port closed for four leases.
A shard that stopped would have to start again, so it counts starts.

`only=()` selects none of the seed's random faults. `faults_s` is how long the run lasts after the
processes have started at `BOOT_S`, and the port closes 8 s into that. `checker.starts` counts the
shard starts so far, and `outcome.starts` those of the whole run.
"""

from dataclasses import replace

import pytest

from tests.sim.system.config import BOOT_S
from tests.sim.system.system import Scenario
from tests.sim.system.test_system import SINGLE_FAULT_CONFIG

pytestmark = pytest.mark.long


def test_closing_the_leaders_api_port_stops_no_shard():
    scenario = Scenario(
        seed=1,
        only=(),
        config=replace(SINGLE_FAULT_CONFIG, faults_s=8.0 + 4 * SINGLE_FAULT_CONFIG.lease_s),
    )
    starts_at_closing = []

    def close_if_leading(node):
        if node.leader.is_leading:
            starts_at_closing.append(scenario.checker.starts)
            node._listener._acceptor.close()
            for slot in list(node._listener._slots):  # the open connections
                slot.abort()

    for host in scenario.nodes.values():
        scenario.world.at(BOOT_S + 8.0, lambda node_host=host: node_host.submit(close_if_leading))
    outcome = scenario.run()
    assert outcome.violation is None
    # Exactly one leader closed its port, and no shard started after that.
    assert starts_at_closing == [outcome.starts]
