"""The first placement waits for the fleet, in whatever order its executors join.

It is delayed until no executor has joined for `initial_hold_s`. That delay must count from the
joins, even if the namespace has been empty for long.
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
    namespace = namespace_of(state)
    controller = Controller(state, now=0.0)

    def commands_at(now: float):
        return controller.step(state, now, at_ms=0).commands

    first_join_at = 1_000.0
    assert not commands_at(first_join_at)
    for number in range(first_joiners):
        apply_ok(state, cmd.join(f"e{number}"))
    assert not commands_at(first_join_at)

    last_join_at = first_join_at + 1
    apply_ok(state, cmd.join("late"))
    assert not commands_at(last_join_at)
    hold_ends_at = last_join_at + namespace.info.policy.initial_hold_s
    assert not commands_at(hold_ends_at - 0.5)

    soft = controller.soft_state(namespace, hold_ends_at)
    for executor in namespace.executors.values():  # a silent executor would get no shards
        soft.leases.renew(executor.id, executor.incarnation, ttl_s=60.0, received_at=hold_ends_at)
    (command,) = commands_at(hold_ends_at)
    assert isinstance(command, AssignShards)
    assert {placement.executor for placement in command.placements} == namespace.executors.keys()
