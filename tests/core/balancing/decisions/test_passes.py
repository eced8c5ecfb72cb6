"""Incremental balancing passes: their input, their slices, and state changes between slices.

A pass first collects the planner's input, then plans, one slice per controller step. While slices
remain, a step returns no commands and asks to be woken at once.

`LargeNamespace` has a controller whose pass is due at `PASS_AT`, and 6,000 shards whose loads were
reported 2 s before. They are dealt out to e1, e1, e2 and e3 in turn, so e1 has half of them: "0"
and "1" are on e1, "2" is on e2, and "3" is on e3.
"""

from dataclasses import replace
from typing import NamedTuple

import pytest

from coordinator.core import commands
from coordinator.core.balancing.decisions.passes import SLICE_WORK
from coordinator.core.balancing.decisions.planner_input import build_planner_input
from coordinator.core.controller.controller import Step
from coordinator.core.failures.health.retries import Standing
from coordinator.core.model.shard import Cause
from coordinator.core.placement.fleet_summary import build_fleet
from coordinator.core.planner import (
    Incremental,
    PlanOptions,
    PlanShard,
    ShardHold,
    plan_incrementally,
    plan_pass,
    run_to_completion,
)
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.loads.totals import ExecutorTotals
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    assign_shards,
    namespace_of,
    start_handoff,
    state_without_executors,
)
from tests.core.command_builders import AT_MS, NS
from tests.core.controller.large_namespace import PASS_AT, LargeNamespace

pytestmark = pytest.mark.long


def expire_and_remove(state: ClusterState, executor: str) -> None:
    """Expire an executor and complete its removal."""
    apply_ok(state, cmd.close_incarnation(executor))
    while executor in namespace_of(state).executors:
        apply_ok(state, cmd.continue_removal(executor))


class Move(NamedTuple):
    key: str
    target: str


def moves_of(step: Step) -> list[Move]:
    starts = [command for command in step.commands if isinstance(command, commands.StartHandoffs)]
    return [Move(move.key, move.target) for start in starts for move in start.moves]


def planner_input_of(large: LargeNamespace):
    """The input for a pass. Its `holdings` has each executor's shards, and the limits on moves."""
    return run_to_completion(build_planner_input(large.namespace, large.soft, PASS_AT))


def test_a_large_pass_takes_several_steps_with_immediate_wakeups() -> None:
    large = LargeNamespace()
    first = large.step()
    assert (first.commands, first.wake_at) == ((), PASS_AT)
    assert large.soft.balancer.running_pass is not None
    last = large.finish_pass()
    assert large.step_count > 2
    assert len(moves_of(last)) == 8  # the policy's `max_in_flight`
    assert large.soft.balancer.running_pass is None
    assert large.soft.balancer.last_pass is not None


def test_a_sliced_plan_equals_the_unsliced_plan() -> None:
    first, other = LargeNamespace(), LargeNamespace()
    step = first.finish_pass()
    planner_input = planner_input_of(other)
    # The options that follow from the policy. Planning starts at a load gap of 20 % of the mean and
    # stops at 10 %, or after 8 moves.
    options = PlanOptions(start_gap=0.2, stop_gap=0.1, budget=8, per_executor=8)
    plan = plan_pass(planner_input.executors, planner_input.holdings, options)
    assert moves_of(step) == [(move.key, move.target) for move in plan.moves]


def test_slice_size_is_bounded() -> None:
    """An incremental computation is a generator that yields the work done in each slice."""
    large = LargeNamespace()
    computations: list[Incremental[object]] = [
        build_planner_input(large.namespace, large.soft, PASS_AT)
    ]
    planner_input = planner_input_of(large)
    for budget in (0, 8, 200):
        # Tiny load gaps count, so that the planner has much to do. `budget` limits its moves.
        options = PlanOptions(start_gap=0.01, stop_gap=0.005, budget=budget)
        computations.append(
            plan_incrementally(planner_input.executors, planner_input.holdings, options)
        )
    for work_per_slice in computations:
        # SLICE_WORK is the aim. The largest slice handles all shards of e1, which has half of them.
        assert max(work_per_slice) <= 5 * SLICE_WORK


@pytest.mark.parametrize("steps_before_loss", [0, 1, 2, 3, 4])
def test_a_lost_executors_shards_are_reassigned_and_left_out_of_the_running_pass(
    steps_before_loss: int,
) -> None:
    large = LargeNamespace()
    for _ in range(steps_before_loss):
        large.step()
    lost_keys = set(large.namespace.owned("e1"))
    expire_and_remove(large.state, "e1")
    # Moves that the pass had already planned for these shards must be dropped.
    for _ in range(200):
        step = large.step()
        assert not {key for key, _ in moves_of(step)} & lost_keys
        for command in step.commands:
            apply_ok(large.state, command)
        has_pass_ended = large.soft.balancer.last_pass is not None
        unassigned_shards = large.namespace.placeable
        if has_pass_ended and not unassigned_shards:
            break
    assert large.soft.balancer.running_pass is None
    assert not large.namespace.placeable


def test_shards_changed_during_a_pass_are_left_out_of_the_plan() -> None:
    undisturbed = LargeNamespace()
    pinned, parked, moved, *unchanged = moves_of(undisturbed.finish_pass())
    large = LargeNamespace()
    for _ in range(undisturbed.step_count - 1):  # all but the last slice; the input is complete
        large.step()
    assert large.soft.balancer.running_pass is not None
    apply_ok(large.state, cmd.pin(pinned.key, "e1"))
    apply_ok(large.state, cmd.park(parked.key))
    start_handoff(large.state, moved.key, target="e3", cause=Cause.OPERATOR)
    last = large.finish_pass()
    assert moves_of(last) == unchanged


def test_a_pause_that_comes_during_a_pass_ends_it_without_a_move() -> None:
    large = LargeNamespace()
    large.step()
    apply_ok(large.state, commands.PauseBalancer(namespace=NS, reason="", by="", at_ms=0))
    step = large.finish_pass()
    assert step.commands == ()
    assert large.soft.balancer.last_pass is not None
    assert large.soft.balancer.last_pass.skipped == "paused"


def test_a_pause_during_collection_keeps_the_requested_rebalance() -> None:
    large = LargeNamespace(shards=12_000)  # reading them takes more than one slice
    large.soft.balancer.request_rebalance(large.soft.balancer.next_pass_at)
    while large.soft.balancer.running_pass is None:
        large.step()
    apply_ok(large.state, commands.PauseBalancer(namespace=NS, reason="", by="", at_ms=0))
    assert large.finish_pass().commands == ()
    assert large.soft.balancer.urgency.trigger == "operator"


def test_an_executor_that_changes_during_collection_is_reread() -> None:
    large = LargeNamespace()
    collecting = build_planner_input(large.namespace, large.soft, PASS_AT)
    for _ in range(3):
        next(collecting)
    start_handoff(large.state, "1", target="e3")
    apply_ok(large.state, cmd.join("e4"))
    expire_and_remove(large.state, "e2")
    planner_input = run_to_completion(collecting)
    # The input lists the shards as they are after those changes, with the moving "1" at its target.
    keys = [key for shards in planner_input.holdings.by_executor.values() for key in shards.keys]
    assert sorted(keys) == sorted([*large.namespace.owned("e1"), *large.namespace.owned("e3")])
    assert "1" in planner_input.holdings.by_executor["e3"].keys
    assert planner_input.holdings.holds["1"] is ShardHold.IN_FLIGHT
    assert [executor.name for executor in planner_input.executors] == ["e1", "e3", "e4"]


def test_balancing_avoids_executors_where_a_shard_failed_to_start() -> None:
    key, target = moves_of(LargeNamespace().finish_pass())[0]
    # In an identical namespace, that shard has failed to start on that target, which bans it there.
    large = LargeNamespace()
    failed = large.namespace.shards[key].replace(cause=Cause.FAILED, previous=target)
    large.soft.failures.record_failure(failed, open_names=["e1", "e2", "e3"], now=PASS_AT)
    # The ban remains although the shard runs again on e1, under a later epoch.
    large.soft.failures.record_started(failed.epoch + 1)
    large.soft.failures[key].standing = Standing.WORKS
    moves = moves_of(large.finish_pass())
    assert moves
    assert (key, target) not in moves
    planner_input = planner_input_of(large)
    assert planner_input.holdings.bans == {key: frozenset({target})}
    load, no_hold, banned = 1.0, None, frozenset({target})
    assert planner_input.holdings.shard(key, load) == PlanShard(key, load, no_hold, banned)


def test_the_fleet_totals_follow_handoffs_and_removals() -> None:
    """`build_fleet` returns the total load and the shard count of each executor."""
    large = LargeNamespace()
    before = build_fleet(large.namespace, large.soft, PASS_AT)
    assert build_fleet(large.namespace, large.soft, PASS_AT) == before
    moving = next(iter(large.namespace.owned("e1")))
    load = large.soft.loads.smoothed(moving)
    assert load is not None
    # A moving shard counts toward its target.
    start_handoff(large.state, moving, target="e2")
    during = build_fleet(large.namespace, large.soft, PASS_AT)
    assert during.counts["e1"] == before.counts["e1"] - 1
    assert during.loads["e2"] == pytest.approx(before.loads["e2"] + load)
    # The handoff counts for both e1 and e2.
    assert {executor.name: executor.in_flight for executor in during.executors} == {
        "e1": 1,
        "e2": 1,
        "e3": 0,
    }
    # Repeated loads, and the load of an unknown shard, change no total.
    large.record_heartbeats(PASS_AT + 1, sequence=2)
    large.soft.loads.restore([("unknown-shard", load, 0.5)], PASS_AT + 1)  # key, load and weight
    after = build_fleet(large.namespace, large.soft, PASS_AT + 1)
    assert after.loads == pytest.approx(during.loads)
    # A removed executor has no totals.
    expire_and_remove(large.state, "e3")
    assert build_fleet(large.namespace, large.soft, PASS_AT + 1).counts.keys() == {"e1", "e2"}


def test_a_required_move_runs_between_two_slices() -> None:
    large = LargeNamespace()
    large.step()
    apply_ok(large.state, cmd.drain("e2"))
    steps = (large.step().commands for _ in range(5))  # the first ones sort its shards
    starts = next(filter(None, steps))
    assert {move.cause for start in starts for move in start.moves} == {Cause.DRAIN}
    assert large.soft.balancer.running_pass is not None


def test_a_claim_window_ends_the_pass_without_an_immediate_wakeup() -> None:
    large = LargeNamespace()
    large.step()
    # Open a claim window by copying one from a new namespace.
    window = state_without_executors(shards=1, is_recovering=True)
    large.namespace.info = replace(large.namespace.info, window=namespace_of(window).info.window)
    large.namespace.revision += 1
    assert large.namespace.info.window is not None
    assert large.step().wake_at > PASS_AT
    assert large.soft.balancer.running_pass is None


def test_stale_loads_skip_the_pass_after_collection() -> None:
    large = LargeNamespace()
    now = PASS_AT + 20  # the leases are renewed, but the last loads are 22 s old
    for name in large.namespace.executors:
        large.soft.leases.renew(name, cmd.first_incarnation(name), ttl_s=60.0, received_at=now)
    # Soon after a join, the pass would be an urgent one, which runs even on stale loads.
    an_hour_after_the_joins_ms = AT_MS + 3_600_000
    steps = [large.controller.step(large.state, now, an_hour_after_the_joins_ms) for _ in range(50)]
    assert all(step.commands == () for step in steps)
    assert large.soft.balancer.last_pass is not None
    assert large.soft.balancer.last_pass.skipped == "stale_data"


def test_an_executor_removed_during_collection_is_omitted_with_its_unmeasured_shard() -> None:
    large = LargeNamespace()
    large.soft.loads.forget("1")  # a shard of e1
    collecting = build_planner_input(large.namespace, large.soft, PASS_AT)
    next(collecting)
    expire_and_remove(large.state, "e1")
    planner_input = run_to_completion(collecting)
    assert "e1" not in planner_input.holdings.by_executor
    assert [executor.name for executor in planner_input.executors] == ["e2", "e3"]
    assert planner_input.holdings.holds == {}


def test_unmeasured_shards_count_as_the_mean_load_and_may_not_move() -> None:
    large = LargeNamespace()
    large.soft.loads.forget("2")  # a shard of e2
    planner_input = planner_input_of(large)
    shards_of_e2 = planner_input.holdings.by_executor["e2"]
    loads = dict(zip(shards_of_e2.keys, shards_of_e2.loads, strict=True))
    assert loads["2"] == large.soft.loads.mean()
    assert planner_input.holdings.holds == {"2": ShardHold.UNMEASURED}
    # The unmeasured shard is a tiny share of all shards.
    assert 0.0 < planner_input.stale_ratio < 0.001


def test_incremental_totals_match_a_recount() -> None:
    """Totals are kept incrementally, because a recount of a million shards takes 0.2 s."""
    large = LargeNamespace()
    build_fleet(large.namespace, large.soft, PASS_AT)  # starts the running totals
    start_handoff(large.state, "1", target="e2")  # this handoff stays open
    start_handoff(large.state, "2", target="e3", cause=Cause.OPERATOR)
    acknowledge_release(large.state, "2")
    apply_ok(large.state, cmd.park("3"))
    expire_and_remove(large.state, "e3")
    assert assign_shards(large.state, ("7", "e2"), ("11", "e1")).count == 2  # both were on e3
    incremental = build_fleet(large.namespace, large.soft, PASS_AT)
    # Discard the running totals, so that the next call counts from scratch.
    large.soft.totals = ExecutorTotals(large.soft.loads, large.soft.reports.steady)
    recounted = build_fleet(large.namespace, large.soft, PASS_AT)
    assert incremental.counts == recounted.counts
    assert incremental.loads == pytest.approx(recounted.loads)


def test_the_planner_input_reuses_an_executors_report_until_its_shards_change() -> None:
    large = LargeNamespace()
    planner_input = planner_input_of(large)
    report = large.soft.loads.last_report("e1")
    assert report is not None
    assert planner_input.holdings.by_executor["e1"].keys is report.keys
    assert sorted(report.keys) == sorted(large.namespace.owned("e1"))
    # `means` are the smoothed loads of the report's shards.
    assert list(report.means) == large.soft.loads.loads_of(report.keys)
    start_handoff(large.state, "1", target="e2")
    planner_input = planner_input_of(large)
    assert planner_input.holdings.by_executor["e1"].keys is not report.keys
    assert "1" in planner_input.holdings.by_executor["e2"].keys
