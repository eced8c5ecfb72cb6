"""The balance history behind the dashboard's charts: sampling it, and keeping it across leaders.

The leader takes a `BalancePoint` every 5 s (`SAMPLE_S`) and keeps the *recent* ones in memory. One
point per minute (`PERIOD_S`) is replicated with the load checkpoint, as the *past*.
`merged_with(past, since_ms)` joins both series. A point's `best_possible` is a lower *bound* on the
utilisation of the hottest executor.

`World` runs the real controller against simulated executors in virtual time.

The load checkpoint is the leader's periodic copy of its shard loads in the replicated state.
"""

from dataclasses import astuple

import pytest

from coordinator.core import commands
from coordinator.core.balancing.decisions import sampling
from coordinator.core.balancing.decisions.sampling import SAMPLE_S, take_sample
from coordinator.core.model.balance_series import (
    PAST_MAX,
    RECENT_MAX,
    BalancePoint,
    RecentPoints,
    append_point,
)
from coordinator.core.model.load_checkpoint import LoadCheckpoint, SavedLoads
from coordinator.core.model.policy import BalancerMode
from coordinator.core.tracking.loads.checkpoint import PERIOD_S
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_with
from tests.core.command_builders import NS
from tests.core.controller_world import World, balance_status, fast_balancing_policy


def point_at(at_ms: int) -> BalancePoint:
    return BalancePoint(at_ms, hottest=2.0, mean=1.0, coldest=0.5, spread=0.3, executors=4)


def times_ms(points) -> list[int]:
    return [point.at_ms for point in points]


def world_with_uneven_loads(mode: BalancerMode = BalancerMode.ON) -> World:
    """Four executors, and 40 shards with loads from 1 to 5, which add up to 120."""
    policy = fast_balancing_policy(mode=mode)
    return World(executors=4, shards=40, policy=policy, load_of=lambda key: 1.0 + int(key) % 5)


# The recent and past series.


def test_history_keeps_its_newest_points_in_order() -> None:
    past: tuple[BalancePoint, ...] = ()
    for at_ms in range(PAST_MAX + 5):
        past = append_point(past, point_at(at_ms))
    assert times_ms(past) == list(range(5, PAST_MAX + 5))


def test_points_from_a_clock_that_ran_ahead_are_dropped() -> None:
    past = append_point((point_at(1), point_at(2), point_at(900)), point_at(3))
    assert times_ms(past) == [1, 2, 3]
    recent = RecentPoints()
    for at_ms in (1, 2, 900, 3):
        recent.add(point_at(at_ms))
    assert times_ms(recent.merged_with((), since_ms=0)) == [1, 2, 3]


def test_recent_points_are_bounded_and_merge_with_history() -> None:
    recent = RecentPoints()
    assert recent.newest is None
    assert times_ms(recent.merged_with((point_at(1), point_at(2)), since_ms=1)) == [2]
    # Five more points than fit, so those from 10 to 14 are dropped.
    kept = range(15, 15 + RECENT_MAX)
    for at_ms in range(10, kept.stop):
        recent.add(point_at(at_ms))
    assert recent.newest == point_at(kept[-1])
    # The past supplies only points that are older than the recent ones.
    past = (point_at(1), point_at(14), point_at(15))
    assert times_ms(recent.merged_with(past, since_ms=-1)) == [1, 14, *kept]
    assert times_ms(recent.merged_with((point_at(1),), since_ms=kept[-2])) == [kept[-1]]


# Replicated history.


CHECKPOINT_MS = 7


def checkpoint_chunk(
    *, number: int, point: BalancePoint | None, is_last: bool
) -> commands.RecordLoads:
    """One chunk of the load checkpoint of `CHECKPOINT_MS`. It adds `point` to the past."""
    return commands.RecordLoads(
        namespace=NS,
        sweep_ms=CHECKPOINT_MS,
        number=number,
        chunk=b"x",
        is_last=is_last,
        point=point,
    )


def test_history_survives_checkpoints_without_a_point() -> None:
    state = state_with(executors=3, shards=12)
    apply_ok(state, checkpoint_chunk(number=0, point=point_at(1), is_last=True))
    apply_ok(state, checkpoint_chunk(number=0, point=None, is_last=False))
    assert namespace_of(state).saved_loads.past == (point_at(1),)
    apply_ok(state, checkpoint_chunk(number=1, point=point_at(2), is_last=True))
    # The second checkpoint, of two chunks, is complete. Both points remain.
    assert namespace_of(state).saved_loads == SavedLoads(
        LoadCheckpoint(CHECKPOINT_MS, (b"x", b"x")), past=(point_at(1), point_at(2))
    )


# Sampling on the leader.


def test_samples_are_periodic_and_match_the_status_query() -> None:
    world = world_with_uneven_loads(mode=BalancerMode.OFF).run_for(seconds=30.0)
    result = world.soft_state.samples.recent.merged_with((), since_ms=0)
    assert len(result) == pytest.approx(30.0 / SAMPLE_S, abs=2)
    world.run_for(SAMPLE_S)
    newest = world.soft_state.samples.recent.newest
    assert newest is not None
    status = balance_status(world.namespace, world.soft_state, world.now, at_ms=0)
    assert newest.hottest == pytest.approx(status.figures.hottest_utilisation)
    assert newest.mean == pytest.approx(status.figures.mean)
    assert newest.coldest == pytest.approx(status.figures.coldest_utilisation)
    assert newest.best_possible == pytest.approx(status.bound.max)
    assert newest.executors == 4
    # The hottest utilisation that placement by key hash modulo the executor count would give.
    assert newest.static_hash == status.hashed.modulo.hottest_utilisation


def test_one_point_per_minute_is_stored_and_survives_an_election() -> None:
    balanced = world_with_uneven_loads().run_for(2 * PERIOD_S + 5)
    past = balanced.namespace.saved_loads.past
    assert len(past) == 2
    recent = balanced.soft_state.samples.recent.merged_with((), since_ms=0)
    assert set(past) <= set(recent)
    balanced.elect_leader()
    assert balanced.soft_state.samples.recent.newest is None
    stored = balanced.namespace.saved_loads.past
    assert balanced.soft_state.samples.recent.merged_with(stored, since_ms=0) == list(past)


@pytest.mark.parametrize("is_large", [False, True])
def test_a_sample_also_counts_moving_shards_at_their_owners(is_large, monkeypatch) -> None:
    world = world_with_uneven_loads().run_for(seconds=60.0)
    before = world.soft_state.samples.recent.newest
    assert before.owned is None
    if is_large:
        monkeypatch.setattr(sampling, "RECOUNT_MAX", 10)
    world.executors["e1"].working = set(world.keys_owned_by("e1"))
    world.apply_command(cmd.drain("e1"))
    point = world.run_for(PERIOD_S + SAMPLE_S).namespace.saved_loads.past[-1]
    assert point.mean == pytest.approx(before.mean * 4 / 3)
    assert astuple(point.owned) == pytest.approx(
        (before.hottest, before.mean, before.coldest, before.spread)
    )


def test_an_empty_fleet_is_not_sampled() -> None:
    empty = World(executors=0, shards=10).run_for(seconds=20.0)
    assert empty.soft_state.samples.recent.newest is None


@pytest.fixture
def forty_shards_count_as_large(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make 40 shards too many for a sample to recount, or to compute a bound for."""
    monkeypatch.setattr(sampling, "RECOUNT_MAX", 10)
    monkeypatch.setattr(sampling, "BOUND_MAX", 10)


@pytest.mark.usefixtures("forty_shards_count_as_large")
def test_a_large_namespace_without_a_pass_is_sampled_from_its_executors_total_loads() -> None:
    world = world_with_uneven_loads(mode=BalancerMode.OFF).run_for(seconds=30.0)
    assert world.soft_state.samples.recent.newest.mean == pytest.approx(120 / 4)


@pytest.mark.usefixtures("forty_shards_count_as_large")
def test_the_sample_of_a_large_namespace_repeats_the_figures_of_the_last_pass() -> None:
    balanced = world_with_uneven_loads().run_for(seconds=60.0)
    soft = balanced.soft_state
    assert soft.balancer.last_pass is not None
    assert soft.balancer.last_pass.plan is not None
    newest = soft.samples.recent.newest
    assert newest is not None
    soft.samples.sampled_at = 0.0  # make a sample due
    take_sample(balanced.namespace, soft, balanced.now, newest.at_ms + 1)
    repeated = soft.samples.recent.newest
    assert repeated is not None
    assert repeated.hottest == soft.balancer.last_pass.plan.before.hottest_utilisation
    assert repeated.best_possible == soft.balancer.last_pass.plan.bound.max


def test_a_sample_computes_no_bound_for_too_many_shards(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The 40 shards exceed `BOUND_MAX`, and with balancing off no pass supplies a bound."""
    monkeypatch.setattr(sampling, "BOUND_MAX", 10)
    world = world_with_uneven_loads(mode=BalancerMode.OFF).run_for(seconds=30.0)
    newest = world.soft_state.samples.recent.newest
    assert newest is not None
    assert newest.best_possible is None


def test_there_is_no_bound_without_open_executors() -> None:
    cordoned = world_with_uneven_loads(mode=BalancerMode.OFF).run_for(seconds=20.0)
    for name in cordoned.namespace.executors:
        cordoned.apply_command(cmd.cordon(name))
    cordoned.run_for(SAMPLE_S + 1)
    newest = cordoned.soft_state.samples.recent.newest
    assert newest is not None
    assert newest.best_possible is None


def test_without_loads_the_shard_counts_are_sampled():
    world = World(executors=2, shards=5, load_of=lambda _: 0.0).run_until_settled()
    point = world.run_for(2 * SAMPLE_S).soft_state.samples.counts.newest
    assert (point.hottest, point.mean, point.coldest) == (3, 2.5, 2)
