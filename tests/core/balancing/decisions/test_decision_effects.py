"""A running leader logs its balancing decisions, and measures their effects.

A decision is a balancing pass that planned moves. `decisions.all()` lists them, newest first. Its
effect is the balance after its moves, and is stored as `realised`. A plan's `before` and an
effect's `figures` are fleet statistics, such as the spread and the total load.

`World` runs the real controller against simulated executors in virtual time. In
`world_with_overloaded_e1`, four executors have ten shards each, and the load of each shard on e1
has just risen from 1 to 3.
"""

import pytest

from coordinator.core import commands
from coordinator.core.balancing.decisions.effects import AFTER_MIN_S
from coordinator.core.balancing.trackers.decisions import (
    EffectStatus,
    replay_plan,
)
from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import BalancerMode
from coordinator.core.planner import fleet_stats
from tests.core import command_builders as cmd
from tests.core.controller_world import World, fast_balancing_policy, world_with_overloaded_e1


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
    started = [event for event in world.namespace.events if event.kind is EventKind.HANDOFF_STARTED]
    assert started
    for event in started:
        # The detail has the form "it takes e1 from ... (decision ID)".
        prediction, _, decision_id = event.detail.partition(" (decision ")
        assert decision_id.removesuffix(")") in ids
        assert prediction.startswith(f"it takes {event.executor} from")


def loads_and_capacities(world: World) -> tuple[dict[str, float], dict[str, float]]:
    loads = {
        name: sum(world.load_of(key) or 0.0 for key in world.namespace.owned(name))
        for name in world.namespace.executors
    }
    return loads, dict.fromkeys(loads, 1.0)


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


def test_a_dry_run_that_is_switched_on_makes_the_moves() -> None:
    world = world_with_overloaded_e1(BalancerMode.DRY_RUN).run_for(seconds=40)
    started_at = world.now
    world.apply_command(cmd.set_policy(fast_balancing_policy(mode=BalancerMode.ON)))
    world.run_for(seconds=30)
    assert world.leader_commands(commands.StartHandoffs, since=started_at)


def test_a_large_namespace_logs_decisions_without_inputs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("coordinator.core.balancing.decisions.passes.INPUT_SHARDS_MAX", 10)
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
    monkeypatch.setattr("coordinator.core.balancing.decisions.baseline.EXECUTORS_MAX", 1)
    world.run_for(seconds=70)
    assert world.soft_state.samples.baseline is None


def test_a_decision_by_count_is_measured_by_count_after_loads_appear():
    """While no loads are reported, the balancer weighs every shard as 1 ("by count")."""
    world = World(executors=2, shards=12, policy=fast_balancing_policy(), load_of=lambda _: None)
    world.run_until_settled()
    world.add_executor("e3")
    decisions = world.soft_state.balancer.decisions
    world.run_until(lambda _: len(decisions) > 0, within_s=60)
    assert world.soft_state.balancer.last_pass.is_by_count
    assert world.soft_state.stats.is_by_count
    world.load_of = lambda _: 7.0
    world.run_for(seconds=70)
    first = decisions.all()[-1]
    assert first.is_by_count
    assert first.realised.figures.total == 12  # the number of shards, not their load of 12 * 7
    assert not world.soft_state.balancer.last_pass.is_by_count
    assert not world.soft_state.stats.is_by_count
