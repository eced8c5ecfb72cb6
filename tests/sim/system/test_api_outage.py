"""Real executors keep their shards while the leader's API port is closed."""

from dataclasses import replace

import pytest

from tests.sim.system.config import BOOT_S
from tests.sim.system.system import Scenario
from tests.sim.system.test_system import MIX

pytestmark = pytest.mark.long


def test_closing_the_leaders_api_port_stops_no_shard():
    scenario = Scenario(1, only=(), config=replace(MIX, faults_s=8.0 + 4 * MIX.lease_s))
    starts = []

    def close_if_leading(node):
        if node.leader.is_leading:
            starts.append(scenario.checker.starts)
            node._listener._acceptor.close()
            for slot in list(node._listener._slots):
                slot.abort()

    for host in scenario.nodes.values():
        scenario.world.at(BOOT_S + 8.0, lambda node_host=host: node_host.submit(close_if_leading))
    outcome = scenario.run()
    assert outcome.violation is None
    assert starts == [outcome.starts]
