"""Each controller step places a bounded number of shards.

The bound is `PLANNED_MAX`. A lost executor's shards are reassigned `BATCH_SHARDS` per command:
first by `CloseIncarnation`, then by `ContinueRemoval`. Leases that are not renewed have expired at
10.2 s. `placeable` holds the shards that wait for an owner.
"""

import pytest

from coordinator.core.commands import (
    Acknowledge,
    Applied,
    AssignShards,
    CloseIncarnation,
    Command,
    ContinueRemoval,
    CreateNamespace,
    DeclareShards,
)
from coordinator.core.controller.controller import Controller
from coordinator.core.controller.placement import PLANNED_MAX
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import Claim, NamespaceKind, Placement
from coordinator.core.rules.removal import BATCH_SHARDS
from coordinator.core.state.routing import changes_after
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, close_claim_window, namespace_of, state_without_namespaces
from tests.core.command_builders import NS

pytestmark = pytest.mark.long

SHARDS_PER_EXECUTOR = 2_600
LEASE_S = 10.0
KEYS = [f"k{number}" for number in range(6 * SHARDS_PER_EXECUTOR)]


def large_state(executors: int, *, placed: bool, extra_on_e0: int = 0) -> ClusterState:
    """A state with all `KEYS`. If `placed`, they are spread, after `extra_on_e0` for e0."""
    state = state_without_namespaces()
    policy = Policy(lease_ttl_s=LEASE_S, mass_failure_ratio=1.0, initial_hold_s=0.0)
    apply_ok(
        state,
        CreateNamespace(
            namespace=NS, kind=NamespaceKind.OPEN, shard_count=0, policy=policy, at_ms=0
        ),
    )
    close_claim_window(state)
    names = [f"e{number}" for number in range(executors)]
    for name in names:
        apply_ok(state, cmd.join(name))
    apply_ok(state, DeclareShards(namespace=NS, keys=tuple(KEYS)))
    if placed:
        placements = tuple(
            Placement(key, names[0 if n < extra_on_e0 else n % executors])
            for n, key in enumerate(KEYS)
        )
        apply_ok(
            state, AssignShards(namespace=NS, placements=placements, cause=Cause.PLACED, at_ms=0)
        )
    return state


def run_step(state: ClusterState, controller: Controller, now: float) -> list[Command]:
    """One step and its outcomes."""
    step = controller.step(state, now, 0)
    for command in step.commands:
        outcome = state.apply(command)
        assert isinstance(outcome, Applied), outcome
        controller.record_outcome(command, outcome, state, now)
    return [*step.commands]


def test_many_expiries_are_spread_over_steps() -> None:
    state = large_state(executors=6, placed=True)
    controller = Controller(state, 0.0)
    run_step(state, controller, 0.0)
    soft = controller.soft_state(namespace_of(state), 0.0)
    # Only e5 is renewed, so the five others expire together.
    soft.leases.renew(
        "e5", namespace_of(state).executors["e5"].incarnation, ttl_s=LEASE_S, received_at=9.0
    )
    closed_count = 0
    changes_per_step: list[int] = []
    revision = namespace_of(state).revision
    while commands := run_step(state, controller, 10.2):
        closed_count += sum(isinstance(command, CloseIncarnation) for command in commands)
        # The routing table's delta: the shards that got or lost an owner in this step.
        changed = changes_after(namespace_of(state), revision)
        changes_per_step.append(len(changed.owners) + len(changed.removed))
        revision = namespace_of(state).revision
    assert closed_count == 5
    assert max(changes_per_step) <= PLANNED_MAX
    assert not namespace_of(state).placeable
    assert [*namespace_of(state).executors] == ["e5"]
    assert len(namespace_of(state).owned("e5")) == len(KEYS)


def test_a_large_executor_is_closed_in_its_own_step() -> None:
    state = large_state(executors=2, placed=True, extra_on_e0=3 * PLANNED_MAX)
    assert len(namespace_of(state).owned("e0")) > 3 * PLANNED_MAX
    controller = Controller(state, 0.0)
    soft = controller.soft_state(namespace_of(state), 0.0)
    soft.leases.renew(
        "e1", namespace_of(state).executors["e1"].incarnation, ttl_s=LEASE_S, received_at=9.0
    )
    further_batches = [ContinueRemoval] * (PLANNED_MAX // BATCH_SHARDS - 1)
    assert [type(command) for command in run_step(state, controller, 10.2)] == [
        CloseIncarnation,
        *further_batches,
    ]
    assert [type(command) for command in run_step(state, controller, 10.2)] == [
        ContinueRemoval,
        *further_batches,
    ]
    while run_step(state, controller, 10.2):
        pass
    assert len(namespace_of(state).owned("e1")) == len(KEYS)


def test_unassigned_shards_are_placed_evenly_in_batches() -> None:
    state = large_state(executors=4, placed=False)
    controller = Controller(state, 0.0)
    placed_per_step: list[int] = []
    while commands := run_step(state, controller, 1.0):
        assert all(isinstance(command, AssignShards) for command in commands)
        placed_per_step.append(
            sum(
                len(command.placements) for command in commands if isinstance(command, AssignShards)
            )
        )
    assert sum(placed_per_step) == len(KEYS)
    assert max(placed_per_step) == PLANNED_MAX
    assert {len(namespace_of(state).owned(e)) for e in namespace_of(state).executors} == {
        len(KEYS) // 4
    }


def assign_and_fail(state: ClusterState, keys: list[str]) -> None:
    """Assign the shards to e0 and fail their starts, so that they wait for a retry delay."""
    placements = tuple(Placement(key, "e0") for key in keys)
    apply_ok(
        state,
        AssignShards(namespace=NS, placements=placements, cause=Cause.PLACED, at_ms=0),
    )
    apply_ok(
        state,
        Acknowledge(
            namespace=NS,
            executor="e0",
            incarnation=namespace_of(state).executors["e0"].incarnation,
            released=(),
            prepared=(),
            failed=tuple(Claim(key, namespace_of(state).shards[key].epoch) for key in keys),
            at_ms=0,
        ),
    )


def test_a_blocked_batch_does_not_delay_the_next() -> None:
    state = large_state(executors=1, placed=False)
    controller = Controller(state, 0.0)
    # `placeable` is stored in parts. These are the shards that the controller reads first.
    failed_keys = [key for part in namespace_of(state).placeable.parts[:8] for key in part]
    assert PLANNED_MAX < len(failed_keys) < 2 * PLANNED_MAX
    assign_and_fail(state, failed_keys)
    run_step(state, controller, 1.0)
    # The step skips the first batch, and places what has not failed of the second.
    assert len(namespace_of(state).owned("e0")) == 2 * PLANNED_MAX - len(failed_keys)
    assert not set(failed_keys) & set(namespace_of(state).owned("e0"))


def test_nothing_is_placed_during_retry_delays() -> None:
    state = large_state(executors=1, placed=False)
    controller = Controller(state, 0.0)
    assign_and_fail(state, KEYS)
    assert run_step(state, controller, 1.0) == []
    assert len(namespace_of(state).placeable) == len(KEYS)
