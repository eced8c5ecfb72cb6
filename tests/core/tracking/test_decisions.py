"""Logging, replaying and measuring balancing decisions.

A decision is a balancing pass that planned moves. The leader's `DecisionLog` keeps recent ones,
newest first, with the planner's inputs for replay. A decision is *pending* until its *effect*, the
balance after its moves, has been measured and stored as `realised`. The log also keeps a `history`
of all passes. `World` simulates one leader and its executors in virtual time, and
`world.soft_state` is the leader's in-memory state.

A plan's `before` and an effect's `figures` are fleet statistics, such as the spread and the total
load. In the pass history, an `outcome` is a label for how a pass ended, such as "level".
`run_until_settled` runs a world until every shard runs, and `world.leader_commands(kind)` lists the
leader's commands of that kind.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.controller.balancing.effects import AFTER_MIN_S
from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import BalancerMode, Policy
from coordinator.core.planner import Holdings, PlanOptions, ShardLoads, fleet_stats, plan_pass
from coordinator.core.tracking.decisions import (
    DECISIONS_MAX,
    HISTORY_MAX,
    INPUT_SHARDS_MAX,
    PENDING_MAX,
    Decision,
    DecisionLog,
    EffectStatus,
    MeasuredEffect,
    PassEntry,
    PlanInputs,
    replay_plan,
    simulate_plan,
)
from tests.core import command_builders as cmd
from tests.core.controller_world import World, fast_balancing_policy, world_with_overloaded_e1
from tests.core.planner.fleets import fleet_with_loads

# Start balancing at a load gap of 20 % of the mean, stop at 10 %, and plan at most 9 moves.
OPTIONS = PlanOptions(start_gap=0.2, stop_gap=0.1, budget=9)


def build_decision(number: int, input_shards: int = 0, *, is_dry: bool = False) -> Decision:
    """A decision to move shards from "a" to "b", storing inputs of this many shards, if any."""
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


# Retention.


def test_decisions_their_inputs_and_pending_effects_are_bounded() -> None:
    log = DecisionLog()
    for number in range(DECISIONS_MAX + 10):
        log.add(build_decision(number, input_shards=INPUT_SHARDS_MAX // 10))
    assert len(log) == DECISIONS_MAX
    assert log.find("0") is None
    with_inputs = [decision for decision in log.all() if decision.inputs is not None]
    # Each decision used a tenth of the limit on inputs, so only the ten newest keep theirs.
    assert len(with_inputs) == 10
    assert log.all()[0].inputs is not None
    assert len(log.pending()) == PENDING_MAX


def test_the_pass_history_is_bounded() -> None:
    log = DecisionLog()
    for number in range(HISTORY_MAX + 10):
        log.record_pass(
            PassEntry(first_ms=number, last_ms=number, count=1, outcome=f"reason {number}")
        )
    assert len(log.history) == HISTORY_MAX


def test_inputs_of_dropped_decisions_do_not_count_toward_the_input_limit() -> None:
    log = DecisionLog()
    for number in range(3 * DECISIONS_MAX):
        log.add(build_decision(number, INPUT_SHARDS_MAX // DECISIONS_MAX))
    assert all(decision.inputs is not None for decision in log.all())


def test_simulating_a_plan_skips_moves_to_a_removed_executor() -> None:
    plan = build_decision(1).plan
    weights = {move.key: 1.0 for move in plan.moves}
    # The arguments are the executors' loads and capacities, the plan, and the shards' loads.
    with_target = simulate_plan({"a": 7.0, "b": 0.0}, {}, plan, weights)
    # Each move takes a load of 1 off "a", which stays the hottest executor.
    assert with_target.hottest_utilisation == 7.0 - len(plan.moves)
    without_target = simulate_plan({"a": 7.0}, {}, plan, weights)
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
    for number in range(DECISIONS_MAX):
        log.add(
            replace(build_decision(1000 + number), plan=replace(build_decision(0).plan, moves=()))
        )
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
    entries = [(entry.first_ms, entry.last_ms, entry.count) for entry in log.history]
    assert entries == [(1, 2, 2), (3, 3, 1), (4, 4, 1)]


def test_ids_are_the_time_in_ms_but_increase_even_if_the_clock_does_not() -> None:
    log = DecisionLog()
    assert [log.new_id(at_ms) for at_ms in (5, 5, 9, 1)] == ["5", "6", "9", "10"]


def test_the_effect_of_a_dropped_decision_is_ignored() -> None:
    log = DecisionLog()
    log.record_effect("gone", MeasuredEffect(at_ms=1, figures=fleet_stats({}, {}), moved_load=0.0))
    assert len(log) == 0


# Decisions of a running leader.


def test_stored_inputs_reproduce_the_plan() -> None:
    world = world_with_overloaded_e1().run_for(seconds=60)
    decisions = world.soft_state.balancer.decisions.all()
    assert decisions
    for decision in decisions:
        assert decision.inputs is not None
        assert replay_plan(decision.inputs) == decision.plan


def test_the_effect_is_measured_after_the_moves_complete() -> None:
    world = world_with_overloaded_e1().run_for(seconds=40)
    log = world.soft_state.balancer.decisions
    first = log.all()[-1]
    assert first.effect is EffectStatus.PENDING
    # The leader waits at least AFTER_MIN_S before it measures the effect.
    world.run_for(AFTER_MIN_S + 20)
    measured = world.soft_state.balancer.decisions.find(first.id)
    assert measured is not None
    assert measured.effect is EffectStatus.MEASURED
    assert measured.realised is not None
    assert measured.realised.figures.spread < first.plan.before.spread
    # The moves take shards off e1, where each has a load of 3.
    assert measured.realised.moved_load == pytest.approx(3.0 * len(first.plan.moves), rel=0.2)


def test_a_move_event_names_its_prediction_and_decision() -> None:
    world = world_with_overloaded_e1().run_for(seconds=60)
    ids = {decision.id for decision in world.soft_state.balancer.decisions.all()}
    started = [e for e in world.namespace.events if e.kind is EventKind.HANDOFF_STARTED]
    assert started
    for event in started:
        prediction, _, decision_id = event.detail.partition(" (decision ")
        assert decision_id.removesuffix(")") in ids
        assert prediction.startswith(f"it takes {event.executor} from")


def test_a_dry_run_is_logged_and_measured_without_moving() -> None:
    world = world_with_overloaded_e1(BalancerMode.DRY_RUN)
    started_at = world.now
    world.run_for(40 + AFTER_MIN_S)
    assert world.leader_commands(commands.StartHandoffs, since=started_at) == []
    assert world.shards_moved_since(started_at) == []
    oldest = world.soft_state.balancer.decisions.all()[-1]
    assert oldest.is_dry
    assert oldest.realised is not None
    # Nothing moved, so the effect is simulated, and is more even than the actual fleet.
    actual = fleet_stats(*loads_and_capacities(world))
    assert oldest.realised.figures.spread < actual.spread
    # At least one entry of the pass history refers to a decision.
    assert any(entry.decision is not None for entry in world.soft_state.balancer.decisions.history)


def loads_and_capacities(world: World) -> tuple[dict[str, float], dict[str, float]]:
    loads = {
        name: sum(world.load_of(key) or 0.0 for key in world.namespace.owned(name))
        for name in world.namespace.executors
    }
    return loads, dict.fromkeys(loads, 1.0)


def test_a_dry_run_that_is_switched_on_makes_the_moves() -> None:
    world = world_with_overloaded_e1(BalancerMode.DRY_RUN).run_for(seconds=40)
    started_at = world.now
    world.apply_command(cmd.set_policy(fast_balancing_policy(Policy())))  # the default mode is ON
    world.run_for(seconds=30)
    assert world.leader_commands(commands.StartHandoffs, since=started_at)


def test_a_large_namespace_logs_decisions_without_inputs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("coordinator.core.controller.balancing.passes.INPUT_SHARDS_MAX", 10)
    world = world_with_overloaded_e1().run_for(seconds=40)
    newest = world.soft_state.balancer.decisions.all()[0]
    assert newest.inputs is None
    assert newest.plan.moves


def test_the_hash_baseline_is_measured_once_a_minute() -> None:
    """The baseline is the balance that static hashing would give, by modulo and by hash ring."""
    world = world_with_overloaded_e1().run_for(seconds=20)
    soft = world.soft_state
    assert soft.samples.baseline is not None
    # Both methods distribute the same total load.
    assert soft.samples.baseline.modulo.total == pytest.approx(soft.samples.baseline.ring.total)
    first_measured_at = soft.samples.baseline_at
    world.run_for(seconds=30)
    assert soft.samples.baseline_at == first_measured_at
    world.run_for(seconds=40)
    assert soft.samples.baseline_at > first_measured_at


def test_a_large_fleet_gets_no_hash_baseline(monkeypatch):
    world = world_with_overloaded_e1().run_for(seconds=20)
    assert world.soft_state.samples.baseline is not None
    monkeypatch.setattr("coordinator.core.controller.balancing.baseline.EXECUTORS_MAX", 1)
    assert world.run_for(seconds=70).soft_state.samples.baseline is None


def test_a_decision_by_count_is_measured_by_count_after_loads_appear():
    """While no loads are reported, the balancer weighs every shard as 1 ("by count")."""
    world = World(
        executors=2, shards=12, policy=fast_balancing_policy(), load_of=lambda _: None
    ).run_until_settled()
    world.add_executor("e3")
    decisions = world.soft_state.balancer.decisions
    world.run_until(lambda _: len(decisions), within_s=60)
    assert world.soft_state.balancer.last_pass.is_by_count
    assert world.soft_state.stats.is_by_count
    world.load_of = lambda _: 7.0
    world.run_for(seconds=70)
    first = decisions.all()[-1]
    assert first.is_by_count
    assert first.realised.figures.total == 12  # the number of shards, not their load of 12 * 7
    assert not world.soft_state.balancer.last_pass.is_by_count
    assert not world.soft_state.stats.is_by_count
