"""Workers that cannot use their store, on the real controller in virtual time."""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.model.pools import Pool
from coordinator.core.model.types import TargetKind
from coordinator.core.queries.shard_health import Health, executor_health, health_of
from tests.core import command_builders as cmd
from tests.core.controller_world import NO_BALANCING, World, fast_balancing_policy
from tests.core.failures.decisions.cut_off_worlds import (
    A,
    B,
    C,
    block,
    cut_off,
    ever_cordoned,
    set_failing,
    set_working,
    stored_world,
)
from tests.core.placement.pools_and_ceilings import hold_messages, reason_for_staying


def set_idle(world: World, names) -> None:
    """The workers make no more calls, so they notice no outage."""
    since = world.now
    for name in names:
        world.executors[name].report_store = lambda now: {"store_worked_s": now - since}


@pytest.mark.parametrize("failing", [["c0"], C, B + C])
def test_workers_without_their_store_are_emptied_and_return_after_the_repair(failing):
    world = stored_world()
    set_failing(world, failing)
    assert not ever_cordoned(world.run_for(seconds=14))
    assert cut_off(world.run_for(seconds=8)) == failing
    assert set(world.owners.values()).isdisjoint(failing)
    assert "cut off from its store" in world.started_handoffs()[0].note
    assert ever_cordoned(world.run_for(seconds=60)) == failing
    set_working(world, failing)
    assert not world.run_for(seconds=20).namespace.cordons
    assert hold_messages(world).keys().isdisjoint({"store_failing", "returning"})


def test_the_warning_names_the_workers_and_the_error():
    world = stored_world()
    set_failing(world, C)
    assert "store_failing" not in hold_messages(world.run_for(seconds=8))
    messages = hold_messages(world.run_for(seconds=14))
    assert messages["store_failing"].startswith("2 of 6 workers cannot use their store: c0, c1.")
    assert "'connection refused'. Cut off" in messages["store_failing"]
    assert "returning" not in messages


def test_nothing_moves_in_an_outage_whose_start_and_end_the_workers_notice_apart():
    world = stored_world()
    set_failing(world, A)
    set_failing(world.run_for(seconds=10), B + C)
    assert "6 of 6 workers" in hold_messages(world.run_for(seconds=60))["store_failing"]
    set_working(world, B + C)
    set_working(world.run_for(seconds=10), A)
    assert not ever_cordoned(world.run_for(seconds=30))
    assert not world.started_handoffs()


def test_balancing_waits_for_the_end_of_an_outage():
    world = stored_world(names=A, policy=fast_balancing_policy())
    set_failing(world, A)
    since = world.run_for(seconds=3).now
    world.add_executor("b0").unreachable_since = {}
    set_failing(world, ["b0"], has_worked=False)
    assert not world.run_for(seconds=60).started_handoffs(since)
    set_working(world, world.executors)
    world.run_until(lambda w: bool(w.keys_owned_by("b0")), within_s=60)


def test_balancing_continues_beside_a_worker_that_is_cut_off():
    world = stored_world(names=A, policy=fast_balancing_policy())
    set_failing(world, ["a1"])
    assert cut_off(world.run_for(seconds=22)) == ["a1"]
    world.add_executor("b0")
    world.run_until(lambda w: bool(w.keys_owned_by("b0")), within_s=60)


def test_an_idle_worker_is_no_proof_that_the_store_works():
    world = stored_world()
    set_idle(world, A + B)
    set_failing(world, C)
    assert not ever_cordoned(world.run_for(seconds=60))


def test_a_worker_whose_store_never_worked_is_cut_off_at_once():
    world = stored_world()
    set_failing(world, ["c0"], has_worked=False)
    assert cut_off(world.run_for(seconds=6)) == ["c0"]
    assert "c0" in hold_messages(world)["store_failing"]


def test_a_worker_that_started_in_an_outage_is_not_cut_off_at_its_end():
    world = stored_world()
    set_failing(world, A + B)
    set_failing(world, C, has_worked=False)
    set_working(world.run_for(seconds=30), A + B)
    set_working(world.run_for(seconds=10), C)
    assert not ever_cordoned(world.run_for(seconds=10))


@pytest.mark.parametrize("has_election", [False, True])
def test_a_shard_with_unsaved_changes_stays(has_election):
    world = stored_world()
    key = world.keys_owned_by("c0")[0]
    world.executors["c0"].working = {key}
    set_failing(world, C, has_unsaved=True)
    world.run_for(seconds=22)
    if has_election:
        world.lose_leader()
        world.run_for(seconds=2).elect_leader()
    assert world.run_for(seconds=60).keys_owned_by("c0") == [key]
    assert "may have unsaved changes" in reason_for_staying(world, key)
    assert not world.leader_commands(commands.EndCordon)
    assert key not in {move.key for move in world.started_handoffs()}
    set_working(world, C)
    world.run_for(seconds=5).executors["c0"].working = set()
    assert world.run_for(seconds=30).owners[key] == "c0"


def test_a_move_waits_for_other_work_but_is_withdrawn_once_a_change_is_unsaved():
    world = stored_world()
    key = world.keys_owned_by("c0")[0]
    world.executors["c0"].working = {key}
    set_failing(world, C)
    assert world.run_for(seconds=30).namespace.shards[key].target is not None
    set_failing(world, C, has_unsaved=True)
    assert world.run_for(seconds=5).namespace.shards[key].target is None
    assert world.owners[key] == "c0"


def test_a_worker_returns_when_the_store_fails_for_the_others_too():
    world = stored_world()
    set_failing(world, C)
    set_failing(world.run_for(seconds=22), A + B)
    assert not world.run_for(seconds=20).namespace.cordons


def test_only_workers_that_could_take_the_shards_are_compared():
    pool = Pool(name="gpu", zones=("c",), keys=("0", "1"))
    world = stored_world(policy=replace(NO_BALANCING, pools=(pool,)))
    world.apply_command(cmd.drain("a", TargetKind.HOST))
    set_failing(world, B + C)
    assert not ever_cordoned(world.run_for(seconds=40))


def test_a_worker_that_is_also_unreachable_stays_cut_off_after_its_store_is_repaired():
    world = stored_world()
    set_failing(world, C)
    block(world.run_for(seconds=22), A + B, C)
    set_working(world.run_for(seconds=18), C)
    assert cut_off(world.run_for(seconds=40)) == C == ever_cordoned(world)


@pytest.mark.parametrize(("has_unsaved", "probes"), [(False, 1), (True, 0)])
def test_an_empty_executor_gets_one_shard_to_test_its_store(has_unsaved, probes):
    world = World(executors=1).run_until_settled()
    world.executors["e1"].unreachable_since = {}  # makes it report its traffic
    set_failing(world, ["e1"], has_unsaved=has_unsaved)
    world.run_for(seconds=3).add_executor("spare")
    assert world.run_for(seconds=40).shard_counts["spare"] == probes


def test_the_shards_of_a_worker_without_its_store_are_failing():
    world = stored_world()
    set_failing(world, ["c0"])
    namespace, soft, keys = world.run_for(3).namespace, world.soft_state, world.keys_owned_by("c0")
    assert executor_health(namespace, soft, "c0", world.now) == {Health.FAILING: len(keys)}
    assert health_of(namespace, soft, namespace.shards[keys[0]], world.now) is Health.FAILING
