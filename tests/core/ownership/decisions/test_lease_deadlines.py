"""How long the controller waits for incarnations and shards that it has not heard from.

An incarnation is *unseen* if this leader has had no heartbeat from it. The default lease of 10 s
expires at the leader after 10.1 s (`LEASE_EXPIRY_S`). That remains the longest possible lease just
after the policy shortens it. A shard is *overdue* if its stop timed out, and moves one lease later.

A second join under one name *supersedes* the first incarnation, its *predecessor*. The *successor*
gets the predecessor's shards (`InheritShards`) once the predecessor's lease has expired.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on. The leader's term begins at `NOW`.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.model.policy import BalancerMode, Policy
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    balancer_policy,
    mark_release_overdue,
    namespace_of,
    start_handoff,
    state_with,
)
from tests.core.command_builders import NS
from tests.core.controller_world import LEASE_EXPIRY_S
from tests.core.heartbeats import AT_MS, NOW, new_soft_state


def test_a_new_leader_grants_leases_to_superseded_incarnations_too() -> None:
    state = state_with(executors=1, shards=1)
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    soft = new_soft_state(state)
    for incarnation in ("e1-1", "e1-2"):
        assert soft.leases.deadline("e1", incarnation) == pytest.approx(NOW + LEASE_EXPIRY_S)


def test_an_unseen_superseded_incarnation_expires() -> None:
    state = state_with(executors=1, shards=0)
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    # After the leader's term began, e2 joins, gets a shard and restarts, all without a heartbeat.
    apply_ok(state, cmd.join("e2"))
    apply_ok(state, cmd.declare_shards("a"))
    apply_ok(state, cmd.move_shard("a", target="e2"))
    apply_ok(state, cmd.join("e2", incarnation="e2-2"))
    # The first step grants e2-1 a lease, so that it can expire.
    assert controller.step(state, NOW, AT_MS).commands == ()
    assert soft.leases.deadline("e2", "e2-1") is not None
    later = controller.step(state, NOW + 11, AT_MS).commands
    command = commands.InheritShards(
        namespace=NS, executor="e2", predecessor="e2-1", at_ms=AT_MS, is_crash=True
    )
    assert command in later


def test_an_unseen_incarnation_gets_the_longest_possible_lease() -> None:
    state = state_with(executors=1, shards=1)
    apply_ok(state, cmd.set_policy(Policy(lease_ttl_s=2)))
    controller = Controller(state, NOW)
    apply_ok(state, cmd.join("e2"))
    controller.step(state, NOW, AT_MS)
    leases = controller.soft_state(namespace_of(state), NOW).leases
    assert leases.deadline("e1", "e1-1") == pytest.approx(NOW + LEASE_EXPIRY_S)
    assert leases.deadline("e2", "e2-1") == pytest.approx(NOW + LEASE_EXPIRY_S)


def test_an_overdue_shard_waits_for_the_longest_possible_lease() -> None:
    state = state_with(executors=2, shards=2, policy=balancer_policy(mode=BalancerMode.OFF))
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    start_handoff(state, "0", target="e2")
    mark_release_overdue(state, "0")
    controller.step(state, NOW, AT_MS)
    apply_ok(state, cmd.set_policy(replace(namespace_of(state).info.policy, lease_ttl_s=2)))
    # Give the executors long leases, so that only the shard's lease can expire.
    soft.leases.begin_term([("e1", "e1-1"), ("e2", "e2-1")], ttl_s=100, now=NOW)
    assert controller.step(state, NOW + 10, AT_MS).commands == ()
    (command,) = controller.step(state, NOW + LEASE_EXPIRY_S, AT_MS).commands
    assert isinstance(command, commands.FinishOverdue)


def test_a_silent_successor_is_not_closed_before_its_predecessor_expires() -> None:
    state = state_with(executors=1, shards=1, policy=balancer_policy(mode=BalancerMode.OFF))
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    # The predecessor expires at 15.1 s, and its successor at 10.1 s.
    soft.leases.renew("e1", "e1-1", ttl_s=10, received_at=NOW + 5)
    step = controller.step(state, NOW + 11, AT_MS)
    assert step.commands == ()
    assert step.wake_at > NOW + 11  # the controller waits, instead of stepping in a busy loop
    kinds = []
    for _ in range(2):
        (command,) = controller.step(state, NOW + 16, AT_MS).commands
        kinds.append(type(command))
        controller.record_outcome(command, state.apply(command), state, NOW + 16)
    assert kinds == [commands.InheritShards, commands.CloseIncarnation]
