"""In random histories, undoing an operator action at once restores the previous state.

An undo names the action's event. An event can be undone if its `former` field records what the
action replaced. A shard's `fate` says whether it is parked or being retired.
"""

import random
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.model.events import Event, EventKind
from coordinator.core.model.shard import Fate
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import events_after_revision, namespace_of
from tests.core.invariants import invariant_violations
from tests.core.random_histories import history_start_state, random_commands
from tests.store.encoding import decode_entry, encode_entry

pytestmark = pytest.mark.long

SEEDS_MIN, SEEDS_MAX = 150, 1_500
STEPS = 100
REVERSIBLE_KINDS = 12
"""A move, a policy change, and the start and end of a drain, cordon, pin, park and pause."""


class ShardFacts(NamedTuple):
    executor: str | None
    fate: Fate | None
    note: str
    pin: tuple[object, ...]


def active_actions(namespace: NamespaceState) -> dict:
    """The operator actions in effect, and each shard's owner."""
    pause = namespace.info.pause
    actions: dict = {
        "policy": namespace.info.policy,
        "pause": None if pause is None else (pause.reason, pause.until_ms),
    }
    for key, shard in namespace.shards.items():
        pin = (shard.pin, shard.pin_note, shard.pin_until_ms)
        actions["shard", key] = ShardFacts(shard.executor, shard.fate, shard.note, pin)
    for target, drain in namespace.drains.items():
        actions["drain", target] = (drain.id, drain.reason, drain.until_ms)
    for target, cordon in namespace.cordons.items():
        actions["cordon", target] = (cordon.reason, cordon.until_ms)
    return actions


def without_expired_action(actions: dict, event: Event) -> dict:
    """An undo does not restore an earlier pause or park that has expired."""
    _, until_ms = actions["pause"] or ("", None)
    is_about_pause = event.kind in {EventKind.BALANCER_PAUSED, EventKind.BALANCER_RESUMED}
    if is_about_pause and until_ms is not None and until_ms <= event.at_ms:
        return actions | {"pause": None}
    former, shard = event.former, ("shard", event.shard)
    if former.was_parked and former.until_ms is not None and former.until_ms <= event.at_ms:
        return actions | {shard: actions[shard]._replace(fate=None, note="")}
    return actions


def actions_that_an_undo_restores(namespace: NamespaceState, command: commands.Command) -> dict:
    """The current actions, except for a retirement that the command is about to cancel.

    An action on a shard cancels a retirement that its owner requested, and undo does not resume it.
    A shard that a park has created stays after the undo, as it does after an unpark.
    """
    actions = active_actions(namespace)
    shard = namespace.shards.get(getattr(command, "key", ""))
    if shard is not None and shard.is_ending:  # its owner requested the retirement
        actions["shard", shard.key] = actions["shard", shard.key]._replace(fate=None)
    elif shard is None and isinstance(command, commands.ParkShard) and command.creates:
        actions["shard", command.key] = ShardFacts(None, None, "", (None, "", None))
    return actions


def apply_and_find_reversible_event(
    state: ClusterState, command: commands.Command
) -> tuple[commands.Outcome, Event | None]:
    revision = namespace_of(state).revision
    outcome = state.apply(decode_entry(encode_entry(command)))
    events = events_after_revision(state, revision)
    return outcome, next((event for event in events if event.former is not None), None)


def try_undo(state: ClusterState, event: Event) -> Event | None:
    """Undo the action. Return the undo's own event, or None if it is refused."""
    undo = cmd.undo(event.id, at_ms=event.at_ms)
    outcome, undo_event = apply_and_find_reversible_event(state, undo)
    assert invariant_violations(state) == []
    if isinstance(outcome, commands.Refused):
        # The action expired, its executor is gone, or the shard had no owner.
        assert outcome.reason in {Reason.CONFLICT, Reason.EXECUTOR_NOT_FOUND}
    return undo_event


def random_commands_except_undos_and_imports(
    seed: int, state: ClusterState
) -> Iterator[commands.Command]:
    # Importing shards from a file, or restoring them from a backup, can pin and park many at once,
    # and an undo reverts only one of those actions.
    skipped = (commands.UndoAction, commands.ImportShards, commands.RestoreRecords)
    for command in random_commands(seed, state, STEPS):
        if not isinstance(command, skipped):
            yield command


def check_undos_in_history(seed: int) -> set[EventKind]:
    """Undo half of the actions in one history, and return the kinds of those that were checked."""
    state, rng = history_start_state(), random.Random(seed)
    checked_kinds = set()
    for command in random_commands_except_undos_and_imports(seed, state):
        before = actions_that_an_undo_restores(namespace_of(state), command)
        _, event = apply_and_find_reversible_event(state, command)
        # The other half stay in force, so that later commands have something to end.
        if event is None or rng.random() < 0.5:
            continue
        if try_undo(state, event) is not None:
            expected = without_expired_action(before, event)
            assert active_actions(namespace_of(state)) == expected, f"seed {seed}: {command}"
            checked_kinds.add(event.kind)
    return checked_kinds


def test_an_immediate_undo_restores_the_state_for_every_kind_of_action() -> None:
    checked_kinds: set[EventKind] = set()
    for seed in range(SEEDS_MAX):
        # Continue beyond `SEEDS_MIN` only until the rarest kinds have occurred.
        if seed >= SEEDS_MIN and len(checked_kinds) == REVERSIBLE_KINDS:
            break
        checked_kinds |= check_undos_in_history(seed)
    assert len(checked_kinds) == REVERSIBLE_KINDS, sorted(checked_kinds)


def test_undo_can_be_undone() -> None:
    checked_count = 0
    for seed in range(20):
        state = history_start_state()
        for command in random_commands_except_undos_and_imports(seed, state):
            _, event = apply_and_find_reversible_event(state, command)
            if event is None:
                continue
            after_action = active_actions(namespace_of(state))
            undo_event = try_undo(state, event)
            if undo_event is None:
                continue
            redo_event = try_undo(state, undo_event)
            # Moves are not compared: the undo aborts the handoff, and the redo starts another.
            if redo_event is not None and redo_event.kind is not EventKind.MOVE_ORDERED:
                expected = without_expired_action(after_action, redo_event)
                assert active_actions(namespace_of(state)) == expected, f"seed {seed}: {command}"
                checked_count += 1
    assert checked_count > 50  # the histories must contain enough cases
