"""The first placement waits for the fleet, in whatever order its executors join.

The initial hold delays it until no executor has joined for `initial_hold_s`. The hold must count
from the joins, even if the namespace has been empty for long: 1,000 s here.
"""

import pytest

from coordinator.core.commands import AssignShards
from coordinator.core.controller.controller import Controller
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_with


@pytest.mark.parametrize("first_joiners", [1, 12])
def test_the_first_executors_to_join_an_old_namespace_wait_for_the_others(
    first_joiners: int,
) -> None:
    state = state_with(executors=0, shards=24)
    hold_s = namespace_of(state).info.policy.initial_hold_s
    controller = Controller(state, 0.0)
    assert not controller.step(state, 1_000.0, 0).commands
    for number in range(first_joiners):
        apply_ok(state, cmd.join(f"e{number}"))
    assert not controller.step(state, 1_000.0, 0).commands
    apply_ok(state, cmd.join("late"))  # seen at 1,001 s, which restarts the hold
    assert not controller.step(state, 1_001.0, 0).commands
    assert not controller.step(state, 1_000.5 + hold_s, 0).commands
    soft = controller.soft_state(namespace_of(state), 0.0)
    for executor in namespace_of(state).executors.values():  # keep every executor live
        soft.leases.renew(
            executor.id, executor.incarnation, ttl_s=60.0, received_at=1_001.0 + hold_s
        )
    (command,) = controller.step(state, 1_001.0 + hold_s, 0).commands
    assert isinstance(command, AssignShards)
    assert {pair.executor for pair in command.placements} == namespace_of(state).executors.keys()
