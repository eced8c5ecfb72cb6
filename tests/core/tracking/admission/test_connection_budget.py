"""How a node divides its connections."""

from dataclasses import replace

import pytest

from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.admission.connection_budget import ConnectionBudget, unused_after_s
from tests.core.tracking.admission.simulated_leader import SimulatedLeader


@pytest.mark.parametrize(
    ("total", "kept_max", "polls_max"), [(1, 1, 1), (128, 120, 120), (20_000, 19_744, 10_000)]
)
def test_neither_kept_connections_nor_polls_can_take_the_reserve(total, kept_max, polls_max):
    budget = ConnectionBudget(total, watch_waiters=10_000)
    assert (budget.kept_max, budget.polls_max) == (kept_max, polls_max)


def test_the_fleet_may_use_half_of_the_reserve():
    assert ConnectionBudget(128, 100, fleet_in_reserve=3).can_lend_reserve
    assert not ConnectionBudget(128, 100, fleet_in_reserve=4).can_lend_reserve


@pytest.mark.parametrize(
    ("kept", "polls", "fits"),
    [
        pytest.param(119, 115, True, id="heartbeats share a proxy's connections"),
        pytest.param(120, 109, True, id="the last poll that fits"),
        pytest.param(120, 110, False, id="full of heartbeats and polls"),
        pytest.param(120, 10, True, id="full of other clients"),
    ],
)
def test_polls_make_room_for_the_heartbeats_of_ten_executors(kept, polls, fits):
    budget = ConnectionBudget(128, 1_000, kept=kept, polls=polls)
    assert budget.fits_poll_on_leader(SimulatedLeader().state) is fits


def test_a_connection_is_not_unused_between_two_heartbeats():
    state = SimulatedLeader().state
    (namespace,) = state.namespaces.values()
    policy = replace(namespace.info.policy, heartbeat_interval_s=15.0, lease_ttl_s=45.0)
    namespace.info = replace(namespace.info, policy=policy)
    assert 2.0 < unused_after_s(ClusterState()) < 15.0 < unused_after_s(state)
