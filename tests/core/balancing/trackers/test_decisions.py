"""`DecisionLog`: which balancing decisions and passes the leader keeps.

A decision is a balancing pass that planned moves. The log keeps recent ones, newest first, with the
planner's inputs for replay. A decision is *pending* until its *effect*, the balance after its
moves, has been measured. The log also keeps a `history` of all passes, in which an `outcome` is a
label for how a pass ended, such as "level".
"""

from dataclasses import replace
from itertools import pairwise

import pytest

from coordinator.core.balancing.trackers.decisions import (
    DECISIONS_MAX,
    HISTORY_MAX,
    INPUT_SHARDS_MAX,
    Decision,
    DecisionLog,
    MeasuredEffect,
    PassEntry,
    PlanInputs,
    simulate_plan,
)
from coordinator.core.planner import Holdings, PlanOptions, ShardLoads, fleet_stats, plan_pass
from tests.core.planner.fleets import fleet_with_loads

# Start balancing at a load gap of 20 % of the mean, stop at 10 %, and plan at most 9 moves.
OPTIONS = PlanOptions(start_gap=0.2, stop_gap=0.1, budget=9)


def build_decision(number: int, *, input_shards: int = 0, is_dry: bool = False) -> Decision:
    """A decision with the ID `number`, to move shards from executor "a" to the empty "b".

    Its stored inputs have `input_shards` shards. With 0, it stores none. `is_dry` marks a plan
    that was only recorded, in the balancer's mode `dry_run`. Its times are arbitrary.
    """
    layout = fleet_with_loads(a=[3, 2, 2], b=[])  # the loads of each executor's shards
    holdings = Holdings.of(layout.shards)
    inputs = None
    if input_shards:
        keys = [f"s{number}-{index}" for index in range(input_shards)]
        shard_loads = ShardLoads(keys, [1.0] * input_shards)
        inputs = PlanInputs(layout.executors, Holdings({"a": shard_loads}), OPTIONS)
    return Decision(
        id=str(number),
        at_ms=number,
        at=0.0,
        plan=plan_pass(layout.executors, holdings, OPTIONS),
        is_dry=is_dry,
        inputs=inputs,
    )


def test_decisions_their_inputs_and_pending_effects_are_bounded() -> None:
    log = DecisionLog()
    decision = build_decision(0, input_shards=INPUT_SHARDS_MAX // 10)
    for number in range(DECISIONS_MAX + 10):
        log.add(replace(decision, id=str(number), at_ms=number))
    assert len(log) == DECISIONS_MAX
    assert log.find("0") is None
    with_inputs = [kept for kept in log.all() if kept.inputs is not None]
    # Each decision used a tenth of the limit on inputs, so only the ten newest keep theirs.
    assert len(with_inputs) == 10
    assert log.all()[0].inputs is not None
    assert len(log.pending()) == DECISIONS_MAX


@pytest.mark.heavy
def test_a_dry_run_whose_proposal_changes_in_every_pass_keeps_a_whole_day() -> None:
    log = DecisionLog()
    day_s, interval_s = 86_400, 30
    for at in range(0, 2 * day_s, interval_s):
        proposal = build_decision(at, is_dry=True)
        moves = (replace(proposal.plan.moves[0], key=f"shard-{at}"),)
        log.add(replace(proposal, at=at, plan=replace(proposal.plan, moves=moves)))
    times = [decision.at for decision in log.all()]
    assert times[0] == at
    assert times[0] - times[-1] >= day_s
    assert max(newer - older for newer, older in pairwise(times)) <= 15 * 60


def test_the_pass_history_is_bounded() -> None:
    log = DecisionLog()
    for number in range(HISTORY_MAX + 10):
        log.record_pass(
            PassEntry(first_ms=number, last_ms=number, count=1, outcome=f"reason {number}")
        )
    assert len(log.history) == HISTORY_MAX


def test_inputs_of_dropped_decisions_do_not_count_toward_the_input_limit() -> None:
    log = DecisionLog()
    decision = build_decision(0, input_shards=INPUT_SHARDS_MAX // DECISIONS_MAX)
    for number in range(3 * DECISIONS_MAX):
        log.add(replace(decision, id=str(number), at_ms=number))
    assert all(kept.inputs is not None for kept in log.all())


def test_simulating_a_plan_skips_moves_to_a_removed_executor() -> None:
    """`simulate_plan` gives the balance after a plan, from executor `loads` and shard `weights`."""
    plan = build_decision(1).plan
    shard_loads = {move.key: 1.0 for move in plan.moves}
    with_target = simulate_plan(
        loads={"a": 7.0, "b": 0.0}, capacities={}, plan=plan, weights=shard_loads
    )
    # Each move takes a load of 1 off "a", which stays the hottest executor.
    assert with_target.hottest_utilisation == 7.0 - len(plan.moves)
    without_target = simulate_plan(loads={"a": 7.0}, capacities={}, plan=plan, weights=shard_loads)
    assert without_target.hottest_utilisation == 7.0


def test_lookup_by_shard_ignores_dropped_decisions() -> None:
    log = DecisionLog()
    for number in range(DECISIONS_MAX + 1):
        log.add(build_decision(number))
    moved = build_decision(0).plan.moves[0].key
    result = log.of_shard(moved)
    assert result is not None
    assert result.id == str(DECISIONS_MAX)
    assert log.of_shard("other") is None
    # Decisions without moves push every decision about the shard out of the log.
    without_moves = replace(build_decision(0).plan, moves=())
    for number in range(DECISIONS_MAX):
        log.add(replace(build_decision(1000 + number), plan=without_moves))
    assert log.of_shard(moved) is None


def test_a_repeated_dry_run_is_stored_once() -> None:
    log = DecisionLog()
    first = log.add(build_decision(1, is_dry=True))
    repeated = log.add(build_decision(2, is_dry=True))
    assert len(log) == 1
    assert repeated.id == "1"  # the first decision's ID
    assert (first.repeats, repeated.repeats) == (0, 1)
    log.add(build_decision(3))
    assert len(log) == 2


def test_identical_consecutive_passes_share_an_entry() -> None:
    log = DecisionLog()
    for at_ms, outcome in ((1, "level"), (2, "level"), (3, "paused"), (4, "level")):
        log.record_pass(PassEntry(first_ms=at_ms, last_ms=at_ms, count=1, outcome=outcome))
    assert list(log.history) == [
        PassEntry(first_ms=1, last_ms=2, count=2, outcome="level"),
        PassEntry(first_ms=3, last_ms=3, count=1, outcome="paused"),
        PassEntry(first_ms=4, last_ms=4, count=1, outcome="level"),
    ]


def test_ids_are_the_time_in_ms_but_increase_even_if_the_clock_does_not() -> None:
    log = DecisionLog()
    assert [log.new_id(at_ms) for at_ms in (5, 5, 9, 1)] == ["5", "6", "9", "10"]


def test_the_effect_of_a_dropped_decision_is_ignored() -> None:
    log = DecisionLog()
    log.record_effect("gone", MeasuredEffect(at_ms=1, figures=fleet_stats({}, {}), moved_load=0.0))
    assert len(log) == 0
