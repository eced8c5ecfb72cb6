"""A leader step does not scan the shards that have strikes.

With a million of them, a scan in each step would exceed the election timeout. The test counts
Python function calls instead of measuring time, so it does not depend on the machine's speed.
"""

import cProfile
from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.model.types import NamespaceKind
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, assign_shards, namespace_of, state_with, unassigned_keys
from tests.core.command_builders import AT_MS

pytestmark = pytest.mark.long


def state_after_crash(shards: int) -> ClusterState:
    """e1 has crashed with all shards but one. Each of them has a strike and is unassigned."""
    state = state_with(executors=3, shards=shards, kind=NamespaceKind.OPEN, are_placed=False)
    namespace = namespace_of(state)
    # One shard keeps its owner, or the leader would first wait for more executors to join.
    assign_shards(state, ("0", "e2"))
    assign_shards(state, *((key, "e1") for key in unassigned_keys(state)))
    apply_ok(state, replace(cmd.close_incarnation("e1"), is_crash=True))
    # An executor's shards are removed in batches, and its record goes with the last batch.
    while "e1" in namespace.executors:
        assert isinstance(state.apply(cmd.continue_removal("e1")), commands.Applied)
    assert len(namespace.strikes) == len(unassigned_keys(state)) == shards - 1
    return state


def most_calls_in_three_steps(state: ClusterState) -> int:
    """Let a new leader place unassigned shards, and return the calls of its costliest step."""
    controller = Controller(state, now=0.0)
    call_counts = []
    for _ in range(3):
        with cProfile.Profile(builtins=False) as profile:
            step = controller.step(state, now=1.0, at_ms=AT_MS)
        call_counts.append(sum(function.callcount for function in profile.getstats()))
        assert step.commands
        for command in step.commands:
            controller.record_outcome(command, apply_ok(state, command), state, now=1.0)
    return max(call_counts)


def test_over_twice_as_many_shards_with_strikes_cost_a_step_almost_no_more_calls() -> None:
    calls_with_few = most_calls_in_three_steps(state_after_crash(shards=4_000))
    calls_with_many = most_calls_in_three_steps(state_after_crash(shards=9_000))
    assert calls_with_many < 1.2 * calls_with_few
