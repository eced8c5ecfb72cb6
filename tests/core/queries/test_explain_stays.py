"""`explain` tells an operator why a shard is not moving, or what will happen to it next.

That sentence is the explanation's `stays`. Its `elsewhere` lists other executors, each with the
balancer's `rule` that keeps the shard from it and with that rule in `words`.

`World` runs a real controller against the simulated executors e1, e2, … in virtual time.
"""

import math
from dataclasses import replace

import pytest

from coordinator.core import messages
from coordinator.core.model.policy import BalanceBy, Policy
from coordinator.core.model.shard import ShardState
from coordinator.core.model.types import NamespaceKind
from coordinator.core.planner import RejectionRule
from coordinator.core.queries.explain import TARGETS_MAX
from tests.core import command_builders as cmd
from tests.core.controller_world import World, fast_balancing_policy, world_with_overloaded_e1
from tests.core.queries.world_queries import explain_shard


def settled_world(*, executors: int = 3, shards: int = 12, **world_options) -> World:
    world = World(
        executors=executors, shards=shards, policy=fast_balancing_policy(), **world_options
    )
    return world.run_until_settled()


# The balancer.


def test_a_moved_shard_reports_its_remaining_cooldown() -> None:
    """After a move, the balancer leaves a shard in place for a time, which is its cooldown."""

    def arrived_keys_in_cooldown(world: World) -> list[str]:
        return [
            key
            for key, ends_at in world.soft_state.balancer.cooldown_until.items()
            if ends_at > world.now and world.namespace.shards[key].state is ShardState.OWNED
        ]

    world = world_with_overloaded_e1()
    world.run_until(lambda _: arrived_keys_in_cooldown(world) != [], within_s=60.0)
    key = arrived_keys_in_cooldown(world)[0]
    assert "being moved" in explain_shard(world, key).stays  # until a heartbeat confirms its start
    world.run_for(seconds=2.5)
    assert "is in cooldown for" in explain_shard(world, key).stays


def test_in_a_balanced_fleet_every_other_executor_is_ruled_out() -> None:
    world = settled_world(executors=4).run_for(seconds=30)
    explanation = explain_shard(world, "0")
    other_executors = set(world.executors) - {world.owners["0"]}
    assert {rejected.executor for rejected in explanation.elsewhere} == other_executors
    assert all(rejected.words for rejected in explanation.elsewhere)
    assert "its best move was rejected" in explanation.stays


def test_the_number_of_other_executors_in_an_explanation_is_limited() -> None:
    world = settled_world(executors=TARGETS_MAX + 4, shards=40).run_for(seconds=30)
    assert len(explain_shard(world, "0").elsewhere) == TARGETS_MAX


def test_a_single_executor_leaves_no_alternatives() -> None:
    world = settled_world(executors=1, shards=3).run_for(seconds=20)
    assert explain_shard(world, "0").stays == "no other executor can receive it"


def test_balancing_by_load_does_not_move_a_shard_that_reports_none() -> None:
    world = settled_world(executors=2, shards=4, load_of=lambda _key: None).run_for(seconds=10)
    world.apply_command(cmd.set_policy(fast_balancing_policy(by=BalanceBy.LOAD)))
    (rejected,) = explain_shard(world, "0").elsewhere
    assert rejected.rule is RejectionRule.UNMEASURED


def world_rebalancing_without_loads() -> World:
    """e1 has 12 shards that report no load. e2 has joined, and an operator requests a rebalance.

    Such a request is *urgent*: the next step starts balancing, however small the imbalance.
    """
    world = settled_world(executors=1, shards=12, load_of=lambda _key: None).run_for(seconds=20)
    world.add_executor("e2")
    world.run_for(seconds=1)
    world.soft_state.balancer.request_rebalance(world.now)
    return world


def test_a_requested_rebalance_is_explained_as_urgent() -> None:
    assert "urgent rebalance" in explain_shard(world_rebalancing_without_loads(), "0").stays


def test_without_loads_an_executor_with_as_many_shards_is_ruled_out() -> None:
    world = world_rebalancing_without_loads().run_for(seconds=120)
    (rejected,) = explain_shard(world, "0").elsewhere
    assert rejected.rule is RejectionRule.NOT_COLDER  # it is at least as utilised as the owner


def test_without_loads_the_result_of_a_pass_is_measured_in_shards() -> None:
    world = world_rebalancing_without_loads().run_for(seconds=120)
    # The record of a pass holds, as `realised`, the balance that was measured after its moves.
    newest_pass, *_older = world.soft_state.balancer.decisions.all()
    assert newest_pass.realised.figures.hottest_utilisation == 6  # half of the 12 shards


# Operator actions.


def test_a_paused_balancer_is_the_reason_why_nothing_moves() -> None:
    world = settled_world().run_for(seconds=10)
    world.apply_command(cmd.pause_balancer())
    assert explain_shard(world, "0").stays == f"balancing is skipped: {messages.SKIPS['paused']}"


@pytest.mark.parametrize(
    ("build_command", "expected"),
    [
        pytest.param(
            lambda key: cmd.move_shard(key, target="e2"),
            "it is moving to e2, for operator",
            id="move",
        ),
        pytest.param(
            lambda _key: cmd.drain("e1"),
            "e1 is draining or leaving, so the shard will be moved",
            id="drain",
        ),
        pytest.param(cmd.retire, "it will be deleted when its owner has stopped it", id="retire"),
    ],
)
def test_a_shard_on_e1_announces_the_effect_of_an_operator_action(build_command, expected) -> None:
    world = settled_world(kind=NamespaceKind.OPEN)
    key = min(world.namespace.owned("e1"))
    world.apply_command(build_command(key))
    assert explain_shard(world, key).stays == expected


def test_a_pin_is_the_reason_why_a_shard_stays() -> None:
    world = settled_world()
    world.apply_command(cmd.pin("0", world.owners["0"]))
    assert "pinned" in explain_shard(world, "0").stays


def test_a_parked_shard_waits_for_an_operator() -> None:
    world = settled_world()
    world.apply_command(cmd.park("0"))
    # The command that unparks a shard is `shardctl shard undrain`.
    assert "undrains" in explain_shard(world, "0").stays
    world.apply_command(replace(cmd.park("0"), until_ms=2**50))
    assert "park expires" in explain_shard(world, "0").stays


# Unassigned shards.


def test_an_unassigned_shard_waits_for_an_executor() -> None:
    world = World(executors=0, shards=2).run_for(seconds=2)
    stays = explain_shard(world, "0").stays
    assert stays == "it will be assigned as soon as an executor is available"


@pytest.mark.parametrize(
    ("is_recovering", "delay_s"),
    [
        pytest.param(False, Policy().initial_hold_s, id="waiting for more executors to join"),
        pytest.param(True, Policy().lease_ttl_s, id="claim window of one lease"),
    ],
)
def test_the_first_assignment_starts_at_the_announced_time(is_recovering, delay_s):
    world = World(executors=2, shards=4, is_recovering=is_recovering).run_for(seconds=1.5)
    announced_s = math.ceil(delay_s - 1.5)
    assert explain_shard(world, "0").stays == f"assignment starts in {announced_s} s"
    waited_s = world.run_until(lambda _: world.namespace.has_owners, within_s=20)
    assert announced_s - 1 < waited_s <= announced_s
