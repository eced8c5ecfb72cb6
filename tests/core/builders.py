"""Builds, reads and changes a `ClusterState` that has one namespace, `NS`.

Tests use it to set up a replicated state without a node. The functions that change a state apply
real commands and check the invariants after each. `command_builders` has the functions that only
build a command. A `Claim` in a command is just a shard's key and epoch, which name one assignment.
"""

from dataclasses import replace
from typing import Any

from coordinator.core import commands
from coordinator.core.model.events import Event, EventKind, position_at
from coordinator.core.model.policy import BalancerPolicy, HandoffPolicy, Policy
from coordinator.core.model.shard import Cause, Shard
from coordinator.core.model.types import Claim, CloseCause, HandoffStart, NamespaceKind
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.command_builders import AT_MS, DEFAULT_POLICY, NS
from tests.core.invariants import invariant_violations

EPOCH_BASE = 1_000
"""The first epoch that these states assign."""

WARMUP_POLICY = Policy(handoff=HandoffPolicy(warmup=True))
"""With this policy, the target of a handoff prepares the shard before its owner stops it."""


def balancer_policy(**balancer_fields: Any) -> Policy:
    return Policy(balancer=BalancerPolicy(**balancer_fields))


# Building a state.


def state_without_namespaces(epoch_base: int = EPOCH_BASE) -> ClusterState:
    state = ClusterState()
    apply_ok(state, commands.Bootstrap(cluster_id="cluster", epoch_base=epoch_base))
    return state


def state_without_executors(
    *,
    shards: int = 0,
    policy: Policy = DEFAULT_POLICY,
    kind: NamespaceKind | None = None,
    is_recovering: bool = False,
) -> ClusterState:
    """A namespace with the shards "0", "1", …: by default fixed if it has any, otherwise open.

    Its claim window is closed unless `is_recovering`.
    """
    state = state_without_namespaces()
    kind = kind or (NamespaceKind.FIXED if shards else NamespaceKind.OPEN)
    shard_count = shards if kind is NamespaceKind.FIXED else 0
    apply_ok(state, cmd.create_namespace(kind, shard_count=shard_count, policy=policy))
    if not is_recovering:
        close_claim_window(state)
    if shards and kind is NamespaceKind.OPEN:
        apply_ok(state, cmd.declare_shards(*map(str, range(shards))))
    return state


def state_with(
    *,
    executors: int,
    shards: int,
    policy: Policy = DEFAULT_POLICY,
    kind: NamespaceKind | None = None,
    are_placed: bool = True,
) -> ClusterState:
    """Executors "e1", "e2", … own the shards in turn: "0" is on "e1", "1" on "e2", and so on."""
    state = state_without_executors(shards=shards, policy=policy, kind=kind)
    for number in range(1, executors + 1):
        apply_ok(state, cmd.join(f"e{number}"))
    if are_placed and executors:
        assign_shards(state, *((str(n), f"e{n % executors + 1}") for n in range(shards)))
    return state


# Reading a state.


def namespace_of(state: ClusterState, name: str = NS) -> NamespaceState:
    return state.namespaces[name]


def shard_record(state: ClusterState, key: str) -> Shard:
    return namespace_of(state).shards[key]


def epoch_of(state: ClusterState, key: str) -> int:
    return shard_record(state, key).epoch


def owners_by_key(state: ClusterState) -> dict[str, str | None]:
    return {key: record.executor for key, record in sorted(namespace_of(state).shards.items())}


def duties_by_key(state: ClusterState, executor: str, *, incarnation: str = "") -> dict[str, str]:
    """Whether the incarnation must "run", "prepare" or "release" each shard in its assignments."""
    incarnation = incarnation or cmd.first_incarnation(executor)
    assignments = namespace_of(state).assignments(executor, incarnation)
    return {key: duty for key, _epoch, duty in assignments}


def unassigned_keys(state: ClusterState) -> list[str]:
    return sorted(namespace_of(state).placeable)


def executor_status(state: ClusterState, executor: str) -> str:
    """The status that operators see, such as "active", "cordoned" or "draining"."""
    namespace = namespace_of(state)
    return namespace.status_of(namespace.executors[executor])


def all_events(state: ClusterState) -> list[Event]:
    """The history that the namespace keeps for operators, oldest first."""
    return list(namespace_of(state).events)


def event_kinds(state: ClusterState) -> list[EventKind]:
    return [event.kind for event in namespace_of(state).events]


def last_event(state: ClusterState) -> Event:
    return all_events(state)[-1]


def events_after_revision(state: ClusterState, revision: int) -> list[Event]:
    return list(namespace_of(state).events.after(position_at(revision)))


# Changing a state. The `count` of an `Applied` outcome is the number of shards that it affected.


def apply_ok(state: ClusterState, entry: commands.Entry) -> commands.Applied:
    """Apply an entry, and assert that it succeeds and keeps the invariants."""
    outcome = state.apply(entry)
    assert isinstance(outcome, commands.Applied), outcome
    assert invariant_violations(state) == []
    return outcome


def apply_and_get_events(state: ClusterState, *entries: commands.Entry) -> list[Event]:
    revision = namespace_of(state).revision
    for entry in entries:
        apply_ok(state, entry)
    return events_after_revision(state, revision)


def expect_refusal(state: ClusterState, entry: commands.Entry) -> commands.Refused:
    """Apply an entry, and assert that it is refused and changes only the idempotency table."""
    # `image()` is the whole state as plain data, and `once` is its idempotency table.
    before = replace(state.image(), once=())
    outcome = state.apply(entry)
    assert isinstance(outcome, commands.Refused), outcome
    assert replace(state.image(), once=()) == before
    return outcome


def close_claim_window(state: ClusterState, name: str = NS) -> commands.Applied:
    # The revision tells this namespace from an earlier one of the same name.
    revision = namespace_of(state, name).info.created_revision
    command = commands.CloseWindow(namespace=name, created_revision=revision, at_ms=AT_MS)
    return apply_ok(state, command)


def leave_for_restart(
    state: ClusterState, executor: str, back_within_s: float = 30.0
) -> commands.Applied:
    """Make the executor announce a restart and leave, which reserves its shards."""
    apply_ok(state, cmd.announce_leaving(executor, back_within_s=back_within_s))
    leave = cmd.close_incarnation(executor, cause=CloseCause.LEFT, reserve_s=back_within_s)
    return apply_ok(state, leave)


def assign_shards(state: ClusterState, *placements: tuple[str, str]) -> commands.Applied:
    """Each placement is a shard key and its executor."""
    return apply_ok(state, cmd.assign_shards(*placements))


def start_handoff(
    state: ClusterState, key: str, *, target: str, cause: Cause = Cause.BALANCE
) -> commands.Applied:
    move = HandoffStart(key, epoch_of(state, key), target, cause)
    return apply_ok(state, commands.StartHandoffs(namespace=NS, moves=(move,)))


def acknowledge_release(state: ClusterState, key: str) -> commands.Applied:
    """Report, as the shard's owner, that it has stopped."""
    owner = shard_record(state, key).executor
    assert owner is not None
    incarnation = namespace_of(state).executors[owner].incarnation
    released = [(key, epoch_of(state, key))]
    return apply_ok(state, cmd.acknowledge(owner, incarnation=incarnation, released=released))


def mark_release_overdue(state: ClusterState, key: str) -> commands.Applied:
    """Record that the owner has not stopped the shard by the deadline."""
    claims = (Claim(key, epoch_of(state, key)),)
    return apply_ok(state, commands.MarkOverdue(namespace=NS, claims=claims))


def finish_overdue_release(state: ClusterState, key: str) -> commands.Applied:
    """Complete an overdue release without the owner's acknowledgement."""
    claims = (Claim(key, epoch_of(state, key)),)
    return apply_ok(state, commands.FinishOverdue(namespace=NS, claims=claims, at_ms=AT_MS))


def abort_handoff(state: ClusterState, key: str) -> commands.Applied:
    claims = (Claim(key, epoch_of(state, key)),)
    return apply_ok(state, commands.AbortHandoffs(namespace=NS, claims=claims, at_ms=AT_MS))
