"""When the leader skips a balancing pass, and which shards a pass leaves in place.

A voluntary move is one made only for balance, unlike the moves of a drain or failover. Fine tuning
is the routine kind of balancing; it starts at `tuning_from`, once enough loads have been reported.
The leader's term begins at `NOW`.
"""

import pytest

from coordinator.core import commands as c
from coordinator.core.controller.balancing.planner_input import (
    STALE_AFTER_INTERVALS,
)
from coordinator.core.controller.controller import Controller
from coordinator.core.model.policy import BalanceBy, BalancerMode
from coordinator.core.model.shard import Cause
from coordinator.core.planner import StopReason
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.soft_state import SAMPLE_MAX_S, SoftState
from tests.core.builders import (
    NS,
    applied,
    balancer,
    empty,
    fleet,
    namespace_of,
    park,
    pin,
    set_policy,
    start,
)
from tests.core.controller_world import ReportedShard, World, balance_status, quick_policy, settled
from tests.core.heartbeats import AT_MS, NOW, build_heartbeat, new_soft_state, report


def skip_reason(state: ClusterState, soft: SoftState, now: float = NOW, at_ms: int = AT_MS) -> str:
    """Why a pass would be skipped at this time, or "" if it would run."""
    return balance_status(namespace_of(state), soft, now, at_ms).skipped


def test_no_voluntary_move_is_made_while_off_paused_or_without_executors() -> None:
    assert skip_reason(empty(1), new_soft_state(empty(1))) == "no_executors"
    state = fleet(1, 1)
    soft = new_soft_state(state)
    applied(state, c.PauseBalancer(namespace=NS, reason="", by="", at_ms=0, until_ms=AT_MS + 1))
    assert skip_reason(state, soft) == "paused"
    assert skip_reason(state, soft, at_ms=AT_MS + 1) == ""
    applied(state, c.PauseBalancer(namespace=NS, reason="", by="", at_ms=0))
    assert skip_reason(state, soft, at_ms=10**15) == "paused"
    applied(state, set_policy(balancer(mode=BalancerMode.OFF)))
    assert skip_reason(state, soft) == "off"


def test_no_voluntary_move_is_made_with_stale_loads_or_a_silent_executor() -> None:
    state = fleet(1, 1, policy=balancer(by=BalanceBy.LOAD))
    soft = new_soft_state(state)
    soft.balancer.tuning_from = NOW
    assert skip_reason(state, soft) == "stale_data"
    soft.record_heartbeat(namespace_of(state), build_heartbeat(shards=report(s0=1.0)))
    assert skip_reason(state, soft) == ""
    # Heartbeats are due every 2 s. The second one renews the lease but reports no load.
    old = NOW + STALE_AFTER_INTERVALS * 2.0 + 0.1
    soft.record_heartbeat(namespace_of(state), build_heartbeat(sequence=2, received_at=old))
    assert skip_reason(state, soft, old) == "stale_data"
    # After half of its 10 s lease without a heartbeat, the executor is silent.
    assert skip_reason(state, soft, old + 5.1) == "suspect_executor"


def test_the_last_pass_is_recorded_with_its_reason() -> None:
    world = settled(World(2, 8, policy=quick_policy()))
    soft = world.soft
    world.apply_command(c.PauseBalancer(namespace=NS, reason="", by="", at_ms=0))
    world.run(15)
    assert soft.balancer.last_pass is not None
    assert (soft.balancer.last_pass.skipped, soft.balancer.last_pass.plan) == ("paused", None)
    world.apply_command(c.ResumeBalancer(namespace=NS))
    world.run(5)
    assert soft.balancer.last_pass.plan is not None
    assert soft.balancer.last_pass.plan.stop is StopReason.LEVEL


@pytest.mark.parametrize(("horizon_s", "wait_s"), [(24.0, 12.0), (86_400.0, SAMPLE_MAX_S)])
def test_a_new_leader_waits_half_a_horizon_before_fine_tuning(
    horizon_s: float, wait_s: float
) -> None:
    """Loads are averaged over the horizon. The wait is capped, and follows a wait of one lease."""
    policy = balancer(smoothing_horizon_s=horizon_s)
    taken_over = new_soft_state(fleet(2, 8, policy=policy))
    assert taken_over.balancer.tuning_from == NOW + policy.lease_ttl_s + wait_s
    # Without assigned shards there are no loads to wait for.
    nothing_owned = new_soft_state(fleet(2, 8, policy=policy, are_placed=False))
    assert (
        nothing_owned.balancer.tuning_from
        == taken_over.balancer.next_pass_at
        == NOW + policy.lease_ttl_s
    )


@pytest.mark.parametrize("hold", ["pinned", "cooling", "unmeasured", "parked", "moving"])
def test_balancing_skips_held_shards_and_moves_others(hold: str) -> None:
    # One shard of sixty may be unmeasured without the loads as a whole being stale.
    state = fleet(2, 60, policy=balancer(move_budget_ratio=1.0))
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    for executor, load in (("e1", 3.0), ("e2", 1.0)):
        reported = {key: ReportedShard(1, load) for key in namespace_of(state).owned(executor)}
        if hold == "unmeasured":
            reported.pop("0", None)
        soft.record_heartbeat(namespace_of(state), build_heartbeat(executor, shards=reported))
    match hold:
        case "pinned":
            applied(state, pin("0", "e1"))
        case "cooling":
            soft.balancer.start_cooldown("0", 100, NOW)
        case "parked":
            applied(state, park("0"))
        case "moving":
            start(state, "0", "e2", Cause.OPERATOR)
    soft.balancer.next_pass_at = soft.balancer.tuning_from = NOW
    commands = controller.step(state, NOW, AT_MS).commands
    moves = [
        m.key for command in commands if isinstance(command, c.StartHandoffs) for m in command.moves
    ]
    assert moves
    assert "0" not in moves
