"""The pace of urgent moves grows with each move that goes well, and falls with each other one."""

import pytest

from coordinator.core.balancing.trackers.pace import EXTRA_MAX, MovePace
from coordinator.core.failures.health.exclusions import Fault
from coordinator.core.model.policy import FixedLimits
from coordinator.core.model.reports import ProcessSignals
from coordinator.core.tracking.in_flight import wants_start_reports
from tests.core.balancing.trackers.heartbeats import heartbeat
from tests.core.builders import balancer_policy
from tests.core.controller_world import World


def pace_after_quick_moves(count):
    pace, keys = MovePace(), [str(number) for number in range(count)]
    pace.record_moves(keys, now=0.0)
    pace.record_heartbeat(heartbeat(), started=keys)
    return pace


@pytest.mark.parametrize(
    ("fields", "extra"),
    [
        ({}, 12),
        ({"received_at": 1.5}, 8),
        ({"is_late": True}, 8),
        ({"process": ProcessSignals(event_loop_lag_s=0.2)}, 8),
        ({"failing": {"a": None, "b": None}}, 8),
        ({"failing": {"0": None}}, 10),  # it had moved earlier
        ({"failing": {"never moved": None}}, 12),
    ],
)
def test_each_confirmed_start_changes_the_pace(fields, extra):
    pace = pace_after_quick_moves(10)
    pace.record_moves(["a", "b"], now=0.0)
    pace.record_heartbeat(heartbeat(**fields), started=["a", "b", "drained"])
    assert pace.extra == extra


def test_one_round_of_unconfirmed_moves_undoes_the_highest_pace():
    pace = pace_after_quick_moves(1000)
    pace.record_moves(map(str, range(EXTRA_MAX + 4)), now=0.0)
    pace.expire(now=0.5)
    assert pace.extra == EXTRA_MAX
    pace.expire(now=1.5)
    assert pace.extra == 0


@pytest.mark.parametrize(
    ("fixed", "limit"), [(FixedLimits.TOTAL, 32), (FixedLimits.PER_EXECUTOR, 4)]
)
def test_early_reports_let_no_more_moves_through_a_fixed_limit(fixed, limit):
    world = World(executors=1, shards=150, policy=balancer_policy(fixed_limits=fixed))
    world.run_until_settled().run_for(seconds=25)
    added, counts = world.add_executor("added"), []
    for _ in range(2):  # heartbeat intervals
        for _ in range(20):
            added.next_heartbeat_at = world.now
            world.tick()
        counts.append(world.shard_counts["added"])
    assert counts == [limit, 2 * limit]


def test_early_reports_are_requested_only_when_moves_may_speed_up():
    def is_requested(name, **fields):
        sent = heartbeat(world.now, name, **fields)
        return wants_start_reports(world.namespace, world.soft_state, sent)

    world = World().run_until_settled()
    assert not is_requested("e1")
    assert is_requested("new")
    assert not is_requested("new", is_late=True)
    pace = world.soft_state.balancer.pace = MovePace()
    pace.record_heartbeat(heartbeat(failing={"a": None}), started=["a"])
    assert not is_requested("e1")
    pace.record_heartbeat(heartbeat(failing={"a": None}), started=["b"])
    assert is_requested("e1")
    world.soft_state.exclusions.exclude(Fault.FAILURES, "e1", world.now)
    world.soft_state.exclusions.release(Fault.FAILURES, "e1", world.now)
    assert not is_requested("e1")
    world.stop_and_leave("e2")
    world.run_for(seconds=1)
    assert not is_requested("new")


def test_the_next_pass_waits_for_half_of_the_quick_moves():
    pace = pace_after_quick_moves(4)
    pace.record_moves("abcdefgh", now=1.0)
    balancer = World().run_until_settled().soft_state.balancer
    balancer.pace, balancer.next_pass_at = pace, 1.1
    balancer.postpone_for_starts(now=1.1)
    assert balancer.next_pass_at > 1.1
    assert not pace.awaits_starts(now=2.1)  # they were slow
    pace.record_heartbeat(heartbeat(1.2), started="abcd")
    assert not pace.awaits_starts(now=1.2)
