"""Seeded random histories of commands for one namespace, for the property tests.

A *history* is a sequence of random commands, which the state machine may apply or refuse. The tests
check a property after each. `any_command` builds a command with placeholders such as "the current
epoch", and `resolve_placeholders` fills them in from the state. An `OwnershipModel` tracks which
incarnations (`Holder`s) may be running each shard.
"""

import random
from collections.abc import Iterator

from coordinator.core import commands
from coordinator.core.model.types import ExecutorProfile
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.any_commands import EXECUTORS, any_command
from tests.core.builders import apply_ok, state_without_executors
from tests.core.command_builders import NS
from tests.core.ownership_model import Holder, OwnershipModel
from tests.core.placeholders import resolve_placeholders

HISTORY_COUNT = 40
"""How many seeds a property test runs."""
HISTORY_STEPS = 200


def history_start_state() -> ClusterState:
    """Three unassigned shards, and each of `EXECUTORS` in its incarnation "1"."""
    state = state_without_executors()
    apply_ok(state, cmd.declare_shards("0", "1", "2"))
    for executor in EXECUTORS:
        join = commands.JoinExecutor(
            namespace=NS,
            executor=executor,
            incarnation="1",
            profile=ExecutorProfile(host="h1"),
            at_ms=0,
        )
        apply_ok(state, join)
    return state


def random_commands(
    seed: int, state: ClusterState, steps: int = HISTORY_STEPS
) -> Iterator[commands.NamespaceCommand]:
    """Yield random commands that refer to the current state. The caller applies each in turn."""
    pick = random.Random(seed).choice
    for _ in range(steps):
        command = resolve_placeholders(any_command(pick), state)
        assert isinstance(command, commands.NamespaceCommand)
        if command.namespace == NS:
            yield command


def new_ownership_model() -> OwnershipModel:
    """A model of the executors in `history_start_state`."""
    # `holders` is a dict that serves as an ordered set.
    return OwnershipModel(holders={Holder(executor, "1"): None for executor in EXECUTORS})


def assert_history_has_no_double_owner(seed: int) -> None:
    """Run one history against executors that start shards at once and stop them late."""
    state, model = history_start_state(), new_ownership_model()
    for step, command in enumerate(random_commands(seed, state)):
        model.apply_and_follow(command, state)
        double_owners = model.double_owners()
        assert not double_owners, f"seed {seed}, step {step}: {double_owners} after {command}"
