"""`LeaderStats`, the counters and histograms behind the leader's metrics.

They cover handoffs, balancing passes and the time that shards are *vacant*, or without an owner.
`update_handoffs` takes the (key, epoch) of the handoffs in progress, and ends the timing of all
others. A handoff ends as `ARRIVED` if its target got the shard, and as `OTHERWISE` if not.

`stats.handoffs` and `stats.passes` are histograms of durations: `total_s` is their sum, and
`cumulative()` returns (upper bound, count up to it) per bucket. A pass's *outcome* is a label, such
as "level". A plan is *blocked* if the fleet is uneven but the planner may not improve it.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on. `World` runs the real controller against simulated executors in
virtual time.
"""

from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.core import commands
from coordinator.core.histogram import LONG_S, SHORT_S, Histogram
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import HandoffStart
from coordinator.core.planner import PlanExecutor, PlanShard, ShardHold
from coordinator.core.tracking.stats import LASTING_SKIPS, HandoffEnd, LeaderStats, vacant_count
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, epoch_of, namespace_of, start_handoff, state_with
from tests.core.command_builders import AT_MS, NS
from tests.core.controller_world import LEASE_EXPIRY_S, World, fast_balancing_policy
from tests.core.planner.fleets import plan_fine_tuning


def test_bucket_bounds_are_inclusive_and_the_last_bucket_is_unbounded() -> None:
    durations = Histogram((1.0, 2.0))
    for seconds in (0.0, 1.0, 1.5, 2.0, 100.0):
        durations.observe(seconds)
    assert durations.cumulative() == [(1.0, 2), (2.0, 4), (inf, 5)]
    assert durations.total_s == 104.5


@given(st.lists(st.floats(0, 1_000)), st.sampled_from([SHORT_S, LONG_S]))
def test_every_duration_is_counted_once_and_buckets_never_fall(
    seconds: list[float], bounds_s: tuple[float, ...]
) -> None:
    durations = Histogram(bounds_s)
    for second in seconds:
        durations.observe(second)
    counts = [count for _, count in durations.cumulative()]
    assert counts == sorted(counts)
    assert counts[-1] == len(seconds)
    for bound_s, count in durations.cumulative():
        assert count == sum(value <= bound_s for value in seconds)


def test_a_handoff_is_timed_from_its_commit_to_the_new_ownership() -> None:
    state = state_with(executors=2, shards=1)
    namespace = namespace_of(state)
    move = HandoffStart("0", epoch_of(state, "0"), target="e2", cause=Cause.BALANCE)
    stats = LeaderStats()
    assert stats.oldest_handoff_s(now=5.0) == 0.0
    apply_ok(state, commands.StartHandoffs(namespace=NS, moves=(move,), at_ms=AT_MS))
    stats.record_handoff(namespace, move, now=10.0)
    stats.update_handoffs(namespace, open_now=[("0", move.epoch)], now=10.5)
    assert stats.oldest_handoff_s(now=11.0) == 1.0
    apply_ok(state, cmd.acknowledge("e1", released=[("0", move.epoch)]))
    stats.update_handoffs(namespace, open_now=[], now=12.0)
    assert stats.handoffs.total_s == 2.0
    assert stats.handoff_ends == {HandoffEnd.ARRIVED: 1}
    assert stats.oldest_handoff_s(now=13.0) == 0.0


@pytest.mark.parametrize(("key", "target"), [("unknown-shard", "e1"), ("0", "unknown-executor")])
def test_a_handoff_that_the_state_machine_did_not_start_is_not_counted(key, target) -> None:
    namespace = namespace_of(state_with(executors=2, shards=2))
    stats = LeaderStats()
    move = HandoffStart(key, epoch=1, target=target, cause=Cause.BALANCE)
    stats.record_handoff(namespace, move, now=1.0)
    stats.update_handoffs(namespace, open_now=[], now=2.0)
    assert stats.handoff_ends == {}


def test_a_handoff_whose_target_is_lost_is_counted_but_not_timed() -> None:
    state = state_with(executors=2, shards=2)
    stats = LeaderStats()
    start_handoff(state, "0", target="e2")
    stats.update_handoffs(namespace_of(state), open_now=[("0", epoch_of(state, "0"))], now=3.0)
    apply_ok(state, cmd.close_incarnation("e2"))
    stats.update_handoffs(namespace_of(state), open_now=[], now=4.0)
    assert stats.handoff_ends == {HandoffEnd.OTHERWISE: 1}
    assert stats.handoffs.total_s == 0.0


def test_unowned_seconds_are_summed_over_shards() -> None:
    stats = LeaderStats()
    stats.record_vacant(count=0, now=10.0)
    assert stats.vacant_since is None
    stats.record_vacant(count=3, now=12.0)  # no shard was unowned until now
    stats.record_vacant(count=1, now=14.0)
    stats.record_vacant(count=0, now=15.5)
    stats.record_vacant(count=0, now=99.0)
    assert stats.vacant_shard_s(99.0) == 3 * 2.0 + 1.5  # three shards for 2 s, then one for 1.5 s
    assert stats.vacant_since is None
    # `vacant_since` is the start of the period in which some shard has been vacant.
    stats.record_vacant(count=2, now=100.0)
    stats.record_vacant(count=5, now=101.0)
    assert stats.vacant_since == 100.0
    assert stats.vacant_shard_s(111.0) == 7.5 + 2 * 1.0 + 5 * 10.0  # it grows between records


# `plan_fine_tuning` plans one balancing pass, of at most `budget` moves. The gaps are the load
# differences at which it starts and stops. Here, neither executor has a shard.
BALANCED_PLAN = plan_fine_tuning(
    (PlanExecutor("a"), PlanExecutor("b")), {}, start_gap=0.1, stop_gap=0.1, budget=9
)
# "a" has all the load, but its shards are pinned.
BLOCKED_PLAN = plan_fine_tuning(
    (PlanExecutor("a"), PlanExecutor("b")),
    {"a": [PlanShard(f"a{number}", 1.0, ShardHold.PINNED) for number in range(3)]},
    start_gap=0.1,
    stop_gap=0.1,
    budget=9,
)


def test_passes_are_counted_by_outcome_and_blocked_plans_by_reason() -> None:
    stats = LeaderStats()
    for outcome, plan, seconds in (
        ("level", BALANCED_PLAN, 0.0),
        ("off", None, 0.0),
        ("blocked", BLOCKED_PLAN, 0.2),
    ):
        stats.record_pass_start(now=50.0)
        stats.record_pass_end(outcome, plan=plan, now=50.0 + seconds)
    assert stats.outcomes == {"level": 1, "blocked": 1, "off": 1}
    assert stats.blocked == {"pinned": 1}
    # All three passes were timed, including the one without a plan.
    assert stats.passes.cumulative()[-1] == (inf, 3)
    assert stats.passes.total_s == pytest.approx(0.2)


def test_the_latest_plan_is_kept_over_brief_skips_and_forgotten_when_the_balancer_is_off() -> None:
    stats = LeaderStats()
    stats.record_pass_end("nothing_worth_it", plan=BLOCKED_PLAN, now=1.0)
    # A skipped pass has a reason but no plan. These reasons are transient.
    for reason in ("suspect_executor", "stale_data", "mixed_versions", "mass_failure"):
        stats.record_pass_end(reason, plan=None, now=2.0)
        assert stats.plan is BLOCKED_PLAN
    for lasting_reason in LASTING_SKIPS:
        stats.plan = BLOCKED_PLAN
        stats.record_pass_end(lasting_reason, plan=None, now=3.0)
        assert stats.plan is None


def test_a_leader_counts_its_passes_and_times_the_handoffs_of_a_drain() -> None:
    world = World(executors=3, shards=12, policy=fast_balancing_policy()).run_until_settled()
    world.run_for(seconds=30.0)
    stats = world.soft_state.stats
    assert stats.outcomes
    drained_shards = world.shard_counts["e1"]
    world.apply_command(cmd.drain("e1"))
    world.run_until(lambda w: w.executor_status("e1") == "drained", within_s=60.0)
    world.run_for(seconds=2.0)
    assert stats.handoff_ends[HandoffEnd.ARRIVED] >= drained_shards > 0
    assert 0.0 < stats.handoffs.total_s / drained_shards < 5.0


def test_a_failover_adds_at_most_a_second_of_downtime_per_shard_to_the_lease() -> None:
    """An expiry reassigns the shards in the same commit."""
    world = World(executors=3, shards=12, policy=fast_balancing_policy()).run_until_settled()
    world.run_for(seconds=30.0)
    stats = world.soft_state.stats
    vacant_before_s, lost_shards = stats.vacant_shard_s(world.now), world.shard_counts["e2"]
    world.crash("e2")
    world.run_until(lambda w: "e2" not in w.namespace.executors, within_s=60.0)
    world.run_until_settled()
    world.run_for(seconds=1.5)
    vacant_s = stats.vacant_shard_s(world.now) - vacant_before_s
    assert vacant_s / lost_shards <= LEASE_EXPIRY_S + 1.0
    assert vacant_count(world.namespace) == 0
