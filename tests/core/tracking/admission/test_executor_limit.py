"""The leader refuses new executors if it could not keep up with their heartbeats.

It measures its busy time per heartbeat, and admits executors until they would keep it 60 % busy.
The best estimate of the last `MEMORY_S` applies. Up to `SMALL_FLEET` executors, four in these
tests, are always admitted.
"""

import re
import tomllib
from functools import reduce
from pathlib import Path

import pytest

from coordinator.core.commands import Reason
from coordinator.core.tracking.admission import executor_limit
from coordinator.core.tracking.admission.connection_budget import ConnectionBudget
from coordinator.core.tracking.admission.executor_limit import MEMORY_S
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, leave_for_restart
from tests.core.controller_world import World
from tests.core.tracking.admission.simulated_leader import SimulatedLeader


@pytest.fixture(autouse=True)
def small_fleet_of_four(monkeypatch):
    monkeypatch.setattr(executor_limit, "SMALL_FLEET", 4)


# The leader can serve 10 * 0.6 / busy_share executors. `room` is that number less the present ten.
@pytest.mark.parametrize(("busy_share", "room"), [(0.099, 50), (0.29, 10), (0.6, 0), (1.0, 0)])
def test_a_faster_leader_admits_more(busy_share, room):
    leader = SimulatedLeader().run_for(seconds=10, busy_share=busy_share)
    assert leader.count_admitted() == room
    assert leader.count_admitted() == room  # the pending joins of the first count were released


def test_a_small_fleet_is_admitted_by_a_saturated_leader(monkeypatch):
    monkeypatch.setattr(executor_limit, "SMALL_FLEET", 12)
    leader = SimulatedLeader()
    # Two executors fill the fleet up to 12, both before any measurement and at 100 % busy.
    assert leader.count_admitted() == 2
    leader.run_for(seconds=10, busy_share=1.0)
    assert leader.count_admitted() == 2


def test_only_lasting_saturation_lowers_the_limit():
    leader = SimulatedLeader().run_for(seconds=10, busy_share=0.29)
    # The earlier, better estimate still applies.
    leader.run_for(MEMORY_S / 2, busy_share=1.0)
    assert leader.count_admitted() == 10
    # That estimate is now too old.
    leader.run_for(MEMORY_S, busy_share=1.0)
    assert leader.count_admitted() == 0
    assert leader.refusal_of_join().reason is Reason.CLUSTER_FULL
    assert "with 10, the leader is short of its CPU time" in leader.refusal_of_join().detail
    # The limit rises again as soon as the leader is less busy.
    leader.run_for(seconds=10, busy_share=0.29)
    assert leader.count_admitted() == 10


def test_silent_executors_do_not_make_the_leader_look_fast():
    # Only one heartbeat per second arrives. At its cost, all five would already take 60 %.
    leader = SimulatedLeader().run_for(seconds=10, busy_share=0.12, heartbeats_per_s=1)
    assert leader.count_admitted() == 0


def test_time_as_a_follower_does_not_count():
    leader = SimulatedLeader().run_for(seconds=10, busy_share=1.0)
    # The node is busy for a long time as a follower, and is then elected again.
    leader.busy_s += 1000.0
    leader.admission.begin_term()
    leader.run_for(seconds=2, busy_share=0.29)
    assert leader.count_admitted() == 10


def test_a_full_cluster_replaces_an_executor_that_ended():
    leader = SimulatedLeader().run_for(seconds=10, busy_share=1.0)
    apply_ok(leader.state, cmd.close_incarnation("e1"))
    leader.run_for(seconds=10, busy_share=1.0)
    assert leader.count_admitted() == 1


def test_a_full_cluster_admits_returning_executors():
    leader = SimulatedLeader().run_for(seconds=10, busy_share=1.0)
    apply_ok(leader.state, cmd.close_incarnation("e1"))
    leave_for_restart(leader.state, "e2")
    # Two others take the places of e1, which was lost, and e2, which is restarting.
    for name in ("x", "y"):
        apply_ok(leader.state, cmd.join(name))
    assert leader.refusal_of_join() is not None
    for name in ("e1", "e2", "e3"):  # e3 is still registered, and restarts now
        assert leader.refusal_of_join(name, incarnation="next") is None
    # Processes that already had a lease, or that claim shards, are admitted too.
    assert leader.refusal_of_join(joining=False) is None
    assert leader.refusal_of_join(last_held={"0": 1}) is None


def test_connections_limit_a_fast_leader():
    leader = SimulatedLeader().run_for(seconds=10, busy_share=0.01)
    # An executor takes 1.5 of the leader's connections, so 18 suffice for 12 executors.
    leader.admission.budget = ConnectionBudget(18, watch_waiters=10)
    assert leader.count_admitted() == 2
    leader.admission.budget = ConnectionBudget(15, watch_waiters=10)
    assert "short of its 15 connections" in leader.refusal_of_join().detail


def test_executors_that_a_mass_failure_keeps_registered_do_not_count():
    world, leader = World(executors=10).run_until_settled(), SimulatedLeader()
    leader.state, leader.admission.budget = world.state, ConnectionBudget(15, watch_waiters=10)

    def admitted_after(seconds):
        world.run_for(seconds)
        leader.expired = world.controller.expired_executors(world.now)
        return leader.run_for(seconds=2, busy_share=0.01).count_admitted()

    world.partition("e1", "e2", "e3", "e4", "e5", "e6")
    assert admitted_after(seconds=7) == 0  # they are only late
    assert admitted_after(seconds=7) == 6
    assert len(world.namespace.executors) == 10
    world.heal_partition("e1")
    assert admitted_after(seconds=3) == 5
    world.run_until_settled(within_s=70)
    assert leader.count_admitted() == 5  # their removal since the sample makes no further room


def test_the_settings_that_refusals_recommend_match_the_large_fleet_configuration():
    path = Path(__file__).parents[4] / "configs" / "large-fleet.toml"
    published = tomllib.loads(path.read_text())
    published |= published["namespaces"]["fleet"]["policy"]
    leader = SimulatedLeader().run_for(seconds=10, busy_share=1.0)
    details = leader.refusal_of_join().detail
    leader.admission.budget = ConnectionBudget(15, watch_waiters=10)
    details += leader.refusal_of_join().detail
    # The refusals recommend settings in the form `name = 123`.
    named = re.findall(r"`([a-z_.]+) = (\d+)`", details)
    assert len(named) == 6  # four for CPU time and two for connections
    # A dotted name is a path into the nested tables of the file.
    for name, value in named:
        assert reduce(dict.get, name.split("."), published) == int(value)
