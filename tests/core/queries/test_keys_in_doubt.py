"""A drain's result reads only the shards in doubt, and must equal that of reading all of them."""

import random

import pytest

from coordinator.core.failures.health.retries import FailedShard
from coordinator.core.model.types import CloseCause
from coordinator.core.planner import run_to_completion
from coordinator.core.queries import drains
from tests.core import command_builders as cmd
from tests.core.drains.worlds import (
    REPORTS,
    begin_drain,
    break_shards,
    drainable_world,
    read_results,
    repair,
)


def disturb(world, rng):
    names = rng.sample(["e2", "e3"], rng.randint(1, 2))
    name, executor = names[0], world.executors[names[0]]
    keys = rng.sample(sorted(world.namespace.shards), rng.randint(1, 9))

    def fail_store():
        executor.unreachable_since = {}
        executor.report_store = lambda now, end=world.now + 6: (
            {"store_failing_s": 5.0} if now < end else {}
        )

    def restart():
        world.crash(name)
        world.apply_command(cmd.announce_leaving(name, back_within_s=5))
        world.apply_command(cmd.close_incarnation(name, cause=CloseCause.LEFT, reserve_s=5))

    def fail_on_an_earlier_owner():
        world.soft_state.failures[keys[0]] = FailedShard(world.now, world.now)

    actions = [
        lambda: break_shards(world, keys, *names, how=rng.choice([*REPORTS])),
        lambda: break_shards(world, keys, *names, how="start"),
        lambda: setattr(executor, "starts_slowly", {*keys}),
        lambda: repair(world),
        lambda: world.partition(name),
        lambda: world.heal_partition(*world.executors),
        lambda: world.crash(name),
        lambda: world.apply_command(cmd.move_shard(keys[0], name)),
        lambda: world.apply_command(cmd.park(keys[0])),
        lambda: begin_drain(world, name),
        lambda: world.apply_command(cmd.undrain(name)),
        world.elect_leader,
        fail_store,
        restart,
        fail_on_an_earlier_owner,
    ]
    rng.choice(actions)()


def results_on_leader_and_follower(world):
    active = [*world.namespace.drains.values()]
    follower = drains.drain_results(world.namespace, None, active, world.now, world.wall_ms)
    return run_to_completion(read_results(world)), run_to_completion(follower)


@pytest.mark.heavy
@pytest.mark.parametrize("has_marks", [True, False])
@pytest.mark.parametrize(
    "seed", [*range(10), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(10, 40))]
)
def test_no_shard_outside_the_groups_changes_a_result(seed, has_marks, monkeypatch):
    if not has_marks:  # as when they lag behind; otherwise they hide a forgotten group
        monkeypatch.setattr(
            "coordinator.core.controller.controller.plan_failure_marks", lambda *_: []
        )
    rng, world = random.Random(seed), begin_drain(drainable_world(poison_threshold=2))
    for executor in world.executors.values():
        executor.restarts_after_s = 3.0
    for _ in range(12):
        disturb(world, rng)
        for _ in range(rng.choice([1, 10, 25])):
            results = results_on_leader_and_follower(world.run_for(0.3))
            with monkeypatch.context() as patch:
                patch.setattr(drains, "_keys_in_doubt", lambda namespace, *_: [namespace.drained])
                assert results == results_on_leader_and_follower(world)
