"""An executor whose shards have lost their load together is not given more for that."""

import random

import pytest

from coordinator.core.balancing.decisions import passes
from coordinator.core.balancing.decisions.vanished import observe_vanished_loads
from coordinator.core.model.policy import BalanceBy, BalancerMode, Policy
from coordinator.core.model.pools import Pool
from coordinator.core.placement.executor_choice import choose_executors
from coordinator.core.queries.conditions.model import Severity
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, balancer_policy
from tests.core.controller.feedback import CAPACITY, Hosts
from tests.core.placement.pools_and_ceilings import change_policy, reason_for_staying
from tests.core.queries.findings import holds_by_name

BROKEN = 0.02


def broken_fleet(size=4, *, for_s=600, age_s=120, **arguments):
    """The work of e1 has failed for so long that its means have mostly faded."""
    world = Hosts(size, age_s=age_s, **arguments)
    world.cost["e1"] = BROKEN
    return world.play(for_s)


@pytest.mark.heavy
@pytest.mark.parametrize("size", [2, 4, 12])
def test_nothing_moves_and_a_notice_names_the_executor(size):
    world = broken_fleet(size, age_s=400)
    assert not world.started_handoffs(world.changed_at)
    (hold,) = holds_by_name(world).values()
    assert (hold.kind, hold.severity) == ("load_vanished", Severity.NOTICE)
    assert "e1 (from 1." in hold.message
    assert " to 0.02" in hold.message
    for name in ("e1", "e2"):
        assert "on e1 have lost their load" in reason_for_staying(
            world, world.keys_owned_by(name)[0]
        )


@pytest.mark.heavy
def test_an_executor_that_joins_broken_gets_only_its_share():
    world = Hosts()
    world.start("e5")
    world.cost["e5"] = BROKEN
    assert world.play(900).demand_on("e5") < 1.1 * 2.4 / 5
    assert world.vanished == {"e5"}


def test_it_is_found_although_most_shards_are_always_idle():
    world = Hosts(age_s=10)
    for name in world.executors:
        keys = world.keys_owned_by(name)
        world.demand |= dict.fromkeys(keys[:4], 0.15) | dict.fromkeys(keys[4:], 0.0)
    world.play(400).cost["e1"] = BROKEN
    assert world.play(60).vanished == {"e1"}


def elect(world):
    world.elect_leader()


def restart(world):
    world.executors["e1"].restart(is_proven_dead=True)


def exit_and_return(world):
    world.stop_and_leave("e1")
    world.play(10).executors["e1"].restart()


def add_a_healthy_one(world):
    world.start(f"e{len(world.executors) + 1}")


def fail_everywhere(world):
    world.scale(world.demand, 0.01)
    world.play(60).scale(world.demand, 100)


@pytest.mark.heavy
@pytest.mark.parametrize(
    "event", [elect, restart, exit_and_return, add_a_healthy_one, fail_everywhere]
)
def test_it_does_not_grow_step_by_step(event):
    world = broken_fleet()
    for _ in range(3):
        event(world)
        assert world.play(400).demand_on("e1") < 0.75
        assert world.vanished == {"e1"}
        former = world.soft_state.vanished.executors["e1"].former_total
        assert former > 0.6 * CAPACITY * world.demand_on("e1")


@pytest.mark.heavy
@pytest.mark.parametrize(
    "leave",
    [lambda world: world.apply_command(cmd.drain("e1")), lambda world: world.crash("e1")],
    ids=["drain", "crash"],
)
def test_its_shards_are_placed_by_their_former_loads(leave):
    world = broken_fleet(for_s=1800)
    change_policy(world, balancer=balancer_policy(mode=BalancerMode.OFF).balancer)
    apply_ok(world.state, cmd.retire(max(world.keys_owned_by("e2"), key=world.demand.get)))
    leave(world.play(10))
    world.play(30)
    assert max(map(world.demand_on, world.executors)) < 0.83
    assert not world.vanished


def test_a_shard_that_an_operator_moves_gets_its_mean_back():
    world = broken_fleet()
    key = world.keys_owned_by("e1")[0]
    apply_ok(world.state, cmd.move_shard(key, "e2"))
    assert world.play(10).soft_state.loads.smoothed(key) > 0.8 * CAPACITY * world.demand[key]


@pytest.mark.parametrize("mode", [BalancerMode.ON, BalancerMode.OFF])
@pytest.mark.long
def test_it_gets_its_share_of_keys_that_come_and_go_also_after_an_election(mode):
    world = broken_fleet(policy=balancer_policy(mode=mode))
    for old in range(96):
        apply_ok(world.state, cmd.retire(str(old)))
        world.declare({str(old + 48): 0.05})
        world.play(10)
        if old == 60:
            world.elect_leader()
    assert 10 <= world.shard_counts["e1"] <= 13
    assert world.vanished == {"e1"}


@pytest.mark.heavy
@pytest.mark.parametrize("backlog", [0, 10_000], ids=["singly", "in bundles"])
def test_it_gets_neither_most_nor_the_heaviest_of_another_executors_shards(backlog):
    world = broken_fleet()
    apply_ok(world.state, cmd.cordon("e2"))
    shards = world.namespace.shards.get_all(world.keys_owned_by("e2"))
    placed = choose_executors(world.soft_state, world.fleet_totals(), shards, backlog=backlog)
    got = [world.demand[one.key] for one in placed if one.executor == "e1"]
    assert len(got) == len(shards) // 3
    assert sum(got) <= world.demand_on("e2") / 3 + 1e-9


def test_it_takes_the_shards_that_fit_nowhere_else():
    world = broken_fleet(2, use=0.3, policy=Policy(max_shards_per_executor=20))
    for key in world.keys_owned_by("e1")[:6]:
        apply_ok(world.state, cmd.move_shard(key, "e2"))
    world.play(10).declare({f"new {number}": 0.01 for number in range(16)})
    shards = world.namespace.shards.get_all([*world.namespace.placeable])
    assert len(choose_executors(world.soft_state, world.fleet_totals(), shards)) == 16


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("size", "use", "is_needed"), [(4, 0.6, False), (4, 0.88, True), (2, 0.6, True)]
)
def test_it_is_the_last_resort_of_a_full_executor(size, use, is_needed):
    world = broken_fleet(size, use=use)
    before = world.shard_counts["e1"]
    world.scale(world.keys_owned_by("e2"), 1.1 / world.demand_on("e2"))
    assert world.play(12).demand_on("e2") < 0.95
    assert (world.shard_counts["e1"] > before) == is_needed


@pytest.mark.parametrize("low_mark", [None, 0.78])
@pytest.mark.parametrize(("size", "is_needed"), [(4, False), (2, True)])
@pytest.mark.long
def test_it_is_the_last_resort_above_a_high_mark(low_mark, size, is_needed):
    world = broken_fleet(size, for_s=120, policy=balancer_policy(high_mark=0.8, low_mark=low_mark))
    before = world.shard_counts["e1"]
    world.scale(world.keys_owned_by("e2"), 0.92 / world.demand_on("e2"))
    assert 0.6 < world.play(900).demand_on("e2") < 0.85
    assert (world.shard_counts["e1"] > before) == is_needed


def leave_one_shard_active(world, executors, demand):
    for name in executors:
        active, *others = world.keys_owned_by(name)
        world.demand |= {active: demand} | dict.fromkeys(others, 0.0)


def test_the_state_outlasts_a_moment_in_which_few_shards_are_active_anywhere():
    world = broken_fleet()
    leave_one_shard_active(world, ["e2", "e3", "e4"], 0.5)
    world.scale(world.keys_owned_by("e1")[:1], 1 / BROKEN)
    assert world.play(16).vanished == {"e1"}


def test_the_state_ends_when_all_load_but_a_former_burst_returns():
    world = Hosts(age_s=30, policy=balancer_policy(mode=BalancerMode.OFF))
    *usual, burst = world.keys_owned_by("e1")
    world.demand |= dict.fromkeys(usual, 0.015) | {burst: 0.7}
    world.play(600).cost["e1"] = BROKEN
    assert world.play(60).vanished == {"e1"}
    world.cost["e1"] = 1.0
    leave_one_shard_active(world, ["e2", "e3", "e4"], 0.5)
    leave_one_shard_active(world, ["e1"], 0.165)
    assert not world.play(16).vanished


def test_it_is_the_last_resort_of_an_executor_that_does_not_measure_its_time():
    world = broken_fleet(2)
    world.executors["e2"].report_process = lambda: None
    world.scale(world.keys_owned_by("e2"), 1.8)
    assert world.play(80).demand_on("e2") < 0.95


def test_no_check_fails_if_it_is_the_only_open_executor():
    world = broken_fleet(2)
    apply_ok(world.state, cmd.cordon("e2"))
    assert not any(hold.needs_attention for hold in holds_by_name(world.play(120)).values())


def test_pools_are_judged_apart():
    pools = (Pool(name="eu", keys=tuple(map(str, range(24))), zones=("eu",)),)
    world = broken_fleet(policy=Policy(pools=pools), zones=("eu", "us"))
    world.cost |= {"e2": BROKEN, "e4": BROKEN}
    assert world.play(60).vanished == {"e1"}
    world.scale(world.keys_owned_by("e3"), 1.8)
    assert world.play(12).demand_on("e3") < 0.95  # the other pool's room is of no use


@pytest.mark.heavy
@pytest.mark.parametrize("for_s", [10, 900])
def test_a_repair_ends_the_state_and_moves_nothing(for_s):
    world = broken_fleet(for_s=for_s, age_s=600)
    world.cost["e1"] = 1.0
    assert not world.play(10).vanished
    assert not world.play(600).started_handoffs(world.changed_at)
    assert bool(world.ever_vanished) == (for_s > 20)


def test_the_state_ends_when_one_shard_fills_the_executor():
    world = broken_fleet()
    world.demand[world.keys_owned_by("e1")[0]] = 1.0 / BROKEN
    assert not world.play(10).vanished


@pytest.mark.parametrize("has_capacity", [True, False])
@pytest.mark.long
def test_ended_work_leaves_room_until_balance_now_or_for_an_hour(has_capacity):
    world = Hosts(2, has_capacity=has_capacity).age_means()
    world.scale(world.keys_owned_by("e1"), 0.01)
    assert world.play(3500).vanished == {"e1"}
    assert bool(world.play(400).vanished) == has_capacity
    if has_capacity:
        world.soft_state.balancer.request_rebalance(world.now)
    assert world.play(60).demand_on("e1") > 0.24
    assert not world.vanished


def test_balancing_by_count_has_no_such_state():
    assert not broken_fleet(for_s=60, policy=balancer_policy(by=BalanceBy.COUNT)).ever_vanished


def test_the_executor_may_leave_during_a_pass():
    world = broken_fleet(for_s=60)
    slices = observe_vanished_loads(world.namespace, world.soft_state, world.now + 3600)
    next(slices)
    world.stop_and_leave("e1")
    list(slices)
    assert not world.play(10).vanished


# Healthy fleets that look alike.


def ended_burst(world):
    key = world.keys_owned_by("e1")[0]
    world.demand[key] = 0.9
    world.play(120).demand[key] = 0.02


def finished_imports(world):
    keys = world.keys_owned_by("e1")
    world.scale(keys[3:], 0.4)
    world.demand |= dict.fromkeys(keys[:3], 0.16)
    world.play(600).scale(keys[:3], 0.0)


def recovered_slow_host(world):
    world.cost["e1"] = 3.0
    world.play(600).cost["e1"] = 1.0


def faster_new_host(world):
    world.start("new")
    world.cost["new"] = 0.3


def periodic_jobs(world):
    usual, rng = world.demand, random.Random(1)
    phases = {key: rng.randrange(10) for key in usual}
    for turn in range(40):
        world.demand = {key: 4 * usual[key] * (phases[key] == turn % 10) for key in usual}
        world.play(30)
    world.demand = usual


def nearly_idle(world):
    usual, rng = world.demand, random.Random(1)
    for _ in range(300):
        world.demand = {key: 0.002 * (rng.random() < 0.1) for key in usual}
        world.play(2)
    world.demand = usual


def time_full_in_a_rise(size, scene):
    """Play the scene, then let one executor after another become too busy."""
    world = Hosts(size, age_s=300)
    scene(world)
    world.play(60)
    for name in ("e2", "e3")[: size // 2]:
        world.scale(world.keys_owned_by(name), 1.1 / world.demand_on(name))
        world.play(100)
    return world.full_s, world.notice_s / size / (world.now - world.changed_at)


@pytest.mark.parametrize("size", [2, 4])
@pytest.mark.parametrize(
    ("scene", "may_be_named"),
    [
        (ended_burst, False),
        (finished_imports, False),
        (periodic_jobs, False),
        (nearly_idle, False),
        (fail_everywhere, False),
        (recovered_slow_host, False),
        (faster_new_host, True),
    ],
)
@pytest.mark.long
def test_a_healthy_fleet_is_full_no_longer_than_without_the_rule(
    size, scene, may_be_named, monkeypatch
):
    full_s, notice_ratio = time_full_in_a_rise(size, scene)
    assert may_be_named or notice_ratio < 0.02
    monkeypatch.setattr(passes, "observe_vanished_loads", lambda *_: ())
    assert full_s <= time_full_in_a_rise(size, scene)[0] + 4


def test_a_slow_host_gets_its_share_again_after_it_has_recovered():
    world = Hosts(age_s=60).age_means()
    recovered_slow_host(world)
    assert world.demand_on("e1") < 0.35
    assert world.play(1200).demand_on("e1") > 0.42
    assert not world.ever_vanished


def test_drained_executors_are_no_evidence_in_an_outage_of_the_others():
    world = Hosts(use=0.3, age_s=120)
    for name in ("e3", "e4"):
        apply_ok(world.state, cmd.drain(name))
    world.play(60).scale(world.demand, 0.01)
    assert not world.play(60).ever_vanished


def test_the_state_ends_when_the_work_of_the_others_declines_too():
    world = Hosts(age_s=60)
    world.scale(world.keys_owned_by("e1"), 0.2)
    assert world.play(100).vanished == {"e1"}
    for _ in range(10):
        world.scale(world.demand.keys() - world.keys_owned_by("e1"), 0.85)
        world.play(60)
    assert not world.play(330).vanished


def test_the_notice_for_ended_work_follows_the_shards_to_a_replacement_until_balance_now():
    world = Hosts(age_s=60).age_means()
    world.scale(world.keys_owned_by("e1"), 0.01)
    assert world.play(120).vanished == {"e1"}
    world.start("new")
    world.tick()
    world.stop_and_leave("e1")
    assert world.play(300).vanished == {"new"}
    world.soft_state.balancer.request_rebalance(world.now)
    assert world.play(300).demand_on("new") > 0.35
    assert not world.vanished


def test_the_notices_end_after_the_deploy_of_a_faster_release():
    world = Hosts(age_s=60).age_means()
    for name in world.executors:
        world.cost[name] = 0.3
        world.play(60)
    assert not world.play(330).vanished
