"""`list_holds` lists each hold while it lasts, and only harmful ones need attention.

A hold is a condition that delays failover, assignment or balancing, named here as "kind/reason".
Its `needs_attention` says whether an operator should act, and `retry_in_s` when the leader will.

- `skipped/…`: no balancing is done. The reason is `listening` while a new leader collects loads,
  `stale_data` without recent loads, and `quiet` if all executors are lightly loaded.
- `blocked/…`: a pass cannot relieve the hottest executor. The reason is `floor` if its shards would
  overload any other.
- `failover/…`: failover is paused because half of the executors or more went silent.
- `saturated/…`: executors are at their capacity, and balancing will not help.

`rebalance_obstacle` is the reason why a rebalance that an operator requests would move nothing.

`World` runs a real controller against the simulated executors e1, e2, … in virtual time. By default
it has three executors and 12 shards, each with a load of 1.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands, messages
from coordinator.core.balancing.decisions.passes import plan_balance
from coordinator.core.balancing.decisions.quiet import is_even_enough
from coordinator.core.balancing.trackers.urgency import CHANGE_WINDOW_S
from coordinator.core.failures.health.retries import MEMORY_S
from coordinator.core.failures.trackers.last_errors import fenced_epoch
from coordinator.core.model.policy import BalanceBy, BalancerMode, LeaseLoss, Policy
from coordinator.core.model.reports import JobReport, ProcessSignals
from coordinator.core.planner.model import BlockedExecutor, BlockedReason
from coordinator.core.queries.conditions.assignment import REFUSED_JOIN_S
from coordinator.core.queries.holds import remedy
from coordinator.core.tracking.capacity import is_saturated
from shard_coordinator.fencing.tokens import Token, fenced_out
from tests.core import command_builders as cmd
from tests.core.builders import balancer_policy
from tests.core.controller_world import World, fast_balancing_policy
from tests.core.queries.findings import assert_advice_uses_real_commands, holds_by_name
from tests.core.queries.world_queries import explain_shard, rebalance_obstacle
from tests.core.simulated_executor import UNDECLARED_CAPACITY


def crash_executors(world: World, count):
    """Crash e1, e2 and so on."""
    for number in range(1, count + 1):
        world.executors[f"e{number}"].crash(world.now)


def fail_starts_everywhere(world: World, keys):
    for executor in world.executors.values():
        executor.fails_to_start = set(keys)


def run_until_hold(world, name):
    """Run until the hold is listed, and return it."""
    world.run_until(lambda _: name in holds_by_name(world), within_s=120)
    return holds_by_name(world)[name]


def running_world(*, executors=3, shards=12, capacity=100.0, **options):
    """A fleet that has run for 20 s with all shards assigned. `capacity` is per executor."""
    world = World(executors=executors, shards=shards, **options)
    for executor in world.executors.values():
        executor.capacity = capacity
    return world.run_until_settled().run_for(seconds=20)


@pytest.mark.parametrize("reason", sorted({*messages.SKIPS, *messages.BLOCKS, "quiet"}))
def test_the_advice_for_every_skipped_or_blocked_pass_names_real_commands(reason):
    assert_advice_uses_real_commands(reason)


def test_a_healthy_fleet_has_no_hold():
    world = running_world()
    assert holds_by_name(world) == {}
    assert rebalance_obstacle(world) == ""


@pytest.mark.parametrize("mode", [BalancerMode.OFF, BalancerMode.DRY_RUN])
def test_a_balancer_that_an_operator_turned_off_or_to_dry_run_needs_no_attention(mode):
    world = running_world(policy=fast_balancing_policy(mode=mode)).run_for(seconds=70)
    assert not holds_by_name(world)[f"skipped/{mode}"].needs_attention
    assert rebalance_obstacle(world) == mode


@pytest.mark.parametrize(
    ("load_of_e1s_shards", "needs_attention"), [(1.0, False), (2.0, False), (4.7, True)]
)
def test_listening_needs_attention_only_if_an_executor_suffers(load_of_e1s_shards, needs_attention):
    # Run until the executors' joins no longer count as a recent change of the fleet.
    world = running_world(capacity=20.0).run_for(CHANGE_WINDOW_S)
    keys = set(world.namespace.owned("e1"))
    world.load_of = lambda key: load_of_e1s_shards if key in keys else 1.0
    world.elect_leader()
    assert not run_until_hold(world, "skipped/listening").needs_attention
    # A skipped pass can need attention only after a minute.
    world.run_for(seconds=70)
    assert holds_by_name(world)["skipped/listening"].needs_attention == needs_attention


@pytest.mark.parametrize(
    ("capacity", "needs_attention"), [(UNDECLARED_CAPACITY, False), (10.0, False), (4.3, True)]
)
def test_a_slow_deploy_needs_attention_only_if_an_executor_suffers(capacity, needs_attention):
    world = running_world(capacity=capacity)
    world.add_executor("new").capacity = capacity
    for name, executor in world.executors.items():
        executor.version = "2" if name == "new" else "1"
        executor.next_heartbeat_at = world.now
    hold = holds_by_name(world.run_for(seconds=70))["skipped/mixed_versions"]
    assert hold.needs_attention == needs_attention


@pytest.mark.parametrize(
    ("executors", "shards", "load", "capacity", "expected"),
    [
        (2, 1, None, UNDECLARED_CAPACITY, []),
        (3, 5, None, 2.0, []),
        (2, 1, 50.0, UNDECLARED_CAPACITY, ["skipped/nothing_worth_it"]),
        (2, 3, 50.0, UNDECLARED_CAPACITY, ["skipped/nothing_worth_it"]),
        (2, 3, 30.0, 100.0, ["skipped/nothing_worth_it"]),
        (2, 3, 46.0, 100.0, ["blocked/capacity"]),
        (2, 1, 92.0, 100.0, ["blocked/floor"]),
    ],
)
def test_unevenness_that_no_move_improves_matters_only_on_a_nearly_full_executor(
    executors, shards, load, capacity, expected
):
    world = running_world(
        executors=executors, shards=shards, capacity=capacity, load_of=lambda _: load
    )
    holds, soft = holds_by_name(world), world.soft_state
    assert list(holds) == expected
    assert not any(hold.needs_attention for hold in holds.values())
    is_even = is_even_enough(world.namespace, soft, world.fleet_totals(), soft.stats.plan)
    assert is_even == ("blocked/capacity" not in holds)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("shards", "load", "capacity", "is_pinned", "is_reported"),
    [
        pytest.param(8, 20.0, UNDECLARED_CAPACITY, False, True, id="uneven"),
        pytest.param(8, 20.0, 200.0, False, True, id="uneven with room"),
        pytest.param(8, 20.0, UNDECLARED_CAPACITY, True, True, id="also pinned"),
        pytest.param(8, 1.0, UNDECLARED_CAPACITY, False, False, id="even"),
        pytest.param(8, 20.0, 1000.0, False, False, id="quiet"),
        pytest.param(3, 1.0, UNDECLARED_CAPACITY, False, False, id="three on two"),
        pytest.param(2, 20.0, UNDECLARED_CAPACITY, False, False, id="one heavy shard"),
        pytest.param(1, 20.0, UNDECLARED_CAPACITY, False, False, id="standby"),
    ],
)
def test_a_cordon_is_reported_only_if_it_keeps_the_load_uneven(
    shards, load, capacity, is_pinned, is_reported
):
    world = running_world(executors=2, shards=shards, capacity=capacity)
    keys = set(world.namespace.owned("e1"))
    world.apply_command(cmd.cordon("e2"))
    for key in keys if is_pinned else ():
        world.apply_command(cmd.pin(key, "e1"))
    world.load_of = lambda key: load if key in keys else 1.0
    holds, soft = holds_by_name(world.run_for(seconds=120)), world.soft_state
    assert ("skipped/no_target" in holds) == is_reported
    assert not any(hold.needs_attention for hold in holds.values())  # maintenance fails no check
    is_even = is_even_enough(world.namespace, soft, world.fleet_totals(), soft.stats.plan)
    assert is_even != is_reported


def test_the_leaders_own_cordon_is_not_blamed_for_uneven_load(monkeypatch):
    world = running_world(executors=2, shards=8, capacity=UNDECLARED_CAPACITY)
    keys = set(world.namespace.owned("e1"))
    world.apply_command(cmd.cordon("e2"))
    world.load_of = lambda key: 20.0 if key in keys else 1.0
    namespace, soft = world.run_for(seconds=120).namespace, world.soft_state
    assert soft.stats.plan.needs_uncordon
    (cordon,) = namespace.cordons.values()
    monkeypatch.setattr(type(cordon), "is_automatic", True)
    # Only the balancer runs, because the controller would end this cordon of a healthy worker.
    soft.balancer.next_pass_at = world.now
    plan_balance(namespace, soft, world.now, world.wall_ms)
    assert not soft.stats.plan.needs_uncordon


def test_a_cordon_on_a_drained_executor_is_not_blamed_for_uneven_load():
    world = running_world(shards=3, capacity=UNDECLARED_CAPACITY)
    world.apply_command(cmd.cordon("e3"))
    world.apply_command(cmd.drain("e3"))
    assert list(holds_by_name(world.run_for(seconds=120))) == ["skipped/nothing_worth_it"]


@pytest.mark.parametrize("cooldown_s", [None, 86_400.0])
def test_only_a_cooldown_that_the_user_has_set_makes_a_fleet_too_uneven(cooldown_s):
    world = running_world(capacity=20.0, policy=balancer_policy(cooldown_s=cooldown_s))
    soft = world.soft_state
    plan = replace(soft.stats.plan, blocked=BlockedExecutor("e1", BlockedReason.COOLDOWN))
    fleet = replace(world.fleet_totals(), loads={"e1": 10.0, "e2": 1.0, "e3": 1.0})
    assert is_even_enough(world.namespace, soft, fleet, plan) == (cooldown_s is None)


def test_stale_loads_need_attention_after_a_minute():
    world = running_world()
    world.load_of = lambda _: None
    assert not run_until_hold(world, "skipped/stale_data").needs_attention
    world.run_for(seconds=61)
    assert holds_by_name(world)["skipped/stale_data"].needs_attention


def test_a_lasting_overload_does_not_discard_accurate_smoothed_loads():
    """In an overload, the leader may discard only smoothed loads that recent reports contradict."""
    world = running_world(capacity=20.0)
    # Pinning all shards to e1 overloads it for good.
    for key in world.namespace.shards:
        world.apply_command(cmd.pin(key, "e1"))
    world.run_for(seconds=240)
    assert "blocked/pinned" in holds_by_name(world)
    # The shard's smoothed load still rests on the reports of the whole run.
    assert world.soft_state.loads.measured_s("0") > 230


def test_pins_block_a_pass():
    world = running_world(policy=fast_balancing_policy(), capacity=20.0)
    for key in world.namespace.shards:
        world.apply_command(cmd.pin(key, "e1"))
    assert run_until_hold(world, "blocked/pinned").needs_attention
    world.apply_command(cmd.pause_balancer())
    assert "blocked/pinned" not in holds_by_name(world)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("capacity", "expected_hold"),
    [(11.0, "blocked/floor"), (20.0, "skipped/nothing_worth_it"), (1000.0, "skipped/quiet")],
)
def test_a_very_heavy_shard_blocks_balancing_only_if_its_executor_is_nearly_full(
    capacity, expected_hold
):
    world = running_world(policy=fast_balancing_policy(), capacity=capacity)
    world.load_of = lambda key: 10.0 if key == "0" else 0.1
    world.run_for(seconds=120)
    assert list(holds_by_name(world)) == [expected_hold]


def test_failover_happens_at_the_announced_time():
    # Half of the six executors crash, which pauses failover.
    world = running_world(executors=6)
    crash_executors(world, count=3)
    left_s = run_until_hold(world, "failover/waiting").retry_in_s
    # The hold still counts down 2 s before its announced end.
    world.run_for(left_s - 2)
    assert holds_by_name(world)["failover/waiting"].retry_in_s == pytest.approx(2)
    # The crashed executors are gone 2 s after that end.
    world.run_for(seconds=4)
    assert set(world.namespace.executors) == {"e4", "e5", "e6"}
    assert "failover/waiting" not in holds_by_name(world)


@pytest.mark.heavy
@pytest.mark.parametrize("crashed_count", [3, 6])
def test_failover_without_room_announces_no_time(crashed_count):
    # Each executor has a load of 2, so none has room for another shard.
    world = running_world(executors=6, capacity=2.5)
    crash_executors(world, count=crashed_count)
    assert run_until_hold(world, "failover/lacks_room").retry_in_s is None


@pytest.mark.parametrize(
    ("setting", "value"), [("mass_failure_hold_s", None), ("on_lease_loss", LeaseLoss.CONTINUE)]
)
def test_an_indefinite_hold_names_its_setting(setting, value):
    """With either setting, only an operator can end the pause of a failover.

    The first removes its time limit. With the second, executors keep running without a lease.
    """
    world = running_world(executors=6, policy=Policy(**{setting: value}))
    crash_executors(world, count=3)
    assert setting in run_until_hold(world, "failover/indefinite").message


def test_failing_starts_are_listed_until_one_succeeds():
    world = World()
    fail_starts_everywhere(world, keys=world.namespace.shards)
    assert run_until_hold(world, "starts_failing/starts_failing").needs_attention
    fail_starts_everywhere(world, keys=[])
    world.run_until_settled().run_for(seconds=5)
    assert "starts_failing/starts_failing" not in holds_by_name(world)


def test_the_highest_fence_ahead_is_listed_until_it_is_passed_or_no_longer_reported():
    world, name = World().run_until_settled(), "starts_failing/fenced_out"
    errors, stored = world.soft_state.errors, world.state.next_epoch + 1_000
    assert fenced_epoch(str(fenced_out(Token("jobs", "1", 7), stored))) == stored
    assert fenced_epoch("OSError: disk full") == 0
    errors.record_fenced("1", stored, world.now)
    errors.record_fenced("2", stored - 1, world.now)
    assert f"'1' is fenced out: its store has epoch {stored}" in holds_by_name(world)[name].message
    assert errors.fence_ahead(world.namespace, world.now + MEMORY_S + 1) is None

    world.apply_command(commands.RaiseEpochFloor(above=stored, at_ms=world.wall_ms))
    reissue = commands.ReissueEpochs(namespace=cmd.NS, keys=("1",), above=stored, at_ms=0)
    world.apply_command(reissue)
    assert name not in holds_by_name(world)


def test_an_automatic_park_announces_its_retry():
    world = World()
    # Shard 7 fails to start everywhere, so the leader parks it as poison.
    fail_starts_everywhere(world, keys=["7"])
    world.run_until(lambda w: w.namespace.strikes.auto_parked, within_s=60)
    world.run_for(seconds=2)
    hold = holds_by_name(world)["parked/poison"]
    assert "7: no error is known. Next retry in" in hold.message
    # An explanation's `stays` says why the shard is not moving.
    assert "retried automatically" in explain_shard(world, "7").stays
    # Once the shard can start, the announced retry ends the hold.
    fail_starts_everywhere(world, keys=[])
    world.run_for(hold.retry_in_s + 20)
    assert "parked/poison" not in holds_by_name(world)


def test_a_backed_off_executor_is_named():
    world = World()
    # e2 fails every start, so the leader gives it no shards until it probes it with one.
    world.executors["e2"].fails_to_start = set(world.namespace.shards)
    name = "backed_off/failed_starts"
    assert ": e2. They are being tested." in run_until_hold(world, name).message
    assert ": e2. Next probe in" in run_until_hold(world.run_for(seconds=20), name).message


def test_a_refused_join_is_a_hold_until_it_succeeds_or_the_executor_stops_trying():
    world = running_world(executors=1)
    record_join = world.soft_state.rollout.record_join
    refusal = commands.Refused(commands.Reason.QUOTA_EXCEEDED, "too many")
    record_join("e2", refusal, world.now)
    record_join("e1", commands.Applied(), world.now)
    hold = holds_by_name(world)["join_refused/join_refused"]
    assert hold.message == "Executor e2 cannot join: too many."
    assert remedy("jobs", hold.reason)
    world.run_for(REFUSED_JOIN_S + 1)  # without a further attempt
    assert holds_by_name(world) == {}
    record_join("e2", refusal, world.now)
    record_join("e2", commands.Applied(), world.now)
    assert holds_by_name(world) == {}


def test_a_full_fleet_cannot_be_relieved():
    # Each executor has a load of 2, which is its whole capacity.
    hold = holds_by_name(running_world(executors=6, capacity=2.0))["saturated/no_relief"]
    assert hold.message.endswith("e1, e2, e3, e4, e5 and 1 more.")


@pytest.mark.parametrize(
    ("slots", "running", "late", "is_named"),
    [(4, 3, 9, True), (4, 4, 9, False), (4, 3, 0, False), (0, 3, 9, True), (0, 1, 9, False)],
)
def test_saturation_names_reserved_slots_only_if_runs_wait_for_them(slots, running, late, is_named):
    world = running_world(executors=6, capacity=2.0)
    sync = JobReport(late=late, running=dict.fromkeys("abcd"[:running], 1.0))
    world.soft_state.jobs.reports["e2"] = {"sync": sync, "report": JobReport()}
    world.soft_state.loads._process["e2"] = ProcessSignals(job_slots=slots)
    message = holds_by_name(world)["saturated/no_relief"].message
    assert ("Runs wait on e2, where slots are reserved" in message) == is_named


def test_an_undeclared_capacity_is_never_full():
    # Each executor has a load of 4, far above the default capacity of 1.
    assert holds_by_name(running_world(capacity=UNDECLARED_CAPACITY)) == {}


@pytest.mark.parametrize("by", [BalanceBy.AUTO, BalanceBy.COUNT])
def test_one_saturated_executor_is_a_fault_only_if_loads_are_ignored(by):
    policy = fast_balancing_policy(by=by, mode=BalancerMode.OFF)
    world = running_world(policy=policy, capacity=100.0)
    # The four shards of e1 rise to a total load of 120.
    keys = set(world.namespace.owned("e1"))
    world.load_of = lambda key: 30.0 if key in keys else 1.0
    world.run_until(lambda _: is_saturated(world.namespace, world.soft_state, "e1"), within_s=60)
    # Balancing by load could relieve e1, so its saturation is then no hold.
    expected = {"saturated/by_count"} if by is BalanceBy.COUNT else {"saturated/relievable"}
    assert holds_by_name(world).keys() - {"skipped/off"} == expected


def test_failed_starts_of_most_shards_are_an_outage_although_the_others_start():
    world = World()
    for executor in world.executors.values():
        executor.fails_to_start = set(world.owners) - {"7", "8", "9"}  # these are placed last
    hold = run_until_hold(world.run_for(seconds=40), "starts_failing/starts_failing")
    assert "most shards fail to start" in hold.message
    assert not world.namespace.strikes.auto_parked
