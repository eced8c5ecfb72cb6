"""A start that works on another executor counts against the first, unless both were failing."""

import pytest

from coordinator.core.commands import AbortHandoffs
from coordinator.core.failures.health.exclusions import Fault
from coordinator.core.failures.health.retries import MEMORY_S, PROOF_S
from coordinator.core.model.policy import BalancerMode
from coordinator.core.model.types import Claim
from tests.core import command_builders as cmd
from tests.core.builders import balancer_policy
from tests.core.controller_world import World


def move(world: World, keys, target, *, fails):
    """Move shards to `target`. If their starts fail there, they return to the other executor."""
    world.executors[target].fails_to_start = set(keys) if fails else set()
    for key in keys:
        world.apply_command(cmd.move_shard(key, target=target))
    world.run_for(seconds=2)
    world.executors[target].fails_to_start = set()
    assert all((world.owners[key] == target) != fails for key in keys)


@pytest.mark.parametrize(
    ("since_e1_failed", "is_e2_blamed"),
    [("nothing", False), ("a start on e1", True), ("two minutes", True)],
)
def test_an_outage_that_ends_between_two_attempts_is_not_the_first_executors_fault(
    since_e1_failed, is_e2_blamed
):
    policy = balancer_policy(mode=BalancerMode.OFF)
    world = World(executors=2, shards=12, policy=policy).run_until_settled()
    world.run_for(seconds=30)
    of_e1, of_e2 = (sorted(world.namespace.owned(name)) for name in ("e1", "e2"))
    move(world, of_e2[:1], "e1", fails=True)
    if since_e1_failed == "a start on e1":
        move(world, of_e2[1:2], "e1", fails=False)
    elif since_e1_failed == "two minutes":
        world.run_for(MEMORY_S)
    move(world, of_e1[:2], "e2", fails=True)
    world.run_for(PROOF_S + 5)
    assert ("e2" in world.soft_state.exclusions.active(Fault.FAILURES)) == is_e2_blamed


@pytest.mark.parametrize("is_withdrawn", [False, True])
def test_a_withdrawn_move_does_not_show_that_starts_work(is_withdrawn):
    """Its shard gets a new epoch without a start, so this happens in an outage too."""
    policy = balancer_policy(mode=BalancerMode.OFF)
    world = World(executors=2, shards=12, policy=policy).run_until_settled()
    world.run_for(seconds=30)
    failing, other, *_ = sorted(world.namespace.owned("e1"))
    for executor in world.executors.values():
        executor.fails_to_start = {failing}
    world.apply_command(cmd.move_shard(failing, target="e2"))
    world.run_for(seconds=2)
    world.executors["e1"].working = {other} if is_withdrawn else set()
    world.apply_command(cmd.move_shard(other, target="e2"))
    world.run_for(seconds=1)
    if is_withdrawn:
        claim = Claim(other, world.namespace.shards[other].epoch)
        world.apply_command(AbortHandoffs(namespace=cmd.NS, claims=(claim,), at_ms=world.wall_ms))
        assert world.namespace.shards[other].epoch > claim.epoch
    world.run_for(seconds=60)
    assert world.soft_state.failures.is_blamed(world.namespace.shards[failing]) != is_withdrawn


def test_a_shard_whose_move_was_withdrawn_before_a_backoff_is_not_its_probe():
    policy = balancer_policy(mode=BalancerMode.OFF)
    world = World(executors=2, shards=12, policy=policy).run_until_settled()
    world.run_for(seconds=30)
    of_e1, (kept, *_) = (sorted(world.namespace.owned(name)) for name in ("e1", "e2"))
    world.executors["e2"].working = {kept}
    world.apply_command(cmd.move_shard(kept, target="e1"))
    world.run_for(seconds=1)
    claim = Claim(kept, world.namespace.shards[kept].epoch)
    world.apply_command(AbortHandoffs(namespace=cmd.NS, claims=(claim,), at_ms=world.wall_ms))
    world.executors["e2"].working = set()
    world.run_for(seconds=5)
    move(world, of_e1[:2], "e2", fails=True)
    world.executors["e2"].fails_to_start = set(of_e1)
    world.run_for(PROOF_S + 5)
    for _ in range(30):
        assert "e2" in world.soft_state.exclusions.active(Fault.FAILURES)
        world.run_for(seconds=1)
