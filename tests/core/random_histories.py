"""Seeded random histories of commands for one namespace, for the property tests."""

import random
from collections.abc import Iterator

from coordinator.core import commands
from coordinator.core.model.types import ExecutorProfile
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.any_commands import EXECUTORS, any_command, resolve_placeholders
from tests.core.builders import apply_ok, state_without_executors
from tests.core.command_builders import NS
from tests.core.ownership_model import OwnershipModel

HISTORY_COUNT = 40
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


def find_double_owner(seed: int) -> str:
    """Run one history against worst-case executors. Describe any double ownership, or return ""."""
    state = history_start_state()
    model = OwnershipModel(known={(executor, "1"): None for executor in EXECUTORS})
    for step, command in enumerate(random_commands(seed, state)):
        model.before(command, state)
        state.apply(command)
        model.after(state)
        if model.contested():
            return f"seed {seed}, step {step}: {model.contested()} after {command}"
    return ""
