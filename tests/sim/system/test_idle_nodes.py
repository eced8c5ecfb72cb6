"""Idle nodes take few steps, and keep their links and their leader."""

from collections import Counter

import pytest

from coordinator.consensus.raft.member import RaftMember
from coordinator.leader import divergence
from coordinator.leader.loop import LeaderLoop
from tests.sim.system.scripted import scripted_scenario

pytestmark = pytest.mark.long

IDLE_FROM_S, IDLE_S = 30.0, 10.0


def test_idle_nodes_work_only_for_heartbeats(monkeypatch):
    scenario = scripted_scenario([], lease_s=10.0, has_disks=True, faults_s=IDLE_FROM_S + IDLE_S)
    calls = Counter()

    def count_calls(owner, name):
        function = getattr(owner, name)

        def counted(*args):
            if IDLE_FROM_S <= scenario.world.now < IDLE_FROM_S + IDLE_S:
                calls[name] += 1
            return function(*args)

        monkeypatch.setattr(owner, name, counted)

    count_calls(RaftMember, "step")
    count_calls(RaftMember, "link_closed")
    count_calls(LeaderLoop, "_leadership_changed")
    count_calls(divergence, "_fetch")
    assert scenario.run().violation is None
    assert calls.keys() == {"step"}
    # Raft's heartbeats need 25 steps a second on three nodes. The rest confirm leases.
    assert calls["step"] / IDLE_S < 45
