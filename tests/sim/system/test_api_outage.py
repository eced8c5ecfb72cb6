"""Executors keep their shards while the leader's API port is closed and its Raft port works.

The system simulation runs without faults for a while. The leader then closes the port for good, and
the run goes on for at least four leases. A shard that stopped would have to start again, so the
test compares the number of starts at the closing with that at the end.
"""

import pytest

from tests.sim.system.config import BOOT_S
from tests.sim.system.scripted import scripted_scenario

pytestmark = pytest.mark.long


def test_closing_the_leaders_api_port_stops_no_shard():
    lease_s, healthy_s = 3.0, 8.0
    # The script of faults is empty, so `faults_s` only sets how long the run lasts after `BOOT_S`,
    # by which all processes have started. Clock rates are off by up to `skew`.
    scenario = scripted_scenario([], lease_s=lease_s, skew=0.01, faults_s=healthy_s + 4 * lease_s)
    starts_at_closing = []

    def close_if_leading(node):
        if node.leader.is_leading:
            starts_at_closing.append(scenario.checker.starts)
            node._listener._acceptor.close()  # the API's listening socket
            for slot in list(node._listener._slots):  # the open connections
                slot.abort()

    # `host.submit` runs the function inside the process of the host's node.
    for host in scenario.nodes.values():
        scenario.world.call_at(BOOT_S + healthy_s, host.submit, close_if_leading)
    outcome = scenario.run()
    assert outcome.violation is None
    # Exactly one leader closed its port, and no shard started after that.
    assert starts_at_closing == [outcome.starts]
