"""The planner explains to operators why a move is not in a plan.

A *rejection* names the first rule against a move. Its `worth` is above 1 if the gain in balance
justifies the move's cost. An executor may receive shards if it `is_open`, and give them up if it
`is_source`. `fleet_with_loads(a=[3, 1], b=[2])` builds executors from the loads of their shards.
"""

from dataclasses import replace

import pytest
from hypothesis import given

from coordinator.core.planner import (
    MoveEvaluator,
    Plan,
    PlanExecutor,
    PlanOptions,
    PlanShard,
    Rejection,
    RejectionRule,
    ShardHold,
    WaterMarks,
    list_rejections,
    plan_pass,
)
from coordinator.core.planner.rejections import REJECTED_MAX
from tests.core.planner.fleets import (
    Fleet,
    fleet_with_loads,
)
from tests.core.planner.strategies import arbitrary_fleets

# The default thresholds for starting and stopping, and up to 100 moves per plan.
OPTIONS = PlanOptions(start_gap=0.2, stop_gap=0.1, budget=100)
A, B = PlanExecutor("a"), PlanExecutor("b")
THRESHOLDS = {A.pool: 0.005}
"""What a move must gain at the default stop gap."""
SHARD = PlanShard("s", load=1.0)


def rule_against_move(
    shard: PlanShard = SHARD,
    source: PlanExecutor = A,
    target: PlanExecutor = B,
    target_load: float = 1.0,
    options: PlanOptions = OPTIONS,
) -> RejectionRule:
    """Evaluate moving a shard off a source that has a total load of 4."""
    loads = {source.name: 4.0, target.name: target_load}
    evaluator = MoveEvaluator.of_totals([source, target], loads, options, THRESHOLDS)
    rejection = evaluator.evaluate(shard, source.name, target.name)
    assert rejection is not None
    return rejection.rule


def plan_and_list_rejections(
    fleet: Fleet, options: PlanOptions = OPTIONS
) -> tuple[Plan, list[Rejection]]:
    plan = plan_pass(fleet.executors, fleet.holdings, options)
    return plan, list_rejections(fleet.executors, fleet.holdings, options, plan)


@pytest.mark.parametrize("hold", ShardHold)
def test_a_held_shard_is_rejected_by_the_rule_of_the_same_name(hold: ShardHold) -> None:
    assert rule_against_move(replace(SHARD, hold=hold)) is RejectionRule(hold.value)


def test_a_source_that_may_not_give_up_shards_is_reported_as_waiting() -> None:
    assert rule_against_move(source=replace(A, is_source=False)) is RejectionRule.SOURCE_WAITS


def test_a_source_at_the_quiet_mark_is_reported_as_quiet() -> None:
    # An executor keeps its shards if its utilisation is at most the quiet mark. The source's is 4.
    options = replace(OPTIONS, quiet_mark=4.0)
    assert rule_against_move(PlanShard("s", load=1.5), options=options) is RejectionRule.QUIET


def test_a_closed_banned_or_equally_loaded_target_is_reported() -> None:
    assert rule_against_move(target=replace(B, is_open=False)) is RejectionRule.NOT_OPEN
    assert rule_against_move(replace(SHARD, banned=frozenset({"b"}))) is RejectionRule.BANNED
    assert rule_against_move(target_load=4.0) is RejectionRule.NOT_COLDER


@pytest.mark.parametrize(
    ("shard_load", "rule"),
    [
        (3.0, RejectionRule.TOO_HEAVY),  # it would only turn the loads of 4 and 1 into 1 and 4
        (0.001, RejectionRule.NOT_WORTH_IT),
        (1.5, RejectionRule.OUTSCORED),  # nothing forbids it, so better moves must have come first
    ],
)
def test_an_allowed_move_is_explained_by_the_shards_load(
    shard_load: float, rule: RejectionRule
) -> None:
    assert rule_against_move(PlanShard("s", shard_load)) is rule


@pytest.mark.parametrize(("source", "target"), [("a", "excluded"), ("a", "a"), ("unknown", "a")])
def test_a_move_is_evaluated_only_between_two_executors_that_take_part_in_balancing(
    source: str, target: str
) -> None:
    excluded = PlanExecutor("excluded", is_open=False, is_source=False)
    evaluator = MoveEvaluator.of_totals([A, excluded], {"a": 1.0}, OPTIONS, THRESHOLDS)
    assert evaluator.evaluate(SHARD, source, target) is None


def test_a_fleet_without_an_open_executor_has_no_rejections() -> None:
    fleet = fleet_with_loads(a=[1.0]).with_executors_changed("a", is_open=False)
    _, rejections = plan_and_list_rejections(fleet)
    assert rejections == []


def test_a_fleet_of_one_executor_has_no_rejections() -> None:
    _, rejections = plan_and_list_rejections(fleet_with_loads(a=[3, 1]))
    assert rejections == []


def test_a_move_in_a_fleet_without_load_is_worth_nothing() -> None:
    _, (rejection,) = plan_and_list_rejections(fleet_with_loads(a=[], b=[0.0]))
    assert rejection.rule is RejectionRule.NOT_COLDER
    assert rejection.worth == 0.0


def fleet_with_a_dominant_shard(neighbour: float) -> Fleet:
    """The shard a0 has five times the mean load, and a1 is its neighbour."""
    return fleet_with_loads(a=[90, neighbour], **{name: [5, 5] for name in "bcdefghij"})


@pytest.mark.parametrize(("neighbour", "moved"), [(0.02, []), (0.1, ["a1"])])
def test_a_dominant_shard_keeps_only_trivial_neighbours(neighbour, moved) -> None:
    fleet = fleet_with_a_dominant_shard(neighbour)
    plan, rejections = plan_and_list_rejections(fleet, replace(OPTIONS, start_gap=0.1))
    assert [move.key for move in plan.moves] == moved
    rules = [rejection.rule for rejection in rejections if rejection.key == "a1"]
    assert rules == ([] if moved else [RejectionRule.NOT_WORTH_IT])


def test_a_dominant_shard_keeps_no_other_executor_above_the_high_mark() -> None:
    fleet = fleet_with_loads(a=[90], b=[1] * 14, **{name: [5, 5] for name in "cdefghij"})
    plan, _ = plan_and_list_rejections(fleet, replace(OPTIONS, marks=WaterMarks(13, 12)))
    assert fleet.after_moves(plan.moves).loads["b"] == 12


ONE_HANDOFF_EACH = PlanOptions(start_gap=0.1, stop_gap=0.05, budget=9, per_executor=1)


def test_a_move_deferred_by_the_handoff_limit_is_reported_as_limited() -> None:
    fleet = fleet_with_loads(a=[3, 3, 3, 3], b=[], c=[])
    _, rejections = plan_and_list_rejections(fleet, ONE_HANDOFF_EACH)
    assert RejectionRule.LIMIT in {rejection.rule for rejection in rejections}


@pytest.mark.heavy
@given(fleet=arbitrary_fleets())
def test_rejections_are_few_and_agree_with_the_plan_and_with_their_worth(fleet: Fleet) -> None:
    plan, rejections = plan_and_list_rejections(fleet, replace(ONE_HANDOFF_EACH, budget=3))
    assert len(rejections) <= REJECTED_MAX
    moved_keys = {move.key for move in plan.moves}
    for rejection in rejections:
        assert rejection.key not in moved_keys
        assert rejection.source != rejection.target
        if rejection.rule is RejectionRule.OUTSCORED:
            assert rejection.worth > 1.0
        if rejection.rule is RejectionRule.NOT_WORTH_IT:
            assert rejection.worth <= 1.0 + 1e-9
