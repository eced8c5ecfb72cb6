"""Every namespace command has a rule, and refusals of operator commands keep their wording.

The outcome of a command with an idempotency key is stored in the replicated state, including the
text of a refusal. Nodes of different releases must therefore produce the same text. The fixture
holds log entries together with the outcomes that an earlier release gave them.
"""

from typing import get_args

from coordinator.core import commands
from coordinator.core.rules import RULES
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import FORMATS
from tests.compat.release import read_fixture

# The API accepts an idempotency key for these.
OPERATOR_COMMANDS = (
    commands.CreateNamespace,
    commands.DeleteNamespace,
    commands.SetPolicy,
    commands.MoveMember,
    commands.UndoAction,
    commands.StartDrain,
    commands.EndDrain,
    commands.StartCordon,
    commands.EndCordon,
    commands.EvictExecutor,
    commands.PauseBalancer,
    commands.ResumeBalancer,
    commands.ProceedMassFailure,
    commands.DeclareShards,
    commands.RetireShard,
    commands.MoveShard,
    commands.PinShard,
    commands.UnpinShard,
    commands.ParkShard,
    commands.UnparkShard,
)


def test_every_namespace_command_has_a_rule_for_its_type():
    # `RULES` maps each command class to a function, whose `command` parameter must have that type.
    accepted = {kind: rule.__annotations__["command"] for kind, rule in RULES.items()}
    assert accepted == {kind: kind for kind in get_args(commands.NamespaceCommand)}


def test_operator_commands_are_refused_with_the_same_text_as_in_the_earlier_release():
    compared = 0
    for steps in read_fixture("replays.msgpack.gz").values():
        state = ClusterState()
        for step in steps:
            _, entry = FORMATS.decode(step["entry"])
            outcome = state.apply(entry)
            if isinstance(entry, OPERATOR_COMMANDS) and isinstance(outcome, commands.Refused):
                assert outcome.detail == step["outcome"]["detail"]
                compared += 1
    assert compared > 100  # the fixture must contain enough refusals
