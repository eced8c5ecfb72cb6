"""The verbs of scenario scripts that apply one command to the state machine.

A *scenario script* is a `*.txt` file in this folder, with one command on a line, such as `handoff 0
e2 balance`. `test_scenarios.py` runs each script and compares the effects with a recorded trace.

In an argument, `e1/2` means the second incarnation of the executor e1, and `e1` its first. `0@1000`
means shard "0" at epoch 1000, and `0` that shard at its current epoch.
"""

from dataclasses import replace

from coordinator.core import commands
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import (
    Claim,
    CloseCause,
    HandoffStart,
    Placement,
    TargetKind,
)
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import epoch_of, namespace_of
from tests.core.command_builders import AT_MS, NS


def build_command(state: ClusterState, *words: str) -> commands.Command:  # noqa: PLR0911 - one per verb
    """The command for one line of a script."""
    match words:
        case ("join", executor):
            name, incarnation = _parse_executor(executor)
            return cmd.join(name, incarnation=incarnation)
        # The last word names an incarnation that has exited, so its lease is not waited for.
        case ("join", executor, dead_predecessor):
            name, incarnation = _parse_executor(executor)
            return cmd.join(name, incarnation=incarnation, predecessor_dead=dead_predecessor)
        case ("leaving", name, back_within_s):
            return cmd.announce_leaving(name, back_within_s=float(back_within_s))
        case ("close", executor, cause, *options):
            return _close_incarnation(executor, CloseCause(cause), options)
        # A restarted executor takes over the shards of its previous incarnation.
        case ("inherit", name, predecessor):
            return cmd.inherit_shards(name, predecessor=predecessor)
        case ("assign", *pairs):  # each is SHARD=EXECUTOR
            placements = tuple(Placement(*pair.split("=")) for pair in pairs)
            return commands.AssignShards(
                namespace=NS, placements=placements, cause=Cause.PLACED, at_ms=AT_MS
            )
        case ("handoff", key, target, cause):
            move = HandoffStart(key, epoch_of(state, key), target, Cause(cause))
            return commands.StartHandoffs(namespace=NS, moves=(move,))
        case ("abort", key):
            claims = (Claim(key, epoch_of(state, key)),)  # a `Claim` names one assignment
            return commands.AbortHandoffs(namespace=NS, claims=claims, at_ms=AT_MS)
        # An executor acknowledges that it has stopped, prepared or failed to start these shards.
        case ("released" | "prepared" | "failed" as result, executor, *shards):
            name, incarnation = _parse_executor(executor)
            keys_and_epochs = [_parse_shard(state, shard) for shard in shards]
            return cmd.acknowledge(name, incarnation=incarnation, **{result: keys_and_epochs})
        case ("drain" | "undrain" as verb, kind, name):
            build = cmd.drain if verb == "drain" else cmd.undrain
            return build(name, TargetKind(kind))
        case ("lease", seconds):
            policy = namespace_of(state).info.policy
            return cmd.set_policy(replace(policy, lease_ttl_s=float(seconds)))
        case (verb, *args) if verb in _PLAIN_BUILDERS:
            return _PLAIN_BUILDERS[verb](*args)
    raise ValueError(f"unknown script command: {' '.join(words)}")


_PLAIN_BUILDERS = {
    "declare": cmd.declare_shards,
    "evict": cmd.evict,
    "move": cmd.move_shard,
    "park": cmd.park,
    "pin": cmd.pin,
    "retire": cmd.retire,
    "unpark": cmd.unpark,
    "unpin": cmd.unpin,
}
"""The verbs whose arguments go to a builder unchanged."""


def _parse_executor(word: str) -> tuple[str, str]:
    """The executor's name and its incarnation."""
    name, _, number = word.partition("/")
    return name, f"{name}-{number or 1}"


def _parse_shard(state: ClusterState, word: str) -> tuple[str, int]:
    """The shard's key and its epoch."""
    key, _, epoch = word.partition("@")
    return key, int(epoch) if epoch else epoch_of(state, key)


def _close_incarnation(executor: str, cause: CloseCause, options: list[str]) -> commands.Command:
    """Build the command that ends an incarnation and passes on or reserves its shards.

    `options` are `SHARD=NEW_OWNER` pairs, and optionally `reserve=SECONDS`.
    """
    name, incarnation = _parse_executor(executor)
    new_owners = dict(option.split("=") for option in options)
    reserve_s = float(new_owners.pop("reserve", "0"))
    return cmd.close_incarnation(
        name,
        new_owners=new_owners.items(),
        incarnation=incarnation,
        cause=cause,
        reserve_s=reserve_s,
    )
