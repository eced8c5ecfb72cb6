"""The controller wakes at handoff deadlines and keeps its commands small.

`state_with(2, 4)` builds a state with executors e1 and e2 (incarnations e1-1 and e2-1), which own
shards "0" to "3" in turn. `apply_ok` applies a command and asserts that it succeeds. A stop is
*overdue* after the release timeout of 30 s, and the shard moves one lease (10.1 s with the clock
margin) later. `wake_at` is when the controller wants its next step.
"""

import pytest

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.controller.deadlines import CLAIMS_MAX
from coordinator.core.controller.placement import COMMAND_BYTES_MAX, PLANNED_MAX, first_chunk
from coordinator.core.model.policy import BalancerMode, Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import HandoffStart, Placement
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    balancer_policy,
    epoch_of,
    mark_release_overdue,
    namespace_of,
    start_handoff,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import NS
from tests.core.heartbeats import AT_MS, NOW, build_heartbeat


def test_late_stops_are_marked_in_commands_of_bounded_size() -> None:
    state = state_with(
        executors=2,
        shards=2 * CLAIMS_MAX + 20,
        policy=Policy(lease_ttl_s=100, heartbeat_interval_s=20),
    )
    controller = Controller(state, NOW)
    moves = tuple(
        HandoffStart(key, epoch_of(state, key), "e2", Cause.OPERATOR)
        for key in namespace_of(state).owned("e1")
    )
    apply_ok(state, commands.StartHandoffs(namespace=NS, moves=moves))
    controller.step(state, NOW, AT_MS)
    sizes = []
    for _ in range(2):
        (command,) = controller.step(state, NOW + 31, AT_MS).commands
        assert isinstance(command, commands.MarkOverdue)
        sizes.append(len(command.claims))
        apply_ok(state, command)
    assert sizes == [CLAIMS_MAX, 10]  # e1 owns CLAIMS_MAX + 10 shards


def test_the_next_wake_is_the_next_deadline_of_a_handoff() -> None:
    state = state_with(
        executors=2, shards=2, policy=balancer_policy(mode=BalancerMode.OFF, interval_s=100.0)
    )
    controller = Controller(state, NOW)
    start_handoff(state, "0", target="e2")
    controller.step(state, NOW, AT_MS)
    soft = controller.soft_state(namespace_of(state), NOW)
    # Put off lease expiries and the next balancing pass, so that they cause no wake-up.
    soft.leases.begin_term([("e1", "e1-1"), ("e2", "e2-1")], ttl_s=100, now=NOW)
    soft.balancer.next_pass_at = NOW + 100
    assert controller.step(state, NOW + 29.5, AT_MS).wake_at == NOW + 30  # the release timeout
    mark_release_overdue(state, "0")  # commits that the stop of shard "0" timed out
    controller.step(state, NOW + 30, AT_MS)
    # One lease after it became overdue.
    assert controller.step(state, NOW + 39.7, AT_MS).wake_at == pytest.approx(NOW + 40.1)
    acknowledge_release(state, "0")  # e1 acknowledges the stop after all
    # While the shard starts on e2: 0.25 s later.
    assert controller.step(state, NOW + 39.8, AT_MS).wake_at == pytest.approx(NOW + 40.05)
    # e2 reports that the start is complete.
    soft.starts.confirm(build_heartbeat("e2"))
    # With nothing left to wait for: one second later.
    assert controller.step(state, NOW + 39.8, AT_MS).wake_at == pytest.approx(NOW + 40.8)
    assert (soft.handoffs.open, soft.handoffs.overdue) == ({}, {})


def test_placements_are_truncated_to_the_command_size_limit() -> None:
    many = [Placement("k" * 256, "e" * 128)] * 1000  # a long key and executor name
    chunk = first_chunk(many)
    assert 0 < len(chunk) < len(many)
    assert len(chunk) * (256 + 128) < COMMAND_BYTES_MAX
    assert first_chunk(many[:3]) == many[:3]


def test_excess_unassigned_shards_follow_in_further_commands() -> None:
    state = state_without_executors(policy=Policy(initial_hold_s=0))
    apply_ok(state, cmd.join("e1"))
    keys = tuple("k" * 250 + str(number) for number in range(PLANNED_MAX))
    apply_ok(state, cmd.declare_shards(*keys))
    step = Controller(state, NOW).step(state, NOW, AT_MS)
    assert len(step.commands) > 1
    for command in step.commands:
        apply_ok(state, command)
    assert not namespace_of(state).placeable
