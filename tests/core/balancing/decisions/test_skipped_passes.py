"""When the leader skips a balancing pass, and which shards a pass leaves in place.

A voluntary move is one made only for balance, unlike the moves of a drain or failover. Fine tuning
is the routine kind of balancing; it starts at `tuning_from`, once enough loads have been reported.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on. A heartbeat is by default from e1-1, and is received at `NOW`, when
the leader's term begins. `World` runs the real controller against simulated executors in virtual
time.
"""

import pytest

from coordinator.core.balancing.decisions.planner_input import (
    STALE_AFTER_INTERVALS,
)
from coordinator.core.balancing.trackers.state import SAMPLE_MAX_S
from coordinator.core.commands import PauseBalancer, ResumeBalancer, StartHandoffs
from coordinator.core.controller.controller import Controller
from coordinator.core.model.policy import BalanceBy, BalancerMode
from coordinator.core.model.shard import Cause
from coordinator.core.planner import StopReason
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.intake import record_heartbeat
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    balancer_policy,
    namespace_of,
    start_handoff,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import NS
from tests.core.controller_world import World, balance_status, fast_balancing_policy
from tests.core.heartbeats import AT_MS, NOW, build_heartbeat, new_soft_state, reported_loads


def skip_reason(state: ClusterState, soft: SoftState, now: float = NOW, at_ms: int = AT_MS) -> str:
    """Why a pass would be skipped at this time, or "" if it would run."""
    return balance_status(namespace_of(state), soft, now, at_ms).skipped


def test_no_voluntary_move_is_made_without_executors() -> None:
    state = state_without_executors(shards=1)
    assert skip_reason(state, new_soft_state(state)) == "no_executors"


def test_no_voluntary_move_is_made_while_the_balancer_is_paused_or_off() -> None:
    state = state_with(executors=1, shards=1)
    soft = new_soft_state(state)
    # A pause with an end time lasts until exactly that time.
    apply_ok(state, PauseBalancer(namespace=NS, reason="", by="", at_ms=0, until_ms=AT_MS + 1))
    assert skip_reason(state, soft) == "paused"
    assert skip_reason(state, soft, at_ms=AT_MS + 1) == ""
    # A pause without an end time never expires.
    apply_ok(state, PauseBalancer(namespace=NS, reason="", by="", at_ms=0))
    assert skip_reason(state, soft, at_ms=10**15) == "paused"
    # A balancer that is both paused and off is reported as off.
    apply_ok(state, cmd.set_policy(balancer_policy(mode=BalancerMode.OFF)))
    assert skip_reason(state, soft) == "off"


def test_no_voluntary_move_is_made_with_stale_loads_or_a_silent_executor() -> None:
    state = state_with(executors=1, shards=1, policy=balancer_policy(by=BalanceBy.LOAD))
    soft = new_soft_state(state)
    soft.balancer.tuning_from = NOW
    # No load has been reported yet. One report makes the loads fresh.
    assert skip_reason(state, soft) == "stale_data"
    record_heartbeat(namespace_of(state), soft, build_heartbeat(shards=reported_loads({"0": 1.0})))
    assert skip_reason(state, soft) == ""
    # Heartbeats are due every 2 s. The second one renews the lease but reports no load.
    stale_at = NOW + STALE_AFTER_INTERVALS * 2.0 + 0.1
    record_heartbeat(namespace_of(state), soft, build_heartbeat(sequence=2, received_at=stale_at))
    assert skip_reason(state, soft, stale_at) == "stale_data"
    # After half of its 10 s lease without a heartbeat, the executor is silent.
    assert skip_reason(state, soft, stale_at + 5.1) == "suspect_executor"


def test_the_last_pass_is_recorded_with_its_skip_reason_or_its_plan() -> None:
    world = World(executors=2, shards=8, policy=fast_balancing_policy()).run_until_settled()
    soft = world.soft_state
    world.apply_command(PauseBalancer(namespace=NS, reason="", by="", at_ms=0))
    world.run_for(seconds=15)
    assert soft.balancer.last_pass is not None
    assert soft.balancer.last_pass.skipped == "paused"
    assert soft.balancer.last_pass.plan is None
    world.apply_command(ResumeBalancer(namespace=NS))
    world.run_for(seconds=5)
    assert soft.balancer.last_pass.plan is not None
    # The pass ran, and found the load already even.
    assert soft.balancer.last_pass.plan.stop is StopReason.LEVEL


@pytest.mark.parametrize(("horizon_s", "wait_s"), [(24.0, 12.0), (86_400.0, SAMPLE_MAX_S)])
def test_a_new_leader_waits_half_a_horizon_before_fine_tuning(
    horizon_s: float, wait_s: float
) -> None:
    """The horizon is the period over which loads are averaged.

    A new leader first waits for one lease, and then for half the horizon, but at most for
    `SAMPLE_MAX_S`.
    """
    policy = balancer_policy(smoothing_horizon_s=horizon_s)
    with_owners = new_soft_state(state_with(executors=2, shards=8, policy=policy))
    assert with_owners.balancer.tuning_from == NOW + policy.lease_ttl_s + wait_s
    # Without assigned shards there are no loads to wait for.
    nothing_owned = new_soft_state(
        state_with(executors=2, shards=8, policy=policy, are_placed=False)
    )
    assert nothing_owned.balancer.tuning_from == NOW + policy.lease_ttl_s
    assert with_owners.balancer.next_pass_at == NOW + policy.lease_ttl_s


@pytest.mark.parametrize(
    ("hold", "expected_moves"),
    [
        (None, {"0", "2"}),
        ("pinned", {"2"}),
        ("cooling", {"2"}),
        ("unmeasured", {"2"}),
        ("parked", {"2"}),
        ("moving", {"2"}),
    ],
)
def test_balancing_skips_held_shards_and_moves_others(
    hold: str | None, expected_moves: set[str]
) -> None:
    """Only "0" and "2" can relieve the overloaded e1. `hold` is a reason why "0" may not move."""
    # One shard of sixty may be unmeasured without the loads as a whole being stale.
    state = state_with(executors=2, shards=60, policy=balancer_policy(move_budget_ratio=1.0))
    namespace = namespace_of(state)
    for key in sorted(namespace.shards.keys() - {"0", "2"}):
        apply_ok(state, cmd.pin(key, namespace.shards[key].executor))
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace, NOW)
    for executor, load in (("e1", 3.0), ("e2", 1.0)):
        loads = dict.fromkeys(namespace.owned(executor), load)
        if hold == "unmeasured":
            loads.pop("0", None)
        record_heartbeat(namespace, soft, build_heartbeat(executor, shards=reported_loads(loads)))
    match hold:
        case "pinned":
            apply_ok(state, cmd.pin("0", "e1"))
        case "cooling":
            soft.balancer.start_cooldown("0", seconds=100, now=NOW)
        case "parked":
            apply_ok(state, cmd.park("0"))
        case "moving":
            start_handoff(state, "0", target="e2", cause=Cause.OPERATOR)
    # Make a pass due now, without the new leader's usual wait.
    soft.balancer.next_pass_at = soft.balancer.tuning_from = NOW

    step = controller.step(state, NOW, AT_MS)

    starts = [command for command in step.commands if isinstance(command, StartHandoffs)]
    assert {move.key for start in starts for move in start.moves} == expected_moves
