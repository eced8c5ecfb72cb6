"""The controller tells poison shards from other causes of crashes, and parks only the former.

A crash adds a strike to every shard of the executor. The suspects are then spread over the fleet,
so each further crash narrows them down. The policy's `poison_threshold` (3 by default) is the
fewest strikes for which a shard is parked, and None turns the detection off. Strikes expire once a
shard has run for `STRIKE_TTL_S` without a new one.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. Its `run_until` methods fail the test at their time limit.
"""

from dataclasses import replace
from math import ceil, log

import pytest

from coordinator.core.failures.decisions.poison import count_suspected
from coordinator.core.model.types import ExecutorStatus
from coordinator.core.state.poison import STRIKE_TTL_S
from tests.core import command_builders as cmd
from tests.core.controller_world import TICK_S, World
from tests.core.failures.decisions.poison_worlds import (
    SHORT_LEASE,
    SHORT_LEASE_NO_BALANCING,
    has_parked_shard,
    make_poisonous,
    parked_keys,
    supervised_world,
)

pytestmark = pytest.mark.long


def total_crashes(world: World) -> int:
    return sum(executor.crash_count for executor in world.executors.values())


def keys_with_strikes(world: World) -> list[str]:
    return sorted(world.namespace.strikes)


def crashes_max(executors: int, shards: int, threshold: int = 3) -> int:
    """The most crashes that identifying one poison shard may take.

    After the first crash, each one divides the suspects by `executors`, until at most 0.1 healthy
    shards are expected to match by chance.
    """
    return max(threshold, ceil(log(10 * shards, executors)) + 1)


LARGE_FLEETS = [
    pytest.param(executors, 1000, proves_predecessor_dead, marks=pytest.mark.slow)
    for executors in (2, 3, 5, 10, 20, 50)
    for proves_predecessor_dead in (True, False)
]


@pytest.mark.parametrize(
    ("executors", "shards", "proves_predecessor_dead"),
    [(2, 64, True), (2, 64, False), (3, 90, True), (5, 150, False), (12, 144, True), *LARGE_FLEETS],
)
def test_one_poison_shard_is_found_within_the_bound_and_nothing_else_is_parked(
    executors: int,
    shards: int,
    proves_predecessor_dead: bool,  # noqa: FBT001 - a parameter of the test
) -> None:
    world = supervised_world(
        executors=executors, shards=shards, proves_predecessor_dead=proves_predecessor_dead
    )
    make_poisonous(world, "7")
    world.run_until(has_parked_shard, within_s=120)
    assert parked_keys(world) == ["7"]
    assert total_crashes(world) <= crashes_max(executors, shards)
    world.run_until_settled()
    world.run_for(seconds=20)
    assert parked_keys(world) == ["7"]
    assert world.namespace.shards["7"].note.startswith("poison: present at")


@pytest.mark.parametrize("proves_predecessor_dead", [True, False])
def test_poison_is_found_by_bisection_when_one_executor_is_up_at_a_time(
    proves_predecessor_dead: bool,  # noqa: FBT001 - a parameter of the test
) -> None:
    world = supervised_world(
        executors=2,
        shards=40,
        restart_after_s=15.0,
        proves_predecessor_dead=proves_predecessor_dead,
    )
    make_poisonous(world, "7")
    world.run_until(has_parked_shard, within_s=200)
    assert parked_keys(world) == ["7"]
    # Crashes this far apart may be unrelated, so the leader accepts a chance match 100 times less
    # often. That takes as many crashes as a search among 100 times as many shards.
    assert total_crashes(world) <= crashes_max(executors=2, shards=100 * 40)
    world.run_until_settled()


def test_a_single_executor_parks_nothing() -> None:
    world = supervised_world(executors=1, shards=8)
    make_poisonous(world, "7")
    world.run_for(seconds=90)
    assert world.executors["e1"].crash_count >= 5
    assert parked_keys(world) == []


@pytest.mark.parametrize("executors", [2, 3, 8, pytest.param(20, marks=pytest.mark.slow)])
@pytest.mark.parametrize("proves_predecessor_dead", [True, False])
def test_a_deploy_that_crashes_everywhere_parks_and_moves_nothing(
    executors: int,
    proves_predecessor_dead: bool,  # noqa: FBT001 - a parameter of the test
) -> None:
    world = supervised_world(
        executors=executors, shards=3 * executors, proves_predecessor_dead=proves_predecessor_dead
    )
    before, started_at = world.owners, world.now
    while world.now - started_at < 60:
        tick_number = round(world.now / TICK_S)
        for index, name in enumerate(sorted(world.executors)):
            # Each executor crashes every 3 s (30 ticks), all within the same second.
            if world.executors[name].is_alive and tick_number % 30 == index % 10:
                world.crash(name)
        world.tick()
    assert total_crashes(world) >= 10 * executors
    assert parked_keys(world) == []
    world.run_until_settled()
    assert keys_with_strikes(world) == []
    assert world.owners == before


def test_a_fleet_that_dies_at_once_and_comes_back_late_parks_nothing() -> None:
    world = supervised_world(executors=6, shards=30, restart_after_s=20.0)
    for _ in range(3):
        world.crash(*world.executors)
        world.run_for(seconds=40)
    assert parked_keys(world) == []
    world.run_until_settled()


def test_one_crash_of_an_executor_with_five_hundred_shards_parks_and_moves_nothing() -> None:
    world = supervised_world(executors=2, shards=1000)
    since = world.now
    world.crash("e1")
    world.run_until_settled()
    assert parked_keys(world) == []
    assert len(keys_with_strikes(world)) == 500
    assert world.new_owners_since(since) <= {"e1"}


def test_a_second_crash_of_the_same_executor_spreads_the_suspects() -> None:
    world = supervised_world(executors=4, shards=40)
    owned = world.keys_owned_by("e1")
    for _ in range(2):
        world.crash("e1")
        world.run_until_settled()
    owners = [world.owners[key] for key in owned]
    assert "e1" not in owners  # placement avoids an executor that crashed twice
    # Its ten shards are spread evenly over the three others.
    assert sorted(map(owners.count, ("e2", "e3", "e4"))) == [3, 3, 4]
    assert all(len(world.namespace.shards[key].strikes) == 2 for key in owned)


def test_strikes_are_forgotten_after_a_long_enough_run() -> None:
    world = supervised_world(executors=2, shards=6)
    world.crash("e1")
    world.run_until_settled()
    world.run_for(STRIKE_TTL_S - 30)
    # The three shards of e1.
    assert len(keys_with_strikes(world)) == 3
    world.run_for(seconds=60)
    assert keys_with_strikes(world) == []


def test_processes_killed_one_after_the_other_for_a_deploy_lose_no_shard() -> None:
    world = supervised_world(executors=6, shards=60)
    since = world.now
    for name in sorted(world.executors):
        world.crash(name)
        world.run_for(seconds=10)
    assert parked_keys(world) == []
    assert world.shards_moved_since(since) == []
    world.run_until_settled()
    assert set(world.shard_counts.values()) == {10}


@pytest.mark.parametrize(
    ("executors", "crashing"), [(2, 1), (5, 1), (6, 2), pytest.param(12, 3, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("every_ticks", [17, 40])
def test_executors_that_always_crash_park_no_shard(
    executors: int, crashing: int, every_ticks: int
) -> None:
    world = supervised_world(executors=executors, shards=12 * executors)
    started_at = world.now
    while world.now - started_at < 85:
        tick_number = round(world.now / TICK_S)
        for index, name in enumerate(list(world.executors)[:crashing]):
            # Each crashes once per `every_ticks`, five ticks after the previous executor.
            if world.executors[name].is_alive and tick_number % every_ticks == 5 * index:
                world.crash(name)
        world.tick()
    assert world.executors["e1"].crash_count >= 20
    assert parked_keys(world) == []


def test_a_leaving_executor_does_not_count_as_crashed() -> None:
    world = World(executors=3, shards=9, policy=SHORT_LEASE_NO_BALANCING).run_until_settled()
    for name in ("e1", "e2"):
        executor = world.executors[name]
        executor.status = ExecutorStatus.LEAVING
        executor.hangs_stopping = set(executor.running)
        world.run_for(seconds=3)
        world.crash(name)
        world.run_for(seconds=10)
    world.run_until_settled()
    assert keys_with_strikes(world) == []


def test_two_poison_shards_are_both_found() -> None:
    world = supervised_world(executors=12, shards=120)
    make_poisonous(world, "7")
    world.run_for(seconds=1)
    make_poisonous(world, "7", "90")
    world.run_until(lambda w: len(parked_keys(w)) == 2, within_s=300)
    assert sorted(parked_keys(world)) == ["7", "90"]
    world.run_until_settled()


def test_a_new_leader_continues_from_the_stored_strikes() -> None:
    world = supervised_world(executors=5, shards=150)
    make_poisonous(world, "7")
    world.run_until(lambda w: len(w.namespace.shards["7"].strikes) == 3, within_s=60)
    world.lose_leader()
    world.run_for(seconds=1)
    world.elect_leader()
    world.run_until(has_parked_shard, within_s=60)
    assert parked_keys(world) == ["7"]
    # The election may cost one crash.
    assert total_crashes(world) <= crashes_max(executors=5, shards=150) + 1


def test_an_unparked_poison_shard_is_found_again() -> None:
    world = supervised_world(executors=5, shards=50)
    make_poisonous(world, "7")
    world.run_until(has_parked_shard, within_s=60)
    world.run_until_settled()
    # While the shard is still poison, it is parked again.
    world.apply_command(cmd.unpark("7"))
    assert not world.namespace.shards["7"].strikes
    world.run_until(has_parked_shard, within_s=60)
    # Once it is repaired, it stays unparked.
    for executor in world.executors.values():
        executor.crashes_on_start = set()
    world.run_until_settled()
    world.apply_command(cmd.unpark("7"))
    world.run_until_settled()
    assert parked_keys(world) == []


def test_without_a_threshold_nothing_is_counted() -> None:
    world = supervised_world(
        executors=3, shards=9, policy=replace(SHORT_LEASE_NO_BALANCING, poison_threshold=None)
    )
    make_poisonous(world, "7")
    world.run_for(seconds=30)
    assert parked_keys(world) == []
    assert keys_with_strikes(world) == []


def test_a_shard_that_no_executor_can_start_is_parked() -> None:
    world = World(executors=3, shards=12, policy=SHORT_LEASE_NO_BALANCING)
    for executor in world.executors.values():
        executor.fails_to_start = {"7"}
    world.run_until(has_parked_shard, within_s=30)
    assert parked_keys(world) == ["7"]
    # It fails on all three executors, and once more after other shards have started. Only that
    # last failure rules out an outage that affects every start.
    assert world.namespace.shards["7"].note.startswith("poison: present at 4 failed starts")
    world.run_until_settled()


def test_shards_that_all_fail_to_start_are_not_parked() -> None:
    world = World(executors=3, shards=12, policy=SHORT_LEASE_NO_BALANCING)
    for executor in world.executors.values():
        executor.fails_to_start = set(map(str, range(12)))
    world.run_for(seconds=60)
    assert parked_keys(world) == []
    for executor in world.executors.values():
        executor.fails_to_start = set()
    world.run_until_settled()


def test_the_balancer_does_not_hide_poison() -> None:
    world = supervised_world(executors=5, shards=150, policy=SHORT_LEASE)
    world.run_for(seconds=30)
    make_poisonous(world, "7")
    world.run_until(has_parked_shard, within_s=120)
    assert parked_keys(world) == ["7"]


def test_suspects_are_counted_until_they_are_parked() -> None:
    world = supervised_world(executors=3, shards=30)
    assert count_suspected(world.namespace) == 0
    make_poisonous(world, "7")
    world.run_until(lambda w: len(w.namespace.shards["7"].strikes) == 3, within_s=60)
    assert count_suspected(world.namespace) >= 1
    world.run_until(has_parked_shard, within_s=60)
    assert "7" in parked_keys(world)
    assert world.namespace.strikes.parked == 1
    world.apply_command(cmd.set_policy(replace(SHORT_LEASE_NO_BALANCING, poison_threshold=None)))
    assert count_suspected(world.namespace) == 0
