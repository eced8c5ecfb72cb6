"""Tasks are spread by count while loads are too low, or too new, to decide by."""

import pytest

from coordinator.core.model.policy import BalanceBy, BalancerMode
from coordinator.core.model.types import NamespaceKind
from coordinator.core.moves.decisions.required_moves import START_UP_S
from coordinator.core.tracking.deploys import rollout
from tests.core import command_builders as cmd
from tests.core.builders import balancer_policy
from tests.core.controller_world import World


def add_worker(world, name):
    executor = world.add_executor(name)
    executor.capacity, executor.runs_tasks = 100.0, True


def world_with_two_workers(shards, load_of, **policy):
    policy = balancer_policy(**policy)
    world = World(
        executors=0, shards=shards, kind=NamespaceKind.OPEN, policy=policy, load_of=load_of
    )
    add_worker(world, "e1")
    add_worker(world, "e2")
    return world.run_until_settled().run_for(seconds=30)


@pytest.mark.parametrize(
    ("policy", "moved"),
    [
        ({}, 4),
        ({"quiet_mark": 0.25}, 0),
        ({"high_mark": 0.8, "low_mark": 0.6}, 0),
        ({"by": BalanceBy.LOAD}, 0),
    ],
)
def test_light_tasks_fill_an_empty_worker_unless_the_policy_keeps_them(policy, moved):
    world = world_with_two_workers(12, lambda _: 1.0, **policy)
    add_worker(world, "e3")
    world.run_for(seconds=30)
    assert world.shard_counts["e3"] == len(world.started_handoffs()) == moved


def test_departures_postpone_the_filling_only_for_a_limited_time(monkeypatch):
    monkeypatch.setattr(rollout, "POSTPONED_MAX_S", 20.0)
    world = world_with_two_workers(12, lambda _: 1.0)
    counts = []
    add_worker(world, "e3")
    for number in range(5):
        add_worker(world, f"brief{number}")
        world.tick()
        world.stop_and_leave(f"brief{number}")
        world.run_for(seconds=11)
        counts.append(world.shard_counts["e3"])
    assert (counts[0], counts[-1]) == (0, 4)


@pytest.mark.parametrize(
    ("heavy", "age_s", "gap"), [(60.0, 0, 0), (20.0, START_UP_S, 0), (60.0, START_UP_S, 2)]
)
def test_new_tasks_are_placed_by_count_unless_a_worker_has_long_been_busy(heavy, age_s, gap):
    world = world_with_two_workers(
        4, lambda key: heavy if key == "0" else 1.0, mode=BalancerMode.OFF
    )
    world.run_for(age_s)
    world.apply_command(cmd.declare_shards("a", "b"))
    assert world.run_until_settled().shard_count_gap == gap


def test_measured_tasks_are_placed_by_load():
    world = world_with_two_workers(4, lambda key: 20.0 if key == "0" else 1.0)
    for name in ("e1", "e2"):
        world.stop_and_leave(name)
    add_worker(world, "e3")
    add_worker(world, "e4")
    assert sorted(world.run_until_settled().shard_counts.values()) == [1, 3]
