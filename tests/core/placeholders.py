"""Placeholders that let a random command refer to the state in which it will be applied.

The property tests of the state machine generate commands without knowing that state. Commands with
arbitrary epochs and incarnations would nearly all be refused. The generators therefore write the
constants below, and `resolve_placeholders` replaces them just before a command is applied.
"""

from collections.abc import Sequence
from dataclasses import replace

from coordinator.core import commands
from coordinator.core.model.types import Claim, Incarnation
from coordinator.core.state_machine import ClusterState
from tests.core.command_builders import NS

CURRENT_INCARNATION, PREVIOUS_INCARNATION = "now", "old"
"""Placeholders for an executor's registered incarnation and its predecessor."""
CURRENT_EPOCH, PREVIOUS_EPOCH = 0, 1
"""Placeholders for a shard's current and previous epoch."""
NEWEST_ACTION = 0
"""A placeholder for the event id of the latest operator action, which `UndoAction` reverses."""


def resolve_placeholders(entry: commands.Entry, state: ClusterState) -> commands.Entry:
    """Replace the entry's placeholders with the state's epochs, incarnations and action ids."""
    if isinstance(entry, commands.Once):  # wraps a command that has an idempotency key
        command = resolve_placeholders(entry.command, state)
        assert not isinstance(command, commands.Once)
        return replace(entry, command=command)
    entry = _resolve_incarnation_fields(entry, state)
    match entry:
        case commands.StartHandoffs():
            moves = [replace(m, epoch=_resolve_epoch(state, m.key, m.epoch)) for m in entry.moves]
            return replace(entry, moves=tuple(moves))
        case (
            commands.AbortHandoffs()
            | commands.MarkOverdue()
            | commands.FinishOverdue()
            | commands.EndShards()
        ):
            return replace(entry, claims=_resolve_claims(state, entry.claims))
        case commands.ProceedMassFailure():
            given_up = [_resolve_incarnation(state, item) for item in entry.given_up]
            return replace(entry, given_up=tuple(given_up))
        case commands.MarkSilent():
            silent = [_resolve_incarnation(state, item) for item in entry.incarnations]
            return replace(entry, incarnations=tuple(silent))
        case commands.UndoAction(event=event) if event == NEWEST_ACTION:
            return replace(entry, event=_newest_action(state))
        case commands.Acknowledge():
            return replace(
                entry,
                released=_resolve_claims(state, entry.released),
                prepared=_resolve_claims(state, entry.prepared),
                failed=_resolve_claims(state, entry.failed),
                clean_stops=_resolve_claims(state, entry.clean_stops),
                ends=tuple(
                    replace(end, epoch=_resolve_epoch(state, end.key, end.epoch))
                    for end in entry.ends
                ),
            )
        case _:
            return entry


def _resolve_incarnation_fields(command: commands.Command, state: ClusterState) -> commands.Command:
    """Resolve the fields that name an incarnation of the command's own `executor`."""
    namespace = state.namespaces.get(NS)
    executor = getattr(command, "executor", "")
    # Arbitrary incarnations stand in if the executor is not registered.
    current, previous = "1", "2"
    if namespace is not None and isinstance(command, commands.EndReservation):
        if executor in namespace.reservations:
            current = namespace.reservations[executor].incarnation
    elif namespace is not None and executor in namespace.executors:
        record = namespace.executors[executor]
        current, previous = record.incarnation, record.predecessor or "none"
    resolved = {CURRENT_INCARNATION: current, PREVIOUS_INCARNATION: previous}
    for name in ("incarnation", "predecessor", "predecessor_dead"):
        value = getattr(command, name, None)
        if value in resolved:
            command = replace(command, **{name: resolved[value]})
    return command


def _resolve_incarnation(state: ClusterState, incarnation: Incarnation) -> Incarnation:
    namespace = state.namespaces.get(NS)
    record = None if namespace is None else namespace.executors.get(incarnation.executor)
    if record is None or incarnation.incarnation != CURRENT_INCARNATION:
        return incarnation
    return Incarnation(record.id, record.incarnation)


def _newest_action(state: ClusterState) -> int:
    """The id of the latest event that can be undone: one that records the former state."""
    namespace = state.namespaces.get(NS)
    events = () if namespace is None else namespace.events
    return max((event.id for event in events if event.former is not None), default=NEWEST_ACTION)


def _resolve_claims(state: ClusterState, claims: Sequence[Claim]) -> tuple[Claim, ...]:
    """Resolve the epochs. Here a `Claim` is any pair of a shard's key and an epoch."""
    return tuple(
        Claim(claim.key, _resolve_epoch(state, claim.key, claim.epoch)) for claim in claims
    )


def _resolve_epoch(state: ClusterState, key: str, epoch: int) -> int:
    namespace = state.namespaces.get(NS)
    shard = None if namespace is None else namespace.shards.get(key)
    if shard is None or epoch not in (CURRENT_EPOCH, PREVIOUS_EPOCH):
        return epoch
    return shard.epoch if epoch == CURRENT_EPOCH else max(0, shard.epoch - 1)
