"""`list_holds` lists each hold while it lasts, and only harmful ones need attention.

A hold is a condition that delays failover, assignment or balancing, written here as "kind/reason".
`skipped/...` means that no balancing is done: `listening` while a new leader collects loads,
`stale_data` without recent loads, and `quiet` if all executors are lightly loaded. `blocked/...`
means that a pass cannot relieve the hottest executor: `floor` if its shards would overload any
other. `failover/...` is the pause when half of the executors or more go silent.

`World` runs a real controller against simulated executors, and `run` takes virtual seconds. A
hold's `needs_attention` says whether an operator should act, and `retry_in_s` when the leader will.

`world.executors` holds the executors e1, e2, ..., `world.owners` maps every shard key to its owner,
and `world.load_of` gives each shard's load. `elect` starts a new leader. `fast_balancing_policy`
shortens the balancer's periods. `why_no_rebalance` returns the reason why a requested rebalance
could not run, or "". In `explanation_of`, `stays` says why a shard is not moving, and `elsewhere`
why each other executor does not get it.
"""

import re
import shlex
from dataclasses import replace

import pytest

from coordinator.core.controller import messages
from coordinator.core.controller.fleet import build_fleet
from coordinator.core.model.policy import BalanceBy, BalancerMode, LeaseLoss, Policy
from coordinator.core.planner import RejectionRule
from coordinator.core.queries.explain import explain
from coordinator.core.queries.holds import list_holds, remedy, why_no_rebalance
from coordinator.core.tracking.urgency import CHANGE_WINDOW_S
from tests.client.cli_run import commands_by_name
from tests.core import command_builders as cmd
from tests.core.controller_world import WALL_MS, World, fast_balancing_policy


def leader_clocks(world):
    """The leader's monotonic time in seconds and its wall time in milliseconds."""
    return world.now, WALL_MS + round(world.now * 1000)


def holds(world):
    """The current holds by "kind/reason". Also checks their remedies."""
    soft = world.soft_state
    result = list_holds(
        world.namespace, soft, build_fleet(world.namespace, soft, world.now), *leader_clocks(world)
    )
    for hold in result:
        check_remedy(hold.reason)
    return {f"{hold.kind}/{hold.reason}": hold for hold in result}


def check_remedy(reason):
    """Assert that the `shardctl` commands and options in a hold's advice exist."""
    for line in re.findall(r"`shardctl (?:-n jobs )?(.*?)`", remedy("jobs", reason)):
        group, verb, *rest = shlex.split(line)
        options = {
            name for param in commands_by_name()[f"{group} {verb}"].params for name in param.opts
        }
        assert {word for word in rest if word.startswith("--")} <= options


def run_until_hold(world, name):
    """Run until the hold is listed, and return it."""
    world.run_until(lambda _: name in holds(world), within_s=120)
    return holds(world)[name]


def running_world(executors=3, shards=12, capacity=100.0, **options):
    """A fleet that has run for 20 s with all shards assigned, by default at load 1 each."""
    world = World(executors=executors, shards=shards, **options)
    for member in world.executors.values():
        member.capacity = capacity
    return world.run_until_settled().run_for(seconds=20)


def kill(world, count):
    """Crash the first `count` executors."""
    for member in list(world.executors.values())[:count]:
        member.crash(world.now)
    return world


def explanation_of(world, key):
    return explain(
        world.namespace, world.soft_state, world.namespace.shards[key], *leader_clocks(world)
    )


@pytest.mark.parametrize("reason", sorted({*messages.SKIPS, *messages.BLOCKS, "quiet"}))
def test_remedies_name_real_commands(reason):
    check_remedy(reason)


def test_a_healthy_fleet_has_no_hold():
    world = running_world()
    assert holds(world) == {}
    assert why_no_rebalance(world.namespace, world.soft_state, *leader_clocks(world)) == ""


@pytest.mark.parametrize("mode", [BalancerMode.OFF, BalancerMode.DRY_RUN])
def test_a_balancer_that_an_operator_turned_off_or_to_dry_run_needs_no_attention(mode):
    world = running_world(policy=fast_balancing_policy(mode=mode)).run_for(seconds=70)
    assert not holds(world)[f"skipped/{mode}"].needs_attention
    assert why_no_rebalance(world.namespace, world.soft_state, *leader_clocks(world)) == mode


@pytest.mark.parametrize("heavy", [1.0, 2.0])
def test_listening_needs_attention_only_on_an_uneven_fleet(heavy):
    """`heavy` is the load of each shard of e1. All other shards have a load of 1."""
    # Run until the executors' joins no longer count as a recent change of the fleet.
    world = running_world(capacity=20.0).run_for(CHANGE_WINDOW_S)
    keys = set(world.namespace.owned("e1"))
    world.load_of = lambda key: heavy if key in keys else 1.0
    world.elect_leader()
    assert not run_until_hold(world, "skipped/listening").needs_attention
    # A skipped pass can need attention only after a minute.
    assert holds(world.run_for(seconds=70))["skipped/listening"].needs_attention == (heavy > 1)


def test_stale_loads_need_attention_after_a_minute():
    world = running_world()
    world.load_of = lambda _: None
    assert not run_until_hold(world, "skipped/stale_data").needs_attention
    assert holds(world.run_for(seconds=61))["skipped/stale_data"].needs_attention


def test_lasting_overload_keeps_smoothed_loads_that_agree_with_recent_reports():
    world = running_world(capacity=20.0)
    # Pinning all shards to e1 overloads it for good.
    for key in world.owners:
        world.apply_command(cmd.pin(key, "e1"))
    world.run_for(seconds=240)
    # A lasting overload discards smoothed loads that are out of date. This one was kept: it still
    # rests on about the whole 240 s of reports.
    assert world.soft_state.loads.measured_s("0") > 230
    assert "blocked/pinned" in holds(world)


def test_pins_block_a_pass():
    world = running_world(policy=fast_balancing_policy(), capacity=20.0)
    for key in world.owners:
        world.apply_command(cmd.pin(key, "e1"))
    assert run_until_hold(world, "blocked/pinned").needs_attention


@pytest.mark.parametrize(("capacity", "is_blocked"), [(20.0, True), (1000.0, False)])
def test_a_very_heavy_shard_blocks_balancing_unless_its_executor_is_almost_idle(
    capacity, is_blocked
):
    world = running_world(policy=fast_balancing_policy(), capacity=capacity)
    world.load_of = lambda key: 10.0 if key == "0" else 0.1
    world.run_for(seconds=120)
    assert list(holds(world)) == ["blocked/floor" if is_blocked else "skipped/quiet"]


def test_failover_happens_at_the_announced_time():
    # Half of the six executors crash, which pauses failover.
    world = kill(running_world(executors=6), count=3)
    left_s = run_until_hold(world, "failover/waiting").retry_in_s
    # The hold still counts down 2 s before its announced end.
    assert holds(world.run_for(left_s - 2))["failover/waiting"].retry_in_s == pytest.approx(2)
    # The crashed executors are gone 2 s after that end.
    assert not world.run_for(seconds=4).namespace.executors.keys() & {"e1", "e2", "e3"}
    assert "failover/waiting" not in holds(world)


@pytest.mark.parametrize("crashed_count", [3, 6])
def test_failover_without_room_announces_no_time(crashed_count):
    # Each executor has a load of 2, so none has room for another shard.
    world = kill(running_world(executors=6, capacity=2.5), crashed_count)
    assert run_until_hold(world, "failover/lacks_room").retry_in_s is None


@pytest.mark.parametrize(
    ("setting", "value"), [("mass_failure_hold_s", None), ("on_lease_loss", LeaseLoss.CONTINUE)]
)
def test_an_indefinite_hold_names_its_setting(setting, value):
    world = kill(running_world(executors=6, policy=replace(Policy(), **{setting: value})), count=3)
    assert setting in run_until_hold(world, "failover/indefinite").message


def test_failing_starts_are_listed_until_one_succeeds():
    world = World()
    for member in world.executors.values():
        member.fails_to_start = set(world.owners)
    assert run_until_hold(world, "starts_failing/starts_failing").needs_attention
    for member in world.executors.values():
        member.fails_to_start = set()
    assert "starts_failing/starts_failing" not in holds(
        world.run_until_settled().run_for(seconds=5)
    )


def test_an_automatic_park_announces_its_retry():
    world = World()
    # Shard 7 fails to start everywhere, so the leader parks it as poison.
    for member in world.executors.values():
        member.fails_to_start = {"7"}
    run_until_hold(world, "parked/poison")
    hold = holds(world.run_for(seconds=2))["parked/poison"]
    assert ": 7. Next retry in" in hold.message
    assert "retried automatically" in explanation_of(world, "7").stays
    # Once the shard can start, the announced retry ends the hold.
    for member in world.executors.values():
        member.fails_to_start = set()
    assert "parked/poison" not in holds(world.run_for(hold.retry_in_s + 2))


def test_a_backed_off_executor_is_named():
    world = World()
    # e2 fails every start, so the leader gives it no shards until it probes it with one.
    world.executors["e2"].fails_to_start = set(world.owners)
    assert ": e2. Next probe in" in run_until_hold(world, "backed_off/failed_starts").message


def test_a_full_fleet_cannot_be_relieved():
    # Each executor has a load of 2, which is its whole capacity.
    hold = holds(running_world(executors=6, capacity=2.0))["saturated/no_relief"]
    assert hold.message.endswith("e1, e2, e3, e4, e5 and 1 more.")


def test_an_undeclared_capacity_is_never_full():
    # A simulated executor with a capacity of 1.0 declares none. Each has a load of 4.
    assert holds(running_world(capacity=1.0)) == {}


@pytest.mark.parametrize("by", [BalanceBy.AUTO, BalanceBy.COUNT])
def test_one_saturated_executor_is_a_hold_only_if_loads_are_ignored(by):
    world = running_world(policy=fast_balancing_policy(by=by, mode=BalancerMode.OFF))
    keys = set(world.namespace.owned("e1"))
    world.load_of = lambda key: 30.0 if key in keys else 1.0
    world.run_until(lambda _: world.soft_state.is_saturated(world.namespace, "e1"), within_s=60)
    # Balancing by load could relieve e1, so its saturation is then no hold.
    expected = {"saturated/by_count"} if by is BalanceBy.COUNT else set()
    assert holds(world).keys() - {"skipped/off"} == expected


def test_explanations_and_measured_results_use_shard_counts_if_no_load_is_reported():
    # e1 owns all 12 shards and reports no load. Then e2 joins, and a rebalance is requested.
    world = running_world(
        executors=1, capacity=1.0, load_of=lambda _: None, policy=fast_balancing_policy()
    )
    world.add_executor("e2")
    world.run_for(seconds=1)
    world.soft_state.balancer.request_rebalance(world.now)
    key = next(iter(world.namespace.owned("e1")))
    assert "urgent rebalance" in explanation_of(world, key).stays
    world.run_for(seconds=120)
    # Afterwards the other executor is rejected because it has just as many shards.
    assert explanation_of(world, key).elsewhere[0].rule is RejectionRule.NOT_COLDER
    # `realised` is the balance measured after the moves: 12 shards on two executors.
    assert world.soft_state.balancer.decisions.all()[0].realised.figures.hottest_utilisation == 6
