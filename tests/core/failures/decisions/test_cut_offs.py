"""Workers that send heartbeats, but cannot reach each other.

`World` runs the real controller in virtual time, with default timing. A worker's host is the first
letter of its name. `block` makes workers report others from 2.5 s on, as the middleware does.
"""

from dataclasses import replace
from itertools import permutations

import pytest
from msgspec import structs

from coordinator.core import commands
from coordinator.core.failures.trackers.traffic_reports import TrafficTracker
from coordinator.core.model.pools import Pool
from coordinator.core.model.reports import ProcessSignals, TrafficReport
from coordinator.core.model.types import ExecutorStatus, TargetKind
from coordinator.core.rules import admin
from tests.core import command_builders as cmd
from tests.core.builders import namespace_of, state_with
from tests.core.controller_world import NO_BALANCING, World, fast_balancing_policy
from tests.core.failures.decisions.cut_off_worlds import (
    A,
    B,
    C,
    block,
    cut_off,
    ever_cordoned,
    web_world,
    world_with_c_cut_off,
)
from tests.core.heartbeats import build_heartbeat
from tests.core.placement.pools_and_ceilings import hold_messages, reason_for_staying
from tests.core.simulated_executor import NO_TRAFFIC, SimExecutor


def repair(world: World) -> None:
    for worker in world.executors.values():
        worker.unreachable_since.clear()


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("names", "reporters", "targets", "both_ways", "expected"),
    [
        (A + B + C, A + B, C, True, C),
        (A + B + C, A + B, C, False, C),
        (A + B + C, C, A + B, False, C),
        (A + B + C, ["a0"], ["a1", *B, *C], False, ["a0"]),
        (A + B + C, ["a0"], ["c1"], False, ["c1"]),
        (A + B, A, B, False, B),
        (A + B, A, B, True, A),
        ([*A, "b0"], ["b0"], A, False, ["b0"]),
        (["a0", "b0"], ["a0"], ["b0"], False, ["b0"]),
    ],
    ids=[
        "host",
        "inbound",
        "outbound",
        "one_broken_worker",
        "one_pair",
        "two_hosts_one_way",
        "two_hosts",
        "smaller_host",
        "two_workers",
    ],
)
def test_the_fewest_workers_are_cut_off_in_time(names, reporters, targets, both_ways, expected):
    world = web_world(names)
    block(world, reporters, targets, both_ways=both_ways)
    assert "cannot reach" in hold_messages(world.run_for(seconds=12))["no_response"]
    world.run_for(seconds=4)
    assert [name for name, count in world.shard_counts.items() if not count] == expected
    assert {world.executor_status(name) for name in expected} == {"cordoned"}
    assert ever_cordoned(world.run_for(seconds=40)) == expected == cut_off(world)
    assert len(world.started_handoffs()) == 2 * len(expected)


def test_the_warning_names_the_hosts_and_the_workers():
    world = web_world()
    block(world, A + B, C)
    assert hold_messages(world.run_for(seconds=18))["no_response"] == (
        "Workers on a, b cannot reach c at c0, c1."
        " Cut off, so that other workers take their shards: c0, c1."
    )
    assert "cut off from other workers" in world.started_handoffs()[0].note


@pytest.mark.parametrize("hosts", ["abc", "abcdefg"])
def test_a_failure_between_all_workers_only_warns(hosts):
    names = [f"{host}0" for host in hosts]
    world = web_world(names)
    for reporter, target in permutations(names, 2):
        block(world, [reporter], [target])
        world.tick()
    assert not ever_cordoned(world.run_for(seconds=40))
    assert "Requests fail" in hold_messages(world)["too_wide"]
    assert not world.started_handoffs()


def test_the_choice_waits_for_the_later_reports_of_a_fault():
    world = web_world()
    block(world, ["a0"], ["b0"])
    block(world.run_for(seconds=3), ["a0"], C)
    assert ever_cordoned(world.run_for(seconds=30)) == ["a0"]


def test_a_wrong_choice_ends_when_more_is_known():
    world = web_world()
    block(world, ["a0"], ["b0"])
    assert cut_off(world.run_for(seconds=18)) == ["b0"]
    block(world, ["a0"], C)
    assert cut_off(world.run_for(seconds=35)) == ["a0"]


@pytest.mark.parametrize("frozen_s", [4, 8, 30])
def test_a_frozen_worker_is_not_cut_off(frozen_s):
    world = web_world(policy=replace(NO_BALANCING, lease_ttl_s=80))
    for _ in range(3):
        world.partition("c0")
        block(world, A + B, ["c0"])
        world.run_for(frozen_s).heal_partition("c0")
        repair(world.run_for(seconds=1.5))  # the probes take a moment to get a response
        assert not world.soft_state.links.pairs
    assert not ever_cordoned(world)


def test_a_worker_that_rarely_runs_is_not_cut_off():
    world = web_world()
    block(world, A + B, ["c0"])
    for _ in range(10):
        world.partition("c0")
        world.run_for(seconds=4).heal_partition("c0")
        world.tick()
    assert not ever_cordoned(world)


@pytest.mark.parametrize(
    ("heartbeats", "is_confirmed"),
    [
        ([(1, 0), (3, 0), (5, 0)], True),
        ([(1, 0)], False),
        ([(1, 0), (3, 1.5), (5, 0)], False),
        ([(1.9, 0), (2.1, 0)], False),
    ],
    ids=["running", "heard_once", "lagging", "no_time_to_respond"],
)
def test_a_report_counts_only_while_its_target_is_running(heartbeats, is_confirmed):
    """`heartbeats` has the time and event loop lag of the target's heartbeats."""
    namespace = namespace_of(state_with(executors=2, shards=1))
    tracker = TrafficTracker(namespace)
    beats = [
        build_heartbeat("e2", received_at=at, traffic=NO_TRAFFIC, process=ProcessSignals(0, lag, 0))
        for at, lag in [(-1, 0), *heartbeats]
    ]
    for at in (0, 2, 3.5):
        traffic = TrafficReport(unreachable={"e2": at + 2.5})
        beats.append(build_heartbeat("e1", received_at=at, traffic=traffic))
    for heartbeat in sorted(beats, key=lambda one: one.received_at):
        tracker.record(namespace, heartbeat)
    assert tracker.pairs({"e1", "e2"}) == {("e1", "e2"): is_confirmed}


def test_a_frozen_worker_gets_no_others_cut_off():
    world = web_world()
    world.partition("c0")
    block(world, ["c0"], A + B)
    world.run_for(seconds=7).heal_partition("c0")
    repair(world.run_for(seconds=1))
    assert not ever_cordoned(world.run_for(seconds=20))


def test_a_dead_worker_keeps_its_shards_for_its_whole_lease():
    world = web_world()
    world.crash("c0")
    block(world, A + B, ["c0"])
    assert world.run_until(lambda w: "c0" not in w.namespace.executors, within_s=11) > 8
    assert not ever_cordoned(world.run_for(seconds=20))
    assert "no_response" not in hold_messages(world)


def test_short_failures_do_not_add_up():
    world = web_world()
    for _ in range(10):
        block(world, A + B, C)
        repair(world.run_for(seconds=5))
    assert not world.soft_state.links.pairs
    assert not ever_cordoned(world)


def test_reports_that_never_settle_only_delay_the_choice(monkeypatch):
    world = web_world()
    block(world, A + B, C)
    traffic = SimExecutor.traffic

    def with_busy_peer(worker, now):
        report = traffic(worker, now)
        return structs.replace(report, unreachable={**report.unreachable, "b1": 0.1})

    monkeypatch.setattr(SimExecutor, "traffic", with_busy_peer)
    assert cut_off(world.run_for(seconds=18)) == C


def test_a_repaired_host_returns_and_waits_longer_after_a_relapse():
    world = world_with_c_cut_off(fast_balancing_policy())
    repair(world)
    assert "c0, c1" in hold_messages(world.run_for(seconds=5))["returning"]
    assert world.run_until(lambda w: not w.namespace.cordons, within_s=15) > 10
    world.run_until(lambda w: w.shard_count_gap == 0, within_s=60)
    block(world, A + B, C)
    repair(world.run_for(seconds=18))
    assert world.run_until(lambda w: not w.namespace.cordons, within_s=36) > 30


def test_an_election_changes_nothing():
    world = world_with_c_cut_off(fast_balancing_policy())
    since = world.now
    world.lose_leader()
    world.run_for(seconds=2).elect_leader()
    assert cut_off(world) == C
    assert cut_off(world.run_for(seconds=60)) == C
    assert not world.leader_commands(commands.EndCordon)
    assert world.new_owners_since(since).isdisjoint(C)
    repair(world)
    world.elect_leader()
    assert not world.run_for(seconds=18).namespace.cordons


def test_restarts_on_either_side_do_not_change_the_choice():
    world = web_world(A + B)
    block(world, A, B)
    world.run_for(seconds=18).stop_and_leave("a0")
    assert cut_off(world.run_for(seconds=30)) == B
    world.executors["b0"].restarts_after_s = 1.0
    world.crash("b0")
    assert cut_off(world.run_for(seconds=40)) == B == ever_cordoned(world)


def test_the_cordon_of_a_worker_that_left_ends():
    world = world_with_c_cut_off()
    world.stop_and_leave("c0")
    assert "c0" not in hold_messages(world)["no_response"]
    assert [*world.run_for(seconds=20).namespace.cordons] == [(TargetKind.EXECUTOR, "c1")]


def test_a_cut_off_worker_returns_at_once_if_no_other_is_left():
    world = world_with_c_cut_off()
    for name in A + B:
        world.executors[name].status = ExecutorStatus.LEAVING
    assert set(world.run_for(seconds=4).owners.values()) == set(C)


@pytest.mark.parametrize("close", [cmd.drain, cmd.cordon])
def test_an_operator_can_choose_the_other_side(close):
    world = web_world(A + B)
    block(world, A, B)
    world.run_for(seconds=18).apply_command(close("a", TargetKind.HOST))
    assert cut_off(world.run_for(seconds=3)) == A
    assert set(world.owners.values()) == set(B)


def test_the_old_choice_returns_at_once_if_both_would_be_too_many():
    world = web_world(["a0", "b0", "c0"])
    block(world, ["a0"], ["b0"])
    block(world.run_for(seconds=18), ["a0"], ["c0"])
    world.run_until(lambda w: "a0" in cut_off(w), within_s=16)
    assert cut_off(world) == ["a0"]


def test_an_operators_cordon_outlasts_the_fault():
    world = web_world()
    world.apply_command(cmd.cordon("c0"))
    block(world, A + B, C)
    assert not world.run_for(seconds=18).keys_owned_by("c0")
    repair(world)
    assert [*world.run_for(seconds=20).namespace.cordons] == [(TargetKind.EXECUTOR, "c0")]


def test_a_pinned_shard_leaves_and_returns():
    world = web_world()
    key = world.keys_owned_by("c0")[0]
    world.apply_command(cmd.pin(key, "c0"))
    block(world, A + B, C)
    assert world.run_for(seconds=18).owners[key] in A + B
    repair(world)
    assert world.run_for(seconds=20).owners[key] == "c0"


def test_the_last_workers_of_a_pool_are_not_cut_off():
    pool = Pool(name="gpu", zones=("c",), keys=("0", "1"))
    world = web_world(policy=replace(NO_BALANCING, pools=(pool,)))
    block(world, A + B, C)
    assert "too_wide" in hold_messages(world.run_for(seconds=30))
    assert not ever_cordoned(world)


def test_a_move_waits_for_running_work_and_is_withdrawn_after_the_repair():
    world = web_world()
    key = world.keys_owned_by("c0")[0]
    world.executors["c0"].working = {key}
    block(world, A + B, C)
    assert world.run_for(seconds=30).namespace.shards[key].target is not None
    assert not world.leader_commands(commands.AbortHandoffs)
    repair(world)
    assert world.run_for(seconds=20).is_settled()
    assert world.owners[key] == "c0"


def test_nothing_moves_while_no_more_cordons_are_allowed(monkeypatch):
    monkeypatch.setattr(admin, "TARGETS_MAX", 0)
    world = world_with_c_cut_off()
    assert not world.started_handoffs()
    assert "c0 is cut off" in reason_for_staying(world, world.keys_owned_by("c0")[0])


def test_rates_and_old_unsaved_changes_are_shown(monkeypatch):
    world = web_world(["a0"])
    began_at = world.now

    def traffic(_worker, now):
        age_s = now - began_at
        counts = {"local": round(10 * age_s), "forwarded": round(30 * age_s)}
        return TrafficReport(**counts, errors={"store": round(5 * age_s)}, unsaved_s=age_s)

    monkeypatch.setattr(SimExecutor, "traffic", traffic)
    tracker = world.run_for(seconds=50).soft_state.traffic
    assert tracker.rates("a0") == pytest.approx((10, 30, 5), rel=0.02)
    assert tracker.of("a0").local > 470
    assert tracker.rates("unknown") is tracker.of("unknown") is None
    assert "unsaved" not in hold_messages(world)
    assert hold_messages(world.run_for(seconds=15))["unsaved"].endswith(" s on a0.")
