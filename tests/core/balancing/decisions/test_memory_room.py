"""Balancing gives a nearly full container only the shards that fit. Other moves never wait.

Sizes are in bytes of a limit of 1,000.
"""

from math import inf

import pytest

from coordinator.core.balancing.decisions.memory_room import ShardSize, room_for
from coordinator.core.model.policy import Policy
from coordinator.core.model.reports import MemorySignals, ProcessSignals
from coordinator.core.planner import BlockedReason
from tests.core import command_builders as cmd
from tests.core.balancing.decisions.quiet_fleets import attention_by_hold
from tests.core.controller.deploys import shut_down_gracefully
from tests.core.controller_world import World, fast_balancing_policy
from tests.core.placement.pools_and_ceilings import hold_messages

LIMIT = 1_000
FULL = MemorySignals(LIMIT, used=900, of_shards=800, settled=10, arrivals=1, of_arrivals=80)


@pytest.mark.parametrize(
    ("used", "size", "room"),
    [
        pytest.param(990, ShardSize(0, 0, 0), inf, id="nothing has grown"),
        pytest.param(150, ShardSize(10, 0, 0), 40, id="room for twice the mean"),
        pytest.param(900, ShardSize(100, 0, 0), 1, id="large shards or a model: try one"),
        pytest.param(900, ShardSize(100, 1, 4), 4, id="as many small ones as were measured"),
        pytest.param(900, ShardSize(100, 5, 40), 5, id="as many small ones as fit"),
        pytest.param(900, ShardSize(100, 80, 1), 0, id="large ones"),
        pytest.param(700, ShardSize(200, 200, 1), 1, id="one large one below the mark"),
        pytest.param(960, ShardSize(100, 1, 40), 10, id="a part of the last few percent"),
        pytest.param(1_200, ShardSize(100, 0, 0), 0, id="above the limit"),
    ],
)
def test_the_room_follows_what_is_known_about_the_shards(used, size, room):
    assert room_for(MemorySignals(LIMIT, used, of_shards=0, settled=0), size) == room


def report(world, name, memory):
    world.executors[name].report_process = lambda: ProcessSignals(memory=memory)


def full_world(policy=None, load=1.0):
    """Three executors have ten large shards each, and room for no more."""
    world = World(executors=3, shards=30, policy=policy, load_of=lambda _: load)
    for name in world.executors:
        report(world, name, FULL)
    return world.run_until_settled().run_for(seconds=30)


def heat_e1(world):
    hot = set(world.keys_owned_by("e1"))
    world.load_of = lambda key: 5.0 if key in hot else 1.0


@pytest.mark.heavy
@pytest.mark.parametrize("policy", [None, fast_balancing_policy()])
def test_a_hot_executor_gives_nothing_to_full_ones_and_a_notice_says_why(policy):
    world = full_world(policy)
    heat_e1(world)
    world.run_for(seconds=240)
    assert not world.started_handoffs()
    assert world.soft_state.balancer.last_pass.plan.blocked.reason is BlockedReason.MEMORY
    assert "e1 is not relieved" in hold_messages(world)["memory"]
    assert not attention_by_hold(world)["memory"]


def test_a_level_fleet_of_full_executors_has_no_notice():
    assert not hold_messages(full_world(fast_balancing_policy()))


def test_an_executor_without_a_limit_still_takes_the_load():
    world = full_world(fast_balancing_policy())
    report(world, "e3", None)
    heat_e1(world)
    world.run_for(seconds=60)
    assert {move.target for move in world.started_handoffs()} == {"e3"}


def test_an_operator_can_balance_anyway():
    world = full_world()
    heat_e1(world)
    world.run_for(seconds=10).soft_state.balancer.request_rebalance(world.now)
    world.wake()
    assert world.run_for(seconds=5).started_handoffs()


@pytest.mark.parametrize(
    ("remove", "within_s"),
    [
        (lambda world: world.crash("e1"), 12),
        (lambda world: world.apply_command(cmd.drain("e1")), 3),
        (lambda world: shut_down_gracefully(world, "e1", back_within_s=0), 3),
    ],
    ids=["failover", "drain", "exit"],
)
def test_failovers_drains_and_exits_do_not_wait_for_memory(remove, within_s):
    world = full_world()
    remove(world)
    world.run_for(within_s)
    assert len(world.keys_owned_by("e2")) + len(world.keys_owned_by("e3")) == 30


@pytest.mark.parametrize("policy", [Policy(), Policy(join_ramp_ratio=0.5)])
@pytest.mark.parametrize("load", [1.0, 0.0])
def test_a_new_executor_is_filled_in_steps_as_its_shards_settle(policy, load):
    world = full_world(policy, load)
    busy = world.keys_owned_by("e1")[0]
    world.load_of = lambda key: 1.0 if key == busy else load
    world.add_executor("e4")
    report(world, "e4", MemorySignals(LIMIT, used=600, of_shards=0, settled=0))
    world.run_for(seconds=20)
    assert len(world.keys_owned_by("e4")) == 2
    report(world, "e4", MemorySignals(LIMIT, used=760, of_shards=160, settled=2))
    world.run_for(seconds=20)
    assert len(world.keys_owned_by("e4")) == 3
    assert world.new_owners_since(world.now - 40) == {"e4"}


def test_executors_with_plenty_of_room_are_balanced_like_those_without_a_limit():
    changes = []
    for memory in (None, MemorySignals(LIMIT, used=110, of_shards=10, settled=10)):
        world = World(executors=3, shards=30).run_until_settled()
        world.add_executor("e4")
        for name in world.executors:
            report(world, name, memory)
        changes.append(world.run_for(seconds=30).owner_changes)
        assert len(world.keys_owned_by("e4")) >= 7
    assert changes[0] == changes[1]
