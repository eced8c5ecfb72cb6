"""A drain's result says what has become of its shards. e1, which is drained, has four of them."""

from dataclasses import replace

import pytest

from coordinator.api.admin.host_waits import final_result
from coordinator.core import commands
from coordinator.core.drains.decisions.pace import failing_in_flight
from coordinator.core.model.events import StopFailure
from coordinator.core.model.reports import TrafficReport
from coordinator.core.model.types import CloseCause, NamespaceKind, TargetKind
from coordinator.core.planner import run_to_completion
from coordinator.core.queries.blocked_shards import BlockedShards
from coordinator.core.queries.drains import drain_results
from coordinator.core.rules.drain_results import DRAINS_PER_SHARD_MAX
from coordinator.core.tracking.intake import record_heartbeat
from coordinator.store.codec import encode_snapshot, read_snapshot
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_with
from tests.core.drains.worlds import (
    REPORTS,
    TimedWorld,
    begin_drain,
    break_shards,
    drain_holds,
    drainable_world,
    read_results,
    repair,
    result_of,
)
from tests.core.heartbeats import build_heartbeat, reported_epochs


@pytest.fixture
def world():
    return drainable_world()


def results_during(world, seconds):
    return {result_of(world.run_for(0.1)).result for _ in range(10 * seconds)}


def final(world):
    return final_result(result_of(world), world.wall_ms)


def report_now(world, **fields):
    for name in ("e2", "e3"):
        heartbeat = build_heartbeat(
            name,
            incarnation=world.executors[name].incarnation,
            received_at=world.now,
            **{"shards": reported_epochs(world.namespace.owned(name))} | fields,
        )
        record_heartbeat(world.namespace, world.soft_state, heartbeat)


def test_a_healthy_drain_is_ok_within_two_heartbeats(world):
    assert result_of(begin_drain(world)).result == "pending"
    world.run_until(lambda w: result_of(w).is_drained, within_s=1)
    assert (result_of(world).result, result_of(world).starting) == ("starting", 4)
    world.run_until(lambda w: final(w) == "ok", within_s=4.3)


def test_neither_early_reports_nor_an_unread_list_confirm_a_start(world):
    begin_drain(world).run_until(lambda w: result_of(w).is_drained, within_s=1)
    for _ in range(3):
        world.now += 0.2
        report_now(world)
    world.now += 2
    report_now(world, shards=None, is_list_unread=True)
    assert result_of(world).starting == 4
    report_now(world)
    assert result_of(world).result == "ok"


def test_slow_starts_are_no_failure(world):
    for name in ("e2", "e3"):
        world.executors[name].starts_slowly = {*world.keys_owned_by("e1")}
    assert results_during(begin_drain(world).run_for(1), 50) == {"starting"}
    assert (final(world), final(world.run_for(11))) == ("pending", "ok")


@pytest.mark.parametrize("how", ["task", "start", "job", "slow_task"])
def test_failing_shards_count_through_a_restart_of_the_leader_until_they_work(world, how):
    break_shards(world, world.keys_owned_by("e1"), "e2", "e3", how=how)
    begin_drain(world).run_for(5)
    assert (result_of(world).failing, final(world)) == (4, "pending")
    world.state = run_to_completion(read_snapshot(encode_snapshot(world.state.image())))
    world.lose_leader()
    assert result_of(world).failing == 4
    world.elect_leader()
    assert results_during(world, 30) == {"failing"}
    assert final(world) == "failing"
    repair(world)
    world.run_until(lambda w: final(w) == "ok", within_s=60)
    assert not world.run_for(2).namespace.failure_marks


def test_a_new_leader_confirms_nothing_before_it_has_reports(world):
    begin_drain(world).run_for(70).elect_leader()
    assert final(world) == "pending"
    assert "failing" not in results_during(world, 5)
    assert result_of(world).result == "ok"


@pytest.mark.parametrize("is_leader_new", [False, True])
@pytest.mark.parametrize("how", ["task", "job", "interruption"])
def test_a_shard_that_failed_before_its_move_does_not_count(world, how, is_leader_new):
    break_shards(world, world.keys_owned_by("e1")[:1], "e1", "e2", "e3", how=how)
    world.run_for(3)
    if is_leader_new:
        world.elect_leader()
    assert "failing" not in results_during(begin_drain(world), 10)
    assert result_of(world).result == "ok"


@pytest.mark.parametrize(
    ("before", "after"), [("task", "task"), ("interruption", "task"), (None, "interruption")]
)
def test_earlier_failures_hide_no_new_harm(world, before, after):
    keys = world.keys_owned_by("e1")
    if before:
        break_shards(world, keys, "e1", how=before)
    if before == "task":
        repair(world.run_for(3))
    break_shards(world, keys, "e2", "e3", how=after)
    assert result_of(begin_drain(world.run_for(3)).run_for(6)).failing == 4


@pytest.mark.parametrize(("has_started", "failing"), [(False, 0), (True, 1)])
def test_a_failed_start_under_an_earlier_leader_holds_until_a_start(world, has_started, failing):
    key = world.keys_owned_by("e2")[0]
    break_shards(world, [key], "e2", "e3", how="start")
    world.executors["e1"].starts_slowly = set() if has_started else {key}
    world.apply_command(cmd.move_shard(key, "e3"))
    world.run_for(5).elect_leader()
    assert world.owners[key] == "e1"
    assert result_of(begin_drain(world).run_for(10)).failing == failing


def test_a_slow_failure_is_not_cured_by_another_move(world):
    key = world.keys_owned_by("e1")[0]
    break_shards(world, [key], "e2", "e3", how="slow_task")
    begin_drain(world).run_for(15)
    repair(world)  # the next attempt has not failed yet
    world.apply_command(cmd.move_shard(key, "e2" if world.owners[key] == "e3" else "e3"))
    assert results_during(world, 25) == {"failing"}
    assert final(world.run_for(10)) == "ok"


@pytest.mark.heavy
@pytest.mark.parametrize("fault", ["silence", "store", "task"])
def test_the_numbers_stay_current_after_the_drain(world, fault):
    assert final(begin_drain(world).run_for(400)) == "ok"
    if fault == "silence":
        world.partition("e2", "e3")
        world.run_for(6)
    elif fault == "store":
        report_now(world, traffic=TrafficReport(store_failing_s=5.0))
    else:
        break_shards(world, world.owners, "e2", "e3")
        world.run_for(4)
    assert (result_of(world).failing, final(world)) == (4, "failing")


def test_a_shard_that_an_operator_parks_no_longer_counts(world):
    key = world.keys_owned_by("e1")[0]
    break_shards(world, [key], "e2", "e3")
    begin_drain(world).run_for(6).apply_command(cmd.park(key, note="broken"))
    assert result_of(world.run_for(1)).result == "ok"


def test_shards_that_wait_for_a_restarting_owner_are_starting(world):
    begin_drain(world).run_for(6).apply_command(cmd.announce_leaving("e2", back_within_s=30))
    world.apply_command(cmd.close_incarnation("e2", cause=CloseCause.LEFT, reserve_s=30))
    assert (result_of(world).starting, result_of(world).failing) == (2, 0)


def test_a_failure_that_ends_before_its_mark_keeps_no_shard_in_flight(world):
    failing = dict.fromkeys(world.keys_owned_by("e1"), REPORTS["task"])
    begin_drain(world).run_for(6)
    for report, count in ((failing, 4), ({}, 0)):
        report_now(world, failing=report)
        assert len(failing_in_flight(world.namespace, world.soft_state, world.wall_ms)) == count


def test_a_deleted_shard_gets_no_record(world):
    fields = {"failing": (("gone", 0.0),), "recovered": (), "interrupted": (("gone", True),)}
    begin_drain(world).apply_command(commands.MarkFailures(namespace=cmd.NS, at_ms=0, **fields))
    assert world.namespace.failure_marks == world.namespace.drained == {}


def test_a_shard_counts_for_each_drain_that_moved_it(world):
    break_shards(world, world.owners, "e3")
    world.apply_command(cmd.cordon("e3"))
    begin_drain(world).run_for(1).apply_command(cmd.uncordon("e3"))
    begin_drain(world, "e2").run_for(5)
    assert [one.failing for one in run_to_completion(read_results(world))] == [4, 8]


def test_the_records_are_bounded_and_end_with_the_last_drain(world):
    begin_drain(world, "e3")
    for name in ["e1", "e2"] * DRAINS_PER_SHARD_MAX:
        begin_drain(world, name).run_for(1).apply_command(cmd.undrain(name))
    assert {len(one.moved_by) for one in world.namespace.drained.values()} == {DRAINS_PER_SHARD_MAX}
    world.apply_command(cmd.undrain("e3"))
    assert not world.namespace.drained


def test_a_drain_that_ends_during_the_read_is_no_success(world):
    break_shards(world, world.keys_owned_by("e1"), "e2", "e3")
    steps = read_results(begin_drain(world).run_for(5))
    next(steps)
    world.apply_command(cmd.undrain("e1"))
    assert run_to_completion(steps)[0].result == "pending"


def test_a_drain_from_before_format_6_has_no_result(world):
    world.apply_command(cmd.drain("e1"))
    assert final(world.run_for(6)) == "unknown"


def test_a_claim_window_without_executors_delays_a_result_only_for_a_lease(monkeypatch):
    monkeypatch.setattr(
        "coordinator.core.ownership.decisions.claim_window.was_restored", lambda _: True
    )
    world = TimedWorld(executors=0, is_recovering=True)
    world.apply_command(cmd.drain_with_result("h1", TargetKind.HOST))
    assert (final(world.run_for(9)), final(world.run_for(3))) == ("pending", "ok")
    world.add_executor("e1")
    assert final(world.run_for(3)) == "pending"


def failed_stop(key):
    stops = (commands.FailedStop(key, 1, StopFailure.ERROR, "disk full"),)
    return commands.RecordFailedStops(namespace=cmd.NS, executor="e1", stops=stops, at_ms=cmd.AT_MS)


EXPIRED = cmd.close_incarnation("e1", cause=CloseCause.EXPIRED)
LEFT = cmd.close_incarnation("e1", cause=CloseCause.LEFT)
RESTARTED = replace(cmd.join("e1", host="e1", zone="e1"), incarnation="2", predecessor_dead="e1-1")


def lost_after(drain, history):
    state = state_with(executors=0, shards=0, kind=NamespaceKind.OPEN)
    setup = [cmd.join("e1", host="e1", zone="e1"), cmd.declare_shards("a", "b")]
    for command in (*setup, cmd.assign_shards(("a", "e1"), ("b", "e1")), drain, *history):
        apply_ok(state, command)
    namespace = namespace_of(state)
    steps = drain_results(namespace, None, [*namespace.drains.values()], 0.0, cmd.AT_MS)
    return run_to_completion(steps)[0].lost


@pytest.mark.parametrize("kind", TargetKind)
@pytest.mark.parametrize(
    ("history", "lost"),
    [
        ([LEFT], 0),
        ([EXPIRED], 2),
        ([RESTARTED], 2),
        ([failed_stop("a"), failed_stop("a")], 1),
        ([failed_stop("a"), EXPIRED], 2),
        ([failed_stop("deleted")], 1),
        ([LEFT, failed_stop("a")], 1),
        ([LEFT, replace(failed_stop("a"), executor="other")], 0),
    ],
)
def test_each_shard_whose_state_may_be_lost_counts_once(kind, history, lost):
    assert lost_after(cmd.drain_with_result("e1", kind), history) == lost


@pytest.mark.parametrize("kind", TargetKind)
def test_a_drain_from_before_format_6_finds_its_losses_in_the_events(kind):
    assert lost_after(cmd.drain("e1", kind), [failed_stop("a")]) == 1


def test_a_stop_that_outlasts_its_lease_is_a_loss(world):
    world.executors["e1"].hangs_stopping = {world.keys_owned_by("e1")[0]}
    assert final(begin_drain(world).run_for(50)) == "lost"


@pytest.mark.parametrize(
    ("reason", "count"), [("pinned", 1), ("release_overdue", 1), ("no_room", 2), ("no_target", 4)]
)
def test_a_blocked_drain_is_a_hold_that_fails_no_check(reason, count):
    world = drainable_world(max_shards_per_executor=5 if reason == "no_room" else None)
    key = world.keys_owned_by("e1")[0]
    if reason == "pinned":
        world.apply_command(cmd.pin(key, "e1"))
    elif reason == "release_overdue":
        world.executors["e1"].hangs_stopping = {key}
    elif reason == "no_target":
        world.apply_command(cmd.cordon("e2"))
        world.apply_command(cmd.cordon("e3"))
    assert bool(drain_holds(begin_drain(world).run_for(0.1))) == (reason == "no_target")
    hold = drain_holds(world.run_for(33))["drain_blocked"]
    assert hold.message == f"The drain of executor e1 ({reason}) is blocked."
    assert not hold.needs_attention
    search = BlockedShards(world.namespace, world.soft_state).find(
        [world.namespace.executors["e1"]]
    )
    assert run_to_completion(search) == (count, [(k, reason) for k in world.keys_owned_by("e1")])


def restart_e2(world):
    world.apply_command(cmd.announce_leaving("e2", back_within_s=30))
    world.apply_command(cmd.close_incarnation("e2", cause=CloseCause.LEFT, reserve_s=30))


@pytest.mark.parametrize(
    ("after_s", "disturb"),
    [
        (6, lambda world, _: begin_drain(world, "e2")),
        (120, lambda world, _: begin_drain(world, "e2")),
        (6, lambda world, key: world.apply_command(cmd.move_shard(key, "e3"))),
        (120, lambda world, _: restart_e2(world)),
        (120, lambda world, _: world.elect_leader()),
    ],
    ids=["drain", "late_drain", "move", "restart", "election"],
)
def test_a_finished_drain_does_not_await_later_starts(world, after_s, disturb):
    moved = {*world.keys_owned_by("e1")}
    begin_drain(world).run_for(after_s).stop_and_leave("e1")
    assert result_of(world).result == "ok"
    disturb(world, min(moved.intersection(world.keys_owned_by("e2"))))
    assert results_during(world, 6) - {"pending"} == {"ok"}


def test_a_shard_that_has_not_run_since_its_move_is_awaited_at_its_next_owner_too(world):
    for name in ("e2", "e3"):
        world.executors[name].starts_slowly = {*world.keys_owned_by("e1")}
    begin_drain(begin_drain(world).run_for(6), "e2")
    assert results_during(world, 6) == {"starting"}
    assert result_of(world).starting == 4


def test_a_second_drain_awaits_the_shards_that_ran_after_the_first(world):
    moved = {*world.keys_owned_by("e1")}
    begin_drain(world).run_for(6).executors["e3"].starts_slowly = moved
    first, second = run_to_completion(read_results(begin_drain(world, "e2").run_for(10)))
    assert (first.starting, second.starting) == (0, 2)
    world.apply_command(cmd.undrain("e1"))
    world.apply_command(cmd.undrain("e2"))
    assert not world.run_for(6).soft_state.drained.ran_after
