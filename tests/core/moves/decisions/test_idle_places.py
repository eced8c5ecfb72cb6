"""The leader takes as many idle shards as places are lacking, and fills places oldest first.

`World` runs the real controller against simulated executors. `full_world` has two executors at
their ceiling of four shards. `offer` stands for an executor's request with its shards' idle times.
"""

import pytest

from coordinator.core.balancing.trackers.failed_moves import PAUSES
from coordinator.core.commands import ImportedShard
from coordinator.core.failures.health.retries import FailedShard
from coordinator.core.model.pools import Pool, WhenEmpty
from coordinator.core.model.types import Claim
from coordinator.core.moves.decisions.idle_places import needs_room, take_idle_shards
from coordinator.core.moves.decisions.required_moves import plan_assignments
from coordinator.core.moves.trackers.idle_offers import KNOWN_S, OFFER_S, SLOW_STOP_S, IdleOffer
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok
from tests.core.placement.pools_and_ceilings import (
    overload_without,
    world_with_executors,
)


def full_world(names=("e1", "e2"), **policy):
    return world_with_executors(names, **{"max_shards_per_executor": 4} | policy)


def offer(world, **idle_s):
    for name, times in idle_s.items():
        world.soft_state.limits.offers[name] = IdleOffer(len(times), times, world.now)


def take(world, clean_stops=10):
    """By default, enough early ends have just succeeded that they may begin together."""
    gone = [Claim(f"gone{number}", 1) for number in range(clean_stops)]
    world.soft_state.balancer.failed_moves.record_early_ends(gone)
    return take_idle_shards(world.namespace, world.soft_state, world.now)


def end_early(world, key):
    claim = Claim(key, world.namespace.shards[key].epoch)
    apply_ok(world.state, cmd.retire(key))
    world.soft_state.balancer.failed_moves.record_early_ends([claim])
    return claim


def declare(world, *keys):
    apply_ok(world.state, cmd.declare_shards(*keys))


@pytest.mark.parametrize(
    ("policy", "waiting", "expected"),
    [
        ({}, "", {}),
        ({}, "a", {"e2": 1}),
        ({}, "abc", {"e1": 1, "e2": 2}),
        ({}, "abcdefg", {"e1": 2, "e2": 2}),
        ({"max_shards_per_executor": 5}, "ab", {}),
        ({"max_shards_per_executor": 5}, "abc", {"e2": 1}),
        ({"max_shards_per_executor": None}, "abc", {}),
        ({"max_shards_per_executor": None, "max_memory_per_executor": 9}, "abc", {}),
    ],
)
def test_the_least_recently_used_shards_end_for_those_without_a_place(policy, waiting, expected):
    world = full_world(**policy)
    offer(world, e1=[20, 1], e2=[30, 10])
    declare(world, *waiting)
    assert take(world) == expected


def test_a_place_is_taken_once_unless_its_executor_does_nothing():
    world = full_world(max_shards_per_executor=5)
    offer(world, e1=[20], e2=[30])
    declare(world, *"abc")
    assert take(world) == {"e2": 1}
    assert take(world) == {}
    world.now += OFFER_S
    assert take(world) == {"e1": 1}


def test_a_shard_that_is_stopping_counts_as_a_free_place():
    world = full_world()
    offer(world, e1=[20])
    declare(world, "a")
    apply_ok(world.state, cmd.retire(world.keys_owned_by("e2")[0]))
    assert take(world) == {}


def test_another_shard_ends_after_a_slow_stop_but_only_twice():
    world = full_world()
    declare(world, "a")
    keys, ended_at = [*world.keys_owned_by("e1"), *world.keys_owned_by("e2")], []
    for second in range(20):
        offer(world, e1=[20, 20])
        if taken := take(world, clean_stops=0):
            assert taken == {"e1": 1}
            ended_at.append(second)
            end_early(world, keys.pop())
            offer(world, e1=[20, 20])
            assert take(world) == {}
        for stop in (since := world.soft_state.limits.ending_since):
            since[stop] -= SLOW_STOP_S
    assert ended_at == [0, 1, 2]


@pytest.mark.parametrize(("clean_stops", "expected"), [(0, 1), (1, 2), (2, 3), (9, 4)])
def test_each_clean_stop_allows_one_more_early_end_at_once(clean_stops, expected):
    world = full_world()
    offer(world, e1=[9, 9, 9, 9], e2=[1, 1, 1, 1])
    declare(world, *"abcd")
    assert take(world, clean_stops) == {"e1": expected}
    assert take(world, clean_stops=0) == {}


def test_clean_stops_count_only_while_shards_wait():
    world = full_world()
    take(world)
    offer(world, e1=[9, 9, 9, 9])
    declare(world, *"abcd")
    assert take(world, clean_stops=0) == {"e1": 1}


def test_a_failed_early_end_pauses_the_others_and_balancing():
    world = full_world()
    failed = world.soft_state.balancer.failed_moves
    claim = end_early(world, world.keys_owned_by("e2")[0])
    failed.record_failure(claim.key, claim.epoch, world.now - PAUSES.first_s + 0.1)
    offer(world, e1=[9, 9, 9, 9])
    declare(world, *"abcd")
    assert (take(world, clean_stops=0), failed.is_paused(world.now)) == ({}, True)
    world.now += 0.2
    assert take(world, clean_stops=0) == {"e1": 1}


@pytest.mark.parametrize("is_only_one", [True, False])
def test_a_known_fault_renews_the_pause_only_after_another_failure(is_only_one):
    world = full_world()
    failed = world.soft_state.balancer.failed_moves
    for epoch in (1, 2):
        world.now += PAUSES.first_s
        take(world, clean_stops=int(is_only_one))
        failed.record_early_ends([Claim("broken", epoch)])
        failed.record_failure("broken", epoch, world.now)
    assert failed.is_paused(world.now) is not is_only_one


@pytest.mark.parametrize(
    ("has_failed", "clean_stops", "failures"),
    [(False, 50, 1), (True, 2, 1), (True, 3, 2), (True, 6, 3), (True, 50, 4)],
)
def test_after_a_first_failure_clean_stops_outweigh_a_few_more(has_failed, clean_stops, failures):
    def fail(key):
        failed.record_early_ends([Claim(key, 1)])
        failed.record_failure(key, 1, world.now)
        return failed.is_paused(world.now)

    world = full_world()
    failed = world.soft_state.balancer.failed_moves
    if has_failed:
        fail("first")
        world.now += PAUSES.first_s
    take(world, clean_stops)
    assert [fail(f"k{number}") for number in range(failures)] == [False] * (failures - 1) + [True]


def asked_for_room(world):
    world.soft_state.limits.full_pools_at -= 1
    names = world.namespace.executors
    return [n for n in names if needs_room(world.namespace, world.soft_state, n, world.now)]


BY_MEMORY = {"max_shards_per_executor": None, "default_shard_memory": 2}


@pytest.mark.parametrize(
    ("policy", "expected"),
    [
        ({}, ["e1", "e2"]),
        ({"max_shards_per_executor": 5}, []),
        ({"max_shards_per_executor": None}, []),
        (BY_MEMORY | {"max_memory_per_executor": 9}, ["e1", "e2"]),
        (BY_MEMORY | {"max_memory_per_executor": 10}, []),
    ],
)
def test_executors_are_asked_for_room_only_while_a_shard_fits_nowhere(policy, expected):
    world = full_world(**policy)
    assert asked_for_room(world) == []
    declare(world, "a")
    assert asked_for_room(world) == expected


def test_an_executor_of_another_pool_or_with_an_offer_is_not_asked_for_room():
    eu = Pool(name="eu", keys=("0", "1", "2", "3", "a"), zones=("eu",))
    world = full_world(["eu1", "us1"], pools=(eu,))
    declare(world, "a")
    assert asked_for_room(world) == ["eu1"]
    offer(world, eu1=[1])
    assert asked_for_room(world) == []


def test_a_drain_asks_the_other_executors_for_room():
    world = full_world()
    apply_ok(world.state, cmd.drain("e1"))
    assert asked_for_room(world) == ["e2"]


def test_all_executors_are_asked_for_room_once_after_a_refused_lookup():
    world = full_world(max_shards_per_executor=None)
    world.soft_state.limits.refused_at = world.now
    assert asked_for_room(world) == ["e1", "e2"]
    world.now += world.namespace.info.policy.heartbeat_interval_s + 0.1
    assert asked_for_room(world) == []


def test_no_shard_ends_for_one_that_waits_for_its_retry():
    world = full_world()
    offer(world, e1=[20])
    declare(world, "a")
    failed = world.soft_state.failures["a"] = FailedShard(world.now, world.now)
    failed.retry_at = world.now + 1
    assert take(world) == {}


@pytest.mark.parametrize(("when_empty", "expected"), [("wait", {}), ("anywhere", {"us1": 1})])
def test_only_an_executor_that_may_run_the_shard_makes_room(when_empty, expected):
    eu = Pool(name="eu", keys=("0", "1", "2", "3", "a"), zones=("eu",))
    asia = Pool(name="asia", keys=("b",), zones=("as",), when_empty=WhenEmpty(when_empty))
    world = full_world(["eu1", "us1"], pools=(eu, asia))
    offer(world, eu1=[1, 1], us1=[30, 30])
    declare(world, "a", "b")
    assert take(world) == {"eu1": 1} | expected


def test_a_drain_counts_and_takes_the_places_of_idle_shards():
    world = full_world()
    offer(world, e1=[30], e2=[20, 10])
    assert "would not fit" in overload_without(world, "e1")
    offer(world, e2=[20, 10, 5, 1])
    assert not overload_without(world, "e1")
    apply_ok(world.state, cmd.drain("e1"))
    assert take(world) == {"e1": 1, "e2": 3}


def test_old_offers_and_those_of_departed_executors_do_not_count():
    world = full_world()
    offer(world, e2=[1, 1, 1, 1], gone=[1])
    world.run_for(KNOWN_S + 1)
    assert "would not fit" in overload_without(world, "e1")
    assert list(world.soft_state.limits.offers) == ["e2"]


@pytest.mark.parametrize("count", [2_000, pytest.param(100_000, marks=pytest.mark.long)])
def test_free_places_go_to_the_shards_that_have_waited_longest(count):
    """A second pool with room must not enlarge the first batch."""
    world = full_world(["e1", "e2", "eu1"], pools=(Pool(name="eu", keys=("x",), zones=("eu",)),))
    keys = [f"k{number:06}" for number in reversed(range(count))]
    for at in range(0, count, 1_000):
        world.state.apply(cmd.declare_shards(*keys[at : at + 1_000]))
    for turn in range(8):
        world.state.apply(cmd.retire(world.keys_owned_by("e1")[0]))
        world.run_until(lambda _, turn=turn: len(world.namespace.placeable) < count - turn, 5)
        assert world.namespace.shards[keys[turn]].executor == "e1"
    assert not plan_assignments(world.namespace, world.soft_state, world.now, world.wall_ms)


def test_shards_that_were_imported_for_an_executor_go_before_older_ones():
    world = full_world()
    declare(world, "older")
    apply_ok(world.state, cmd.import_shards(ImportedShard(key="imported", executor="e1")))
    world.state.apply(cmd.retire(world.keys_owned_by("e1")[0]))
    world.run_for(seconds=5)
    assert [world.namespace.shards[key].executor for key in ("imported", "older")] == ["e1", None]
