"""Executors that fail their own health check, on the real controller in virtual time."""

from dataclasses import replace

import pytest

from coordinator.core.failures.trackers.evidence import GRACE_S
from coordinator.core.model.actions import CutOff
from coordinator.core.model.policy import Policy
from coordinator.core.model.pools import Pool
from coordinator.core.model.reports import HealthReport, ProcessSignals
from coordinator.core.model.types import ExecutorStatus, TargetKind
from coordinator.core.queries.failures import error_text
from coordinator.core.queries.shard_health import Health, executor_health
from shard_coordinator.executor.deadlines import HEALTH_GRACE_S
from tests.core import command_builders as cmd
from tests.core.controller_world import NO_BALANCING, World, fast_balancing_policy
from tests.core.failures.decisions.checked_worlds import (
    ALL,
    checked_world,
    ever_cordoned,
    flap,
    set_failing,
    set_passing,
)
from tests.core.placement.pools_and_ceilings import hold_messages, reason_for_staying


def set_store(world: World, *names: str, fails=False, is_unsaved=False) -> None:
    since = world.now
    for name in names:
        world.executors[name].unreachable_since = {}  # makes it report its traffic
        world.executors[name].report_store = lambda now: {
            "store_worked_s": 1.0,
            "store_failing_s": now - since if fails else None,
            "unsaved_s": now - since if is_unsaved else 0.5,
        }


def add_broken(world: World, *names: str) -> None:
    for name in names:
        world.add_executor(name)
    set_failing(world, *names, has_passed=False)
    world.tick()
    for name in names:  # the kit sends its second heartbeat at once
        world.executors[name].next_heartbeat_at = world.now


def elect(world: World) -> World:
    world.lose_leader()
    world.run_for(seconds=2).elect_leader()
    return world


def cordoned(world: World) -> list[str]:
    return sorted(cordon.target for cordon in world.namespace.cordons.values())


def with_shards(world: World) -> list[str]:
    return sorted(set(filter(None, world.owners.values())))


@pytest.mark.parametrize("has_election", [False, True])
def test_an_unhealthy_executor_is_emptied_and_returns_after_the_repair(has_election):
    world = checked_world()
    set_failing(world, "a0")
    assert not ever_cordoned(world.run_for(seconds=14))
    assert with_shards(world.run_for(seconds=8)) == ["a1", "b0", "b1"]
    assert "cut off for its failing health check" in world.started_handoffs()[0].note
    if has_election:
        elect(world)
    assert cordoned(world.run_for(seconds=30)) == ["a0"] == ever_cordoned(world)
    set_passing(world, "a0")
    assert "a0" in hold_messages(world.run_for(seconds=5))["healthy_again"]
    assert not cordoned(world.run_for(seconds=15))
    assert hold_messages(world).keys().isdisjoint({"unhealthy", "healthy_again"})


def test_operators_see_the_executor_and_its_error_and_no_word_of_a_store():
    world = checked_world()
    set_failing(world, "a0")
    assert "unhealthy" not in hold_messages(world.run_for(seconds=8))
    namespace, soft, keys = world.namespace, world.soft_state, world.keys_owned_by("a0")
    assert executor_health(namespace, soft, "a0", world.now) == {Health.FAILING: 3}
    assert error_text(soft, namespace.shards[keys[0]]) == "the health check fails: disk full"
    assert [soft.health_checks.error(name) for name in ("a0", "a1")] == ["disk full", ""]
    assert "only after 15 s" in hold_messages(world.run_for(seconds=5))["unhealthy"]
    messages = hold_messages(world.run_for(seconds=9))
    assert messages["unhealthy"].startswith("The health check fails on 1 of 4 executors: a0.")
    assert "'disk full'. Cut off" in messages["unhealthy"]
    assert "returning" not in messages
    assert "store" not in str([messages, world.namespace.cordons, world.started_handoffs()])


@pytest.mark.parametrize("names", [["a0"], ALL])
def test_nothing_moves_if_all_are_unhealthy_although_they_notice_it_apart(names):
    world = checked_world(names, fast_balancing_policy())
    set_failing(world, names[0])
    set_failing(world.run_for(seconds=10), *names[1:])
    set_passing(world.run_for(seconds=40), *names[1:])
    set_passing(world.run_for(seconds=10), names[0])
    assert not ever_cordoned(world.run_for(seconds=20))
    assert not world.started_handoffs()


def test_the_kit_and_the_leader_tolerate_a_failing_check_for_the_same_time():
    assert HEALTH_GRACE_S == GRACE_S


def test_a_check_that_passes_now_and_then_moves_nothing():
    world = checked_world()
    for _ in range(4):
        set_failing(world, "a0")
        set_passing(world.run_for(seconds=12), "a0")
        world.run_for(seconds=3)
    assert not ever_cordoned(world)


def test_an_executor_without_a_check_is_no_proof_that_the_fault_is_local():
    world = checked_world(["a0", "b0"])
    world.executors["b0"].report_health = lambda _now: None
    set_failing(world, "a0")
    assert not ever_cordoned(world.run_for(seconds=30))


@pytest.mark.parametrize(("size", "emptied"), [(2, 1), (3, 1), (4, 2), (5, 2)])
def test_at_most_half_of_a_pool_is_emptied_also_after_an_election(size, emptied):
    names = [f"a{number}" for number in range(size)]
    world = checked_world(names)
    set_failing(world, *names[1:])
    elect(world.run_for(seconds=25)).run_for(seconds=30)
    assert len(with_shards(world)) == size - emptied
    assert len(ever_cordoned(world)) == emptied


def test_each_pool_has_its_own_limit():
    pool = Pool(name="gpu", zones=("c",), keys=("0", "1", "2"))
    world = checked_world([*ALL, "c0", "c1", "c2"], replace(NO_BALANCING, pools=(pool,)))
    set_failing(world, "a0", "c0", "c1")
    assert cordoned(world.run_for(seconds=25)) == ["a0", "c0"]


def test_an_executor_returns_early_if_the_pool_shrinks_below_twice_the_emptied():
    world = checked_world()
    set_failing(world, "a0", "a1")
    world.run_for(seconds=25).crash("b0")
    assert cordoned(world.run_for(seconds=7)) == ["a0", "a1"]  # it may only be late
    assert cordoned(world.run_for(seconds=8)) == ["a0"]


def test_the_end_of_a_wide_fault_empties_no_further_executor():
    world = checked_world()
    set_failing(world, "a0", "a1", "b0")
    set_passing(world.run_for(seconds=25), "a0", "a1")
    set_passing(world.run_for(seconds=6), "b0")
    assert ever_cordoned(world.run_for(seconds=20)) == ["a0", "a1"]


def test_a_repaired_executor_does_not_wait_out_its_delay_while_the_other_fails():
    world = checked_world(["a0", "b0"])
    set_failing(world, "a0")
    world.run_for(seconds=25).soft_state.cut_off["a0"].delay_s = 256.0
    set_passing(world.run_for(seconds=2), "a0")
    set_failing(world, "b0")
    assert with_shards(world.run_for(seconds=25)) == ["a0"]


def test_a_silent_unhealthy_executor_stays_cut_off_and_is_not_reported_twice():
    world = checked_world()
    set_failing(world, "a0")
    world.run_for(seconds=25).partition("a0")
    assert cordoned(world.run_for(seconds=7)) == ["a0"]
    assert "unhealthy" not in hold_messages(world)
    assert not world.soft_state.verdicts.unhealthy  # its last report is no evidence any more


def test_the_failure_of_an_executor_that_has_left_is_forgotten():
    world = checked_world()
    set_failing(world, "a0", has_passed=False)
    world.run_for(seconds=5).stop_and_leave("a0")
    health = world.run_for(seconds=3).soft_state.health_checks
    assert not health.failing
    assert not health.never_passed


def test_stores_have_no_limit_and_use_up_that_of_checks():
    world = checked_world()
    set_store(world, *ALL)
    set_failing(world, "a0")
    set_store(world.run_for(seconds=25), "a1", "b0", fails=True)
    assert cordoned(world.run_for(seconds=25)) == ["a1", "b0"]
    set_store(world, "a0", fails=True)
    assert with_shards(world.run_for(seconds=25)) == ["b1"]


def test_the_cordon_names_the_check_once_the_store_is_repaired():
    world = checked_world()
    set_store(world, *ALL)
    set_store(world, "a0", fails=True)
    [cordon] = world.run_for(seconds=25).namespace.cordons.values()
    assert cordon.reason == CutOff.NO_STORE
    set_failing(world, "a0")
    set_store(world.run_for(seconds=5), "a0")
    [cordon] = world.run_for(seconds=30).namespace.cordons.values()
    assert cordon.reason == CutOff.UNHEALTHY


@pytest.mark.parametrize("store_fails", [False, True])
def test_a_shard_with_unsaved_changes_stays_until_they_are_saved(store_fails):
    world = checked_world()
    key = world.keys_owned_by("a0")[0]
    world.executors["a0"].working = {key}
    set_store(world, "a0", fails=store_fails, is_unsaved=True)
    set_failing(world, "a0")
    elect(world.run_for(seconds=25))
    assert world.run_for(seconds=20).keys_owned_by("a0") == [key]
    assert "may have unsaved changes" in reason_for_staying(world, key)
    assert key not in {move.key for move in world.started_handoffs()}
    set_store(world, "a0")
    assert world.run_for(seconds=5).namespace.shards[key].target is not None
    set_store(world, "a0", is_unsaved=True)
    assert world.run_for(seconds=8).namespace.shards[key].target is None


def test_a_drain_during_the_fault_gives_the_unhealthy_executor_nothing():
    world = checked_world()
    set_failing(world, "a0")
    world.run_for(seconds=25).apply_command(cmd.drain("b", TargetKind.HOST))
    assert with_shards(world.run_for(seconds=20)) == ["a1"]
    world.apply_command(cmd.drain("a1"))
    assert with_shards(world.run_for(seconds=20)) == ["a0"]


def test_balancing_gives_an_unhealthy_executor_in_service_nothing():
    world = checked_world(["a0", "a1"], fast_balancing_policy())
    set_failing(world, "a0", "a1")
    add_broken(world.run_for(seconds=3), "b0")
    assert not world.run_for(seconds=40).started_handoffs()
    set_passing(world, *world.executors)
    world.run_until(lambda w: bool(w.keys_owned_by("b0")), within_s=30)


def test_a_sick_pool_does_not_keep_the_others_from_filling_a_new_executor():
    pool = Pool(name="gpu", zones=("c",), keys=("0",))
    world = checked_world(["a0", "a1", "c0"], replace(fast_balancing_policy(), pools=(pool,)))
    set_failing(world, "c0")
    world.run_for(seconds=30).add_executor("b0")
    set_passing(world, "b0")
    world.run_until(lambda w: len(w.keys_owned_by("b0")) >= 2, within_s=30)
    assert not ever_cordoned(world)


@pytest.mark.heavy
@pytest.mark.parametrize(("failing_s", "passing_s"), [(4, 4), (12, 4), (4, 12), (12, 40)])
def test_a_flapping_check_attracts_no_shards_until_it_keeps_passing(failing_s, passing_s):
    world = checked_world(policy=fast_balancing_policy(), shards_each=6)
    idle = world.keys_owned_by("a0")
    world.load_of = lambda key: 0.6 if key in idle else 1.0
    flap(world, "a0", failing_s, passing_s, for_s=150)
    assert "a0" not in {move.target for move in world.started_handoffs()}
    assert not ever_cordoned(world)
    world.run_until(lambda w: len(w.keys_owned_by("a0")) > 6, within_s=90)


def test_a_new_executor_is_filled_although_one_call_fails_now_and_then():
    world = checked_world(["a0", "a1"], fast_balancing_policy())
    world.add_executor("b0")
    flap(world, "b0", 3, 27, for_s=60)
    assert len(world.keys_owned_by("b0")) == 2


@pytest.mark.heavy
def test_an_executor_that_has_stopped_flapping_is_filled_like_a_new_one():
    world = checked_world(policy=Policy(), shards_each=20)
    world.add_executor("c0")
    flap(world, "c0", 8, 4, for_s=400)
    assert len(world.keys_owned_by("c0")) < 10
    assert len(world.run_for(seconds=90).keys_owned_by("c0")) >= 15


def test_a_slow_first_pass_does_not_delay_the_filling_of_a_new_executor():
    world = checked_world(["a0", "a1"], fast_balancing_policy())
    add_broken(world, "b0")
    set_passing(world.run_for(seconds=20), "b0")
    world.run_until(lambda w: len(w.keys_owned_by("b0")) == 2, within_s=20)


@pytest.mark.parametrize(("failing_s", "kept"), [(4, 3), (12, 3), (25, 0)])
def test_a_restarted_executor_has_as_much_time_to_pass_as_any_other(failing_s, kept):
    world = checked_world()
    set_failing(world, "a0", has_passed=False)
    set_passing(world.run_for(seconds=failing_s), "a0")
    assert len(world.run_for(seconds=5).keys_owned_by("a0")) == kept


def test_a_backed_off_executor_is_probed_only_once_its_check_passes():
    world = checked_world(["a0", "a1"], fast_balancing_policy())
    world.add_executor("b0").fails_to_start = set(world.owners)
    world.run_until(lambda w: w.soft_state.exclusions.backoffs("b0"), within_s=60)
    world.run_for(seconds=5).executors["b0"].fails_to_start, since = set(), world.now
    flap(world, "b0", 8, 4, for_s=120)
    assert not world.started_handoffs(since)
    world.run_until(lambda w: bool(w.keys_owned_by("b0")), within_s=90)


def test_a_repaired_executor_is_filled_beside_one_that_stays_unhealthy():
    world = checked_world(policy=fast_balancing_policy())
    set_failing(world, "a0", "a1")
    set_passing(world.run_for(seconds=25), "a0")
    world.run_until(lambda w: len(w.keys_owned_by("a0")) == 4, within_s=45)


def loaded_world(capacity: float) -> World:
    """Each executor has three shards with a load of 1."""
    world = checked_world()
    for executor in world.executors.values():
        executor.capacity = capacity
    return world.run_for(seconds=6)


@pytest.mark.parametrize(("capacities", "staying"), [((4.5, 4.5), 0), ((4.5, 4.0), 2)])
def test_only_the_shards_that_fit_into_the_spare_capacity_leave(capacities, staying):
    world = loaded_world(capacities[1])
    world.executors["a1"].capacity = capacities[0]
    set_failing(world, "a0")
    keys = world.run_for(seconds=30).keys_owned_by("a0")
    assert len(keys) == staying
    assert all("has the capacity" in reason_for_staying(world, key) for key in keys)


def test_shards_that_fail_at_once_and_report_no_load_do_not_seem_to_fit():
    world = loaded_world(4.0)
    keys = world.keys_owned_by("a0")
    world.load_of = lambda key: float(key not in keys)
    set_failing(world.run_for(seconds=200), "a0")
    assert world.run_for(seconds=30).keys_owned_by("a0") == keys


def test_the_capacity_of_an_executor_that_fails_too_does_not_count():
    world = loaded_world(4.0)
    world.executors["b0"].capacity = 20.0
    set_failing(world, "a0", "a1", "b0")
    assert cordoned(world.run_for(seconds=30)) == ["a0", "a1"]
    assert not world.started_handoffs()


def test_a_drain_empties_an_unhealthy_executor_beyond_the_spare_capacity():
    world = loaded_world(4.0)
    set_failing(world, "a0")
    world.run_for(seconds=25).apply_command(cmd.drain("a0"))
    assert not world.run_for(seconds=10).keys_owned_by("a0")


def test_default_job_slots_are_no_limit():
    world = loaded_world(4.0)
    for executor in world.executors.values():
        executor.report_process = lambda: ProcessSignals(job_slots=4)
    set_failing(world, "a0")
    assert not world.run_for(seconds=25).keys_owned_by("a0")


@pytest.mark.parametrize("has_election", [False, True])
@pytest.mark.parametrize("old_have_check", [False, True])
def test_any_number_of_executors_that_never_pass_get_no_shards(old_have_check, has_election):
    world = checked_world(["a0", "a1"], fast_balancing_policy())
    for name in () if old_have_check else ("a0", "a1"):
        world.executors[name].report_health = lambda _now: None
    add_broken(world, "b0", "b1", "b2")
    assert "given no shards: b0, b1, b2" in hold_messages(world.run_for(seconds=14))["unhealthy"]
    if has_election:
        elect(world)
    world.executors["a0"].status = ExecutorStatus.LEAVING
    assert with_shards(world.run_for(seconds=30)) == ["a1"]
    assert ever_cordoned(world) == ["b0", "b1", "b2"]


def test_a_new_executor_is_in_service_as_soon_as_it_passes_and_has_no_record():
    world = checked_world()
    world.add_executor("c0").report_health = lambda _now: HealthReport()
    assert cordoned(world.run_for(seconds=4)) == ["c0"]
    assert hold_messages(world).keys().isdisjoint({"unhealthy", "healthy_again", "returning"})
    set_passing(world, "c0")
    assert not cordoned(world.run_for(seconds=2.5))
    set_failing(world, "c0")
    assert world.run_for(seconds=20).soft_state.cut_off["c0"].delay_s == 16.0


def test_a_new_executor_is_cordoned_without_a_wait_for_the_next_verdict():
    world = checked_world()
    world.soft_state.links.next_at = world.now + 60
    add_broken(world, "c0")
    assert cordoned(world.run_for(seconds=2)) == ["c0"]


def test_a_new_leader_keeps_the_cordon_until_it_has_heard_from_the_executor():
    world = checked_world()
    add_broken(world, "c0")
    world.run_for(seconds=5)
    world.executors["c0"].next_heartbeat_at = world.now + 6
    assert cordoned(elect(world).run_for(seconds=3)) == ["c0"]
    assert ever_cordoned(world.run_for(seconds=10)) == ["c0"]


def test_neither_a_failing_nor_an_untried_executor_keeps_shards_from_one_that_never_passed():
    world = checked_world(["a0"])
    set_failing(world, "a0")
    world.run_for(seconds=3).add_executor("b0")
    add_broken(world, "c0")
    assert not ever_cordoned(world.run_for(seconds=10))


def test_executors_that_never_pass_do_not_use_up_the_limit():
    world = checked_world(["a0", "a1"])
    add_broken(world, "b0", "b1")
    set_failing(world, "a0")
    assert with_shards(world.run_for(seconds=25)) == ["a1"]


def test_an_executor_that_never_passed_is_used_if_no_healthy_one_is_left():
    world = checked_world(["a0"])
    add_broken(world, "b0")
    world.run_for(seconds=5).crash("a0")
    assert with_shards(world.run_for(seconds=20)) == ["b0"]


def test_of_executors_that_restart_broken_half_are_emptied_and_none_gets_more():
    world = checked_world()
    set_failing(world, "a0", "a1", "b0", has_passed=False)
    elect(world.run_for(seconds=10)).run_for(seconds=30)
    assert world.shard_counts == {"a0": 0, "a1": 0, "b0": 3, "b1": 9}


def test_a_restart_does_not_lift_the_cordon_before_the_new_process_has_reported():
    world = checked_world()
    add_broken(world, "c0")
    broken = world.run_for(seconds=12).executors["c0"]
    broken.restarts_after_s, broken.proves_predecessor_dead = 0.5, True
    world.crash("c0")
    assert cordoned(world.run_for(seconds=15)) == ["c0"] == ever_cordoned(world)


def test_a_restarted_fleet_waits_for_first_results_before_its_shards_are_placed():
    world = checked_world(["a0", "a1", "a2"])
    for name in list(world.executors):
        world.executors[name].status = ExecutorStatus.LEAVING
    world.run_for(seconds=2.5)
    for name in list(world.executors):
        world.stop_and_leave(name)
    for name in ("b0", "b1"):
        world.add_executor(name).report_health = lambda _now: HealthReport()
    world.run_for(seconds=2.5).add_executor("b2")
    set_passing(world, "b2")
    assert not with_shards(world.run_for(seconds=2.5))
    set_passing(world, "b0", "b1")
    assert world.run_for(seconds=5).shard_counts == {"b0": 3, "b1": 3, "b2": 3}
