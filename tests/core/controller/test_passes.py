"""Incremental balancing passes: slice sizes, and state changes between slices.

A pass first collects the planner's input, then plans, one slice per controller step. While slices
remain, a step returns no commands and asks to be woken at once. The pass is due at `PASS_AT`. The
input's `holdings` lists each executor's shards, `holds` those that may not move, and `bans` the
executors that a shard must avoid.

`LargeNamespace` has executors e1 to e3. Shard n belongs to e2 if n % 4 is 2, to e3 if it is 3, and
otherwise to e1. `start` begins a handoff, and `build_fleet` returns the totals per executor. An
incremental computation is a generator that yields the work done in each slice.

`soft` is what the leader keeps only in memory. Its `balancer.running_pass` is the unfinished pass,
and `last_pass` the latest finished one, whose `skipped` says why it planned nothing. `placeable`
holds the shards that wait for an owner.
"""

from dataclasses import dataclass, field, replace

import pytest

from coordinator.core import commands
from coordinator.core.controller.balancing.passes import SLICE_WORK
from coordinator.core.controller.balancing.planner_input import build_planner_input
from coordinator.core.controller.controller import Controller, Step
from coordinator.core.controller.fleet import build_fleet
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import Placement
from coordinator.core.planner import (
    Incremental,
    PlanOptions,
    PlanShard,
    ShardHold,
    plan_incrementally,
    plan_pass,
    run_to_completion,
)
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.heartbeat import Heartbeat
from coordinator.core.tracking.loads.totals import ExecutorTotals, held_keys, moving_out
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    assign_shards,
    balancer_policy,
    namespace_of,
    start_handoff,
    state_without_executors,
)
from tests.core.command_builders import AT_MS, NS, executor_profile
from tests.core.controller_world import ReportedShard

pytestmark = pytest.mark.long

NOW = 1000.0
PASS_AT = NOW + 20
SHARDS = 6_000
"""Enough shards for a pass of several slices, and few enough to create quickly."""


@dataclass
class LargeNamespace:
    """A few executors with many reported shards, just before a pass is due."""

    executors: int = 3
    shards: int = SHARDS
    state: ClusterState = field(init=False)
    controller: Controller = field(init=False)

    def __post_init__(self) -> None:
        policy = balancer_policy(
            move_budget_ratio=1.0, max_in_flight=8, max_in_flight_per_executor=8
        )
        self.state = state_without_executors(shards=self.shards, policy=policy)
        for number in range(1, self.executors + 1):
            apply_ok(self.state, cmd.join(f"e{number}"))
        # e1 gets twice as many shards as each other executor.
        owner_names = [f"e{max(1, n % (self.executors + 1))}" for n in range(self.shards)]
        for first in range(0, self.shards, 1000):
            chunk = range(first, min(self.shards, first + 1000))
            placements = tuple(Placement(str(n), owner_names[n]) for n in chunk)
            apply_ok(
                self.state,
                commands.AssignShards(
                    namespace=NS, placements=placements, cause=Cause.PLACED, at_ms=AT_MS
                ),
            )
        self.controller = Controller(self.state, NOW)
        self.controller.step(self.state, NOW, AT_MS)
        # `tuning_from` is when the leader has seen enough load reports to balance on them.
        self.soft.balancer.next_pass_at = self.soft.balancer.tuning_from = PASS_AT
        self.record_heartbeats(NOW + 18, sequence=1)

    @property
    def namespace(self) -> NamespaceState:
        return namespace_of(self.state)

    @property
    def soft(self) -> SoftState:
        return self.controller.soft_state(self.namespace, NOW)

    def record_heartbeats(self, now: float, sequence: int) -> None:
        for executor in self.namespace.executors:
            shards = {
                key: ReportedShard(epoch=1, load=1.0 + int(key) % 7)
                for key in self.namespace.owned(executor)
            }
            heartbeat = Heartbeat(
                executor=executor,
                incarnation=f"{executor}-1",
                sequence=sequence,
                joining=True,
                profile=executor_profile(executor),
                shards=shards,
                received_at=now,
                at_ms=AT_MS,
            )
            assert self.soft.record_heartbeat(self.namespace, heartbeat)

    def step(self, now: float = PASS_AT) -> Step:
        return self.controller.step(self.state, now, AT_MS)

    def step_until_commands(self) -> tuple[int, Step]:
        """Step until there are commands or the pass ends. Return the step count and last step."""
        for steps in range(1, 1000):
            step = self.step()
            if step.commands or step.wake_at > PASS_AT:
                return steps, step
        raise AssertionError("a pass that never ends")


def expire_and_remove(state: ClusterState, executor: str) -> None:
    """Expire an executor and complete its removal."""
    apply_ok(state, cmd.close_incarnation(executor))
    while executor in namespace_of(state).executors:
        apply_ok(
            state,
            commands.ContinueRemoval(
                namespace=NS,
                executor=executor,
                incarnation=f"{executor}-1",
                placements=(),
                at_ms=AT_MS,
            ),
        )


def moves_of(step: Step) -> list[tuple[str, str]]:
    return [
        (move.key, move.target)
        for command in step.commands
        if isinstance(command, commands.StartHandoffs)
        for move in command.moves
    ]


def test_a_large_pass_takes_several_steps_with_immediate_wakeups() -> None:
    large = LargeNamespace()
    first = large.step()
    assert (first.commands, first.wake_at) == ((), PASS_AT)
    assert large.soft.balancer.running_pass is not None
    steps, last = large.step_until_commands()
    assert steps > 1
    assert len(moves_of(last)) == 8  # the policy's `max_in_flight`
    assert large.soft.balancer.running_pass is None
    assert large.soft.balancer.last_pass is not None


def test_a_sliced_plan_equals_the_unsliced_plan() -> None:
    first, other = LargeNamespace(), LargeNamespace()
    _, step = first.step_until_commands()
    planner_input = run_to_completion(build_planner_input(other.namespace, other.soft, PASS_AT))
    # The options that follow from the policy. Planning starts at a load gap of 20 % of the mean and
    # stops at 10 %, or after 8 moves.
    options = PlanOptions(start_gap=0.2, stop_gap=0.1, budget=8, per_executor=8)
    plan = plan_pass(planner_input.executors, planner_input.holdings, options)
    assert moves_of(step) == [(move.key, move.target) for move in plan.moves]


def test_slice_size_is_bounded() -> None:
    large = LargeNamespace()
    computations: list[Incremental[object]] = [
        build_planner_input(large.namespace, large.soft, PASS_AT)
    ]
    planner_input = run_to_completion(build_planner_input(large.namespace, large.soft, PASS_AT))
    for budget in (0, 8, 200):
        # Tiny load gaps count, so that the planner has much to do. `budget` limits its moves.
        options = PlanOptions(start_gap=0.01, stop_gap=0.005, budget=budget)
        computations.append(
            plan_incrementally(planner_input.executors, planner_input.holdings, options)
        )
    for work_per_slice in computations:
        # The largest slice handles all shards of e1, which has half of them.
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
        if large.soft.balancer.last_pass is not None and not large.namespace.placeable:
            break
    assert large.soft.balancer.running_pass is None
    assert not large.namespace.placeable


def test_shards_changed_during_a_pass_are_left_out_of_the_plan() -> None:
    steps, step = LargeNamespace().step_until_commands()
    planned = moves_of(step)
    large = LargeNamespace()
    for _ in range(steps - 1):  # all but the last slice; the input is complete
        large.step()
    assert large.soft.balancer.running_pass is not None
    # Change the shards of the first three planned moves.
    apply_ok(large.state, cmd.pin(planned[0][0], "e1"))
    apply_ok(large.state, cmd.park(planned[1][0]))
    start_handoff(large.state, planned[2][0], target="e3", cause=Cause.OPERATOR)
    _, last = large.step_until_commands()
    assert moves_of(last) == planned[3:]


def test_a_pause_that_comes_during_a_pass_ends_it_without_a_move() -> None:
    large = LargeNamespace()
    large.step()
    apply_ok(large.state, commands.PauseBalancer(namespace=NS, reason="", by="", at_ms=0))
    _, step = large.step_until_commands()
    assert step.commands == ()
    assert large.soft.balancer.last_pass is not None
    assert large.soft.balancer.last_pass.skipped == "paused"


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
    keys = [key for stack in planner_input.holdings.by_executor.values() for key in stack.keys]
    owned = [
        key
        for e in ("e1", "e3")
        for key in held_keys(large.namespace, e, moving_out(large.namespace))
    ]
    assert sorted(keys) == sorted(owned)
    assert "1" in planner_input.holdings.by_executor["e3"].keys
    assert planner_input.holdings.holds["1"] is ShardHold.IN_FLIGHT
    assert [executor.name for executor in planner_input.executors] == ["e1", "e3", "e4"]


def test_balancing_avoids_executors_where_a_shard_failed_to_start() -> None:
    large = LargeNamespace()
    _, step = large.step_until_commands()
    key, target = moves_of(step)[0]
    second = LargeNamespace()
    # In an identical namespace, that shard has failed to start on that target.
    record = second.namespace.shards[key].replace(cause=Cause.FAILED, previous=target)
    second.soft.failures.record_failure(record, ["e1", "e2", "e3"], PASS_AT)
    # It runs again on e1, and only the ban remains.
    second.soft.failures.record_running("e1", {key: record.epoch + 1})
    _, other = second.step_until_commands()
    assert moves_of(other)
    assert (key, target) not in moves_of(other)
    planner_input = run_to_completion(build_planner_input(second.namespace, second.soft, PASS_AT))
    assert planner_input.holdings.bans == {key: frozenset({target})}
    # The planner's record of the shard is (key, load, hold, banned executors).
    assert planner_input.holdings.shard(key, 1.0) == PlanShard(key, 1.0, None, frozenset({target}))


def test_changed_executors_are_recounted() -> None:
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
    assert [s.in_flight for s in during.executors] == [1, 1, 0]
    # Repeated loads, and the load of an unknown shard, change no total.
    large.record_heartbeats(NOW + 21, sequence=2)
    large.soft.loads.restore([("new", 5.0, 0.5)], NOW + 21)
    assert build_fleet(large.namespace, large.soft, NOW + 21).loads == pytest.approx(during.loads)
    # A removed executor has no totals.
    expire_and_remove(large.state, "e3")
    assert build_fleet(large.namespace, large.soft, NOW + 21).counts.keys() == {"e1", "e2"}


def test_a_required_move_runs_between_two_slices() -> None:
    large = LargeNamespace()
    large.step()
    apply_ok(large.state, cmd.drain("e2"))
    step = large.step()
    assert {move.cause for start in step.commands for move in start.moves} == {Cause.DRAIN}  # type: ignore[attr-defined]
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
    for executor in large.namespace.executors:
        large.soft.leases.renew(executor, f"{executor}-1", 60.0, NOW + 40)
    long_after_joins_ms = AT_MS + 3_600_000  # at NOW + 40, the last loads are 22 s old
    steps = [large.controller.step(large.state, NOW + 40, long_after_joins_ms) for _ in range(50)]
    assert all(step.commands == () for step in steps)
    assert large.soft.balancer.last_pass is not None
    assert large.soft.balancer.last_pass.skipped == "stale_data"


def test_unmeasured_shards_count_as_the_mean_load_and_may_not_move() -> None:
    large = LargeNamespace()
    for key in ("1", "2"):  # "1" is on e1, which is removed below, and "2" on e2
        large.soft.loads.forget(key)
    collecting = build_planner_input(large.namespace, large.soft, PASS_AT)
    next(collecting)
    expire_and_remove(large.state, "e1")
    planner_input = run_to_completion(collecting)
    assert "e1" not in planner_input.holdings.by_executor
    assert [executor.name for executor in planner_input.executors] == ["e2", "e3"]
    loads = dict(
        zip(
            planner_input.holdings.by_executor["e2"].keys,
            planner_input.holdings.by_executor["e2"].loads,
            strict=True,
        )
    )
    assert loads["2"] == large.soft.loads.mean()
    assert planner_input.holdings.holds == dict.fromkeys(("2",), ShardHold.UNMEASURED)
    # The unmeasured shard is a tiny share of all shards.
    assert 0.0 < planner_input.stale_ratio < 0.001


def test_incremental_totals_match_a_recount() -> None:
    """Totals are kept incrementally, because a recount of a million shards takes 0.2 s."""
    large = LargeNamespace()
    build_fleet(large.namespace, large.soft, PASS_AT)
    start_handoff(large.state, "1", target="e2")  # under way
    start_handoff(large.state, "2", target="e3", cause=Cause.OPERATOR)
    acknowledge_release(large.state, "2")
    apply_ok(large.state, cmd.park("3"))
    expire_and_remove(large.state, "e3")
    assign_shards(large.state, ("6", "e1"), ("7", "e2"))
    incremental = build_fleet(large.namespace, large.soft, PASS_AT)
    # Discard the running totals, so that the next call counts from scratch.
    large.soft.totals = ExecutorTotals(large.soft.loads, large.soft.reports.steady)
    recounted = build_fleet(large.namespace, large.soft, PASS_AT)
    assert incremental.counts == recounted.counts
    assert incremental.loads == pytest.approx(recounted.loads)


def test_the_planner_input_reuses_an_executors_report_until_its_shards_change() -> None:
    large = LargeNamespace()
    planner_input = run_to_completion(build_planner_input(large.namespace, large.soft, PASS_AT))
    report = large.soft.loads.last_report("e1")
    assert report is not None
    assert planner_input.holdings.by_executor["e1"].keys is report.keys
    assert sorted(report.keys) == sorted(large.namespace.owned("e1"))
    # `means` are the smoothed loads of the report's shards.
    assert list(report.means) == large.soft.loads.loads_of(report.keys)
    start_handoff(large.state, "1", target="e2")
    planner_input = run_to_completion(build_planner_input(large.namespace, large.soft, PASS_AT))
    assert planner_input.holdings.by_executor["e1"].keys is not report.keys
    assert "1" in planner_input.holdings.by_executor["e2"].keys
