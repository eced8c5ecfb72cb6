"""After three bursty hours, an overload and an added worker are served at once, and the rest later.

The reference is the same fleet under a leader that keeps no record of its moves.
"""

import random

import pytest

from bench.day.ours import DayFleet, make_policy
from bench.day.recording import HOUR_S
from coordinator.core.balancing.trackers.churn import Churn
from coordinator.core.model.policy import BalancerPolicy
from coordinator.core.model.pools import DEFAULT_POOL

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

HEARTBEAT_S, SIZE, USE = 10, 4, 0.35
CALM = {str(key): USE * SIZE / 60 for key in range(60)}


class NoChurn(Churn):
    def moved_ratio(self, _pool, _now):
        return 0.0


def fleet_after_bursts():
    """Every five minutes, three other tenants are twenty times as busy."""
    rng, policy = random.Random(0), make_policy(BalancerPolicy(), HEARTBEAT_S)
    fleet = DayFleet(CALM, policy, SIZE, has_capacity=True)
    for second in range(0, 3 * HOUR_S, HEARTBEAT_S):
        if second % 300 == 0:
            fleet.set_loads(CALM | {key: 20 * CALM[key] for key in rng.sample(list(CALM), 3)})
        fleet.advance()
    assert fleet.soft_state.balancer.churn.moved_ratio(DEFAULT_POOL, fleet.now) > 0.8
    return fleet


def load_one_executor(fleet, load):
    """Give the executor with the most shards this load. The others share the rest evenly."""
    counts = fleet.shard_counts
    totals = dict.fromkeys(counts, max(0.2, (USE * SIZE - load) / (SIZE - 1)))
    totals[max(counts, key=counts.get)] = load
    fleet.set_loads({key: totals[owner] / counts[owner] for key, owner in fleet.owners.items()})


def seconds_until(fleet, is_served):
    for second in range(0, 8 * HOUR_S, HEARTBEAT_S):
        if is_served(fleet.demand):
            return second
        fleet.advance()
    pytest.fail(f"the demand is still {fleet.demand}")


def serve_overload(fleet):
    load_one_executor(fleet, 1.4)
    return seconds_until(fleet, lambda demand: max(demand.values()) < 0.95)


def serve_added_worker(fleet):
    fleet.grow()
    share = sum(fleet.demand.values()) / (SIZE + 1)
    return seconds_until(fleet, lambda demand: demand.get(f"e{SIZE + 1}", 0.0) > share / 2)


def serve_imbalance(fleet, ratio):
    load_one_executor(fleet, ratio * USE)
    return seconds_until(fleet, lambda demand: max(demand.values()) < 1.2 * USE)


@pytest.mark.parametrize("serve", [serve_overload, serve_added_worker])
def test_recent_moves_delay_nothing_urgent(serve):
    reference = fleet_after_bursts()
    reference.soft_state.balancer.churn = NoChurn()
    assert 0 < serve(fleet_after_bursts()) <= serve(reference) <= 90


def test_a_lasting_imbalance_is_repaired_as_the_gap_narrows():
    assert HOUR_S < serve_imbalance(fleet_after_bursts(), 1.4) < 4 * HOUR_S
