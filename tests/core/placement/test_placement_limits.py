"""Each controller step places at most `PLANNED_MAX` shards.

A lost executor's shards are reassigned `BATCH_SHARDS` per command: first by `CloseIncarnation`,
then by `ContinueRemoval`. `placeable` holds the unassigned shards.
"""

import pytest

from coordinator.core.commands import (
    Applied,
    AssignShards,
    CloseIncarnation,
    Command,
    ContinueRemoval,
)
from coordinator.core.controller.controller import Controller
from coordinator.core.model.policy import Policy
from coordinator.core.placement.executor_choice import PLANNED_MAX
from coordinator.core.rules.removal import BATCH_SHARDS
from coordinator.core.state.routing import changes_after
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    assign_shards,
    epoch_of,
    namespace_of,
    state_without_executors,
)

pytestmark = pytest.mark.long

SHARDS_PER_EXECUTOR = 2_600
LEASE_S = 10.0
EXPIRED_AT = 10.2  # by this time, the leases that began at 0 s have expired
KEYS = [f"k{number}" for number in range(6 * SHARDS_PER_EXECUTOR)]


def large_state(*, executors: int, placed: bool, extra_on_e0: int = 0) -> ClusterState:
    """All `KEYS`, and the executors e0, e1, ...

    If `placed`, e0 owns the first `extra_on_e0` keys, and all executors share the rest.
    """
    policy = Policy(lease_ttl_s=LEASE_S, mass_failure_ratio=1.0, initial_hold_s=0.0)
    state = state_without_executors(policy=policy)
    names = [f"e{number}" for number in range(executors)]
    for name in names:
        apply_ok(state, cmd.join(name))
    apply_ok(state, cmd.declare_shards(*KEYS))
    if placed:
        owners = ["e0" if at < extra_on_e0 else names[at % executors] for at in range(len(KEYS))]
        assign_shards(state, *zip(KEYS, owners, strict=True))
    return state


def run_step(state: ClusterState, controller: Controller, now: float) -> list[Command]:
    """Step the controller, apply its commands, and return them."""
    step = controller.step(state, now, at_ms=0)
    for command in step.commands:
        outcome = state.apply(command)
        assert isinstance(outcome, Applied), outcome
        controller.record_outcome(command, outcome, state, now)
    return [*step.commands]


def test_many_expiries_are_spread_over_steps() -> None:
    state = large_state(executors=6, placed=True)
    namespace = namespace_of(state)
    controller = Controller(state, now=0.0)
    run_step(state, controller, now=0.0)
    soft = controller.soft_state(namespace, 0.0)
    # Only e5 is renewed, so the five others expire together.
    soft.leases.renew("e5", "e5-1", ttl_s=LEASE_S, received_at=9.0)
    closed_count = 0
    changes_per_step: list[int] = []
    revision = namespace.revision
    while commands := run_step(state, controller, EXPIRED_AT):
        closed_count += sum(isinstance(command, CloseIncarnation) for command in commands)
        # The routing table's delta: the shards that got or lost an owner in this step.
        changed = changes_after(namespace, revision)
        changes_per_step.append(len(changed.owners) + len(changed.removed))
        revision = namespace.revision
    assert closed_count == 5
    assert max(changes_per_step) <= PLANNED_MAX
    assert not namespace.placeable
    assert [*namespace.executors] == ["e5"]
    assert len(namespace.owned("e5")) == len(KEYS)


def test_the_shards_of_one_large_executor_are_reassigned_over_several_steps() -> None:
    state = large_state(executors=2, placed=True, extra_on_e0=3 * PLANNED_MAX)
    namespace = namespace_of(state)
    assert len(namespace.owned("e0")) > 3 * PLANNED_MAX
    controller = Controller(state, now=0.0)
    soft = controller.soft_state(namespace, 0.0)
    soft.leases.renew("e1", "e1-1", ttl_s=LEASE_S, received_at=9.0)
    further_batches = [ContinueRemoval] * (PLANNED_MAX // BATCH_SHARDS - 1)
    assert [type(command) for command in run_step(state, controller, EXPIRED_AT)] == [
        CloseIncarnation,
        *further_batches,
    ]
    assert [type(command) for command in run_step(state, controller, EXPIRED_AT)] == [
        ContinueRemoval,
        *further_batches,
    ]
    while run_step(state, controller, EXPIRED_AT):
        pass
    assert len(namespace.owned("e1")) == len(KEYS)


def test_unassigned_shards_are_placed_evenly_in_batches() -> None:
    state = large_state(executors=4, placed=False)
    controller = Controller(state, now=0.0)
    placed_per_step: list[int] = []
    while commands := run_step(state, controller, now=1.0):
        assert all(isinstance(command, AssignShards) for command in commands)
        placed_per_step.append(sum(len(command.placements) for command in commands))
    assert sum(placed_per_step) == len(KEYS)
    assert max(placed_per_step) == PLANNED_MAX
    assert {len(namespace_of(state).owned(e)) for e in namespace_of(state).executors} == {
        len(KEYS) // 4
    }


def assign_and_fail(state: ClusterState, keys: list[str]) -> None:
    """Assign the shards to e0 and fail their starts, so that they wait for a retry delay."""
    assign_shards(state, *((key, "e0") for key in keys))
    apply_ok(state, cmd.acknowledge("e0", failed=[(key, epoch_of(state, key)) for key in keys]))


def test_a_batch_of_shards_in_their_retry_delay_does_not_block_the_next_batch() -> None:
    state = large_state(executors=1, placed=False)
    namespace = namespace_of(state)
    controller = Controller(state, now=0.0)
    # `placeable` is stored in parts. These are the shards that the controller reads first.
    failed_keys = [key for part in namespace.placeable.parts[:8] for key in part]
    assert PLANNED_MAX < len(failed_keys) < 2 * PLANNED_MAX
    assign_and_fail(state, failed_keys)
    # The first steps only record the failures.
    assert any(run_step(state, controller, now=1.0) for _ in range(5))
    assert len(namespace.owned("e0")) == PLANNED_MAX
    assert not set(failed_keys) & set(namespace.owned("e0"))


def test_nothing_is_placed_during_retry_delays() -> None:
    state = large_state(executors=1, placed=False)
    controller = Controller(state, now=0.0)
    assign_and_fail(state, KEYS)
    assert not any(run_step(state, controller, now=1.0) for _ in range(50))
    assert not controller.soft_state(namespace_of(state), now=1.0).verdicts.is_behind
    assert len(namespace_of(state).placeable) == len(KEYS)
