"""Repacking: small shards move aside so that a large, unassigned one fits under a memory ceiling.

`World` runs the real controller against simulated executors in virtual time. `world.shard_memory`
is the memory that each shard reports, and `placeable` holds the unassigned shards.
"""

import pytest

from coordinator.core import commands
from coordinator.core.model.policy import BalancerMode, Policy
from coordinator.core.model.types import NamespaceKind
from tests.core import command_builders as cmd
from tests.core.ceiling_cases import best_hottest_to_mean, skewed_ceiling_case
from tests.core.controller_world import World, fast_balancing_policy

pytestmark = pytest.mark.usefixtures("fail_on_pool_or_ceiling_violation")


def fragmented_world(*, large, small, ceiling=100, mode=BalancerMode.OFF, **policy):
    """e1 and e2 share the small shards evenly, and e3, the large shard's owner, has just died.

    `large`, `small` and `ceiling` are memory sizes.
    """
    limits = Policy(max_memory_per_executor=ceiling, **policy)
    world = World(
        executors=0,
        shards=0,
        policy=fast_balancing_policy(limits, mode=mode),
        kind=NamespaceKind.OPEN,
    )
    world.shard_memory = {"large": large} | {str(number): size for number, size in enumerate(small)}
    world.add_executor("e1")
    world.add_executor("e2")
    world.run_for(seconds=10)
    world.apply_command(cmd.declare_shards(*map(str, range(len(small)))))
    world.run_for(seconds=3)
    world.add_executor("e3")
    world.run_for(seconds=0.1)
    world.apply_command(cmd.declare_shards("large"))
    world.apply_command(cmd.pin("large", "e3"))  # so that it starts there
    world.run_for(seconds=3)
    world.crash("e3")
    return world


def repacked_keys(world: World):
    return [move.key for move in world.started_handoffs() if "makes room" in move.note]


@pytest.mark.parametrize("drain_in_flight", [1, 64])
def test_only_as_many_shards_move_as_the_large_one_needs(drain_in_flight):
    """`drain_in_flight` limits concurrent required moves, which include those of repacking."""
    world = fragmented_world(large=80, small=[10] * 8, drain_in_flight=drain_in_flight)
    world.run_for(seconds=30)
    assert None not in world.owners.values()
    # Each had 40 of 100 in use, so two shards of 10 move to make room for 80. That leaves two small
    # shards and the large one on one executor, and six small ones on the other.
    assert sorted(world.shard_counts.values()) == [3, 6]
    assert len(repacked_keys(world)) == 2


@pytest.mark.parametrize("small", [[40] * 4, [55, 55]], ids=["too full", "nothing fits"])
def test_nothing_moves_if_that_would_not_be_enough(small):
    world = fragmented_world(large=80, small=small)
    world.run_for(seconds=30)
    assert list(world.namespace.placeable) == ["large"]
    assert repacked_keys(world) == []


def test_pinned_shards_stay():
    world = fragmented_world(large=80, small=[10] * 8)
    for key in world.keys_owned_by("e1"):
        world.apply_command(cmd.pin(key, "e1"))
    world.run_for(seconds=30)
    assert world.owners["large"] == "e2"


def test_a_fleet_at_its_shard_count_ceiling_is_not_repacked():
    world = fragmented_world(large=80, small=[10] * 8, max_shards_per_executor=4)
    world.run_for(seconds=30)
    assert list(world.namespace.placeable) == ["large"]
    assert repacked_keys(world) == []


def test_the_balancer_leaves_the_room_free_during_slow_handoffs():
    world = fragmented_world(large=900, small=[10] * 80, ceiling=1000, mode=BalancerMode.ON)
    world.run_until(lambda w: w.namespace.shards["large"].executor is None, within_s=30)
    # The stops of the shards with the first and last keys hang. Repacking must choose one of them.
    slow = set()
    for name in ("e1", "e2"):
        keys = world.keys_owned_by(name)
        slow |= {keys[0], *keys[-2:]}
    for name in ("e1", "e2"):
        world.executors[name].hangs_stopping = slow
    world.run_until(lambda w: len(repacked_keys(w)) > 0, within_s=10)
    assert slow.intersection(repacked_keys(world))
    world.run_for(seconds=0.1)
    since = world.now
    # While that stop hangs, the balancer starts no handoff that could fill the room again.
    world.run_for(seconds=8)
    assert not world.leader_commands(commands.StartHandoffs, since)
    for name in ("e1", "e2"):
        world.executors[name].hangs_stopping = set()
    world.run_for(seconds=3)
    assert world.owners["large"] is not None


@pytest.mark.parametrize("seed", [0, 5])  # seed 5 needs repacking
def test_skewed_shards_all_run_although_their_memory_is_unknown_at_first(seed):
    # The case has random loads and memory sizes by key, and one shard that is hard to fit.
    case = skewed_ceiling_case(shards=53, executors=4, seed=seed)
    # The tiny gaps make the balancer act on load differences of 0.6 % of the mean.
    policy = fast_balancing_policy(
        Policy(max_memory_per_executor=case.ceiling), start_gap=0.006, stop_gap=0.006
    )
    world = World(executors=0, shards=0, policy=policy, kind=NamespaceKind.OPEN)
    world.load_of, world.shard_memory = case.loads.__getitem__, case.memory
    for name in case.executors:
        world.add_executor(name)
    world.run_for(seconds=10)
    world.apply_command(cmd.declare_shards(*case.loads))
    world.run_for(seconds=30)
    assert None not in world.owners.values()
    # The load is also balanced to within 5 % of the best possible.
    assert case.hottest_to_mean(world.owners) < 1.05 * best_hottest_to_mean(case)
