"""In random histories, undoing an operator action at once restores the previous state.

`random_commands(seed, state)` yields the random commands. An event can be undone if its `former`
field records what the action replaced. A shard's `fate` says whether it is parked or being retired.
"""

import random
from collections.abc import Iterator

import pytest

from coordinator.core import commands
from coordinator.core.model.events import Event, EventKind, position_at
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState
from tests.core.builders import namespace_of
from tests.core.command_builders import NS
from tests.core.invariants import invariant_violations
from tests.core.random_histories import history_start_state, random_commands
from tests.store.encoding import decode_entry, encode_entry

pytestmark = pytest.mark.long

SEEDS = range(150)
STEPS = 100
REVERSIBLE_KINDS = 12
"""A move, a policy change, and the start and end of a drain, cordon, pin, park and pause."""


def active_actions(namespace: NamespaceState) -> dict[object, object]:
    """The operator actions in effect, and each shard's owner."""
    info = namespace.info
    pause = info.pause
    snapshot: dict[object, object] = {
        "policy": info.policy,
        "pause": None if pause is None else (pause.reason, pause.until_ms),
    }
    for key, shard in namespace.shards.items():
        pin = (shard.pin, shard.pin_note, shard.pin_until_ms)
        snapshot["shard", key] = (shard.executor, shard.fate, shard.note, pin)
    for target, drain in namespace.drains.items():
        snapshot["drain", target] = (drain.id, drain.reason, drain.until_ms)
    for target, cordon in namespace.cordons.items():
        snapshot["cordon", target] = (cordon.reason, cordon.until_ms)
    return snapshot


def expected_after_undo(actions: dict, event: Event) -> dict:
    """The actions expected after an undo, which does not restore an expired pause."""
    _, until_ms = actions["pause"] or ("", None)
    is_about_pause = event.kind in {EventKind.BALANCER_PAUSED, EventKind.BALANCER_RESUMED}
    if is_about_pause and until_ms is not None and until_ms <= event.at_ms:
        return actions | {"pause": None}
    return actions


def apply_action(state: ClusterState, entry: commands.Entry) -> Event | None:
    """Apply a log entry and return its event if it can be undone."""
    position = position_at(namespace_of(state).revision)
    outcome = state.apply(decode_entry(encode_entry(entry)))
    is_undo = isinstance(entry, commands.UndoAction)
    assert not is_undo or invariant_violations(state) == []
    if isinstance(outcome, commands.Refused):
        # The action expired, its executor is gone, or the shard had no owner.
        assert not is_undo or outcome.reason in {
            commands.Reason.CONFLICT,
            commands.Reason.EXECUTOR_NOT_FOUND,
        }
        return None
    actions = [
        event for event in namespace_of(state).events.after(position) if event.former is not None
    ]
    return actions[0] if actions else None


def commands_with_undos(seed: int, state: ClusterState) -> Iterator[commands.Command]:
    # An import holds several actions, and an undo reverts only one of them.
    skipped = (commands.UndoAction, commands.ImportShards, commands.RestoreRecords)
    return (
        command
        for command in random_commands(seed, state, STEPS)
        if not isinstance(command, skipped)
    )


def undo(event: Event) -> commands.UndoAction:
    return commands.UndoAction(namespace=NS, event=event.id, reason="", by="ops", at_ms=event.at_ms)


def test_immediate_undo_restores_state() -> None:
    undos_by_kind: dict[EventKind, int] = {}
    for seed in range(10 * len(SEEDS)):
        # Continue beyond `SEEDS` only until the rarest kinds have occurred.
        if seed not in SEEDS and len(undos_by_kind) == REVERSIBLE_KINDS:
            break
        state, rng = history_start_state(), random.Random(seed)
        for command in commands_with_undos(seed, state):
            before = active_actions(namespace_of(state))
            shard = namespace_of(state).shards.get(getattr(command, "key", ""))
            # An action cancels a retirement that the owner requested. Undo does not resume it.
            if shard is not None and shard.is_ending:
                owner, _, *rest = before["shard", shard.key]
                before["shard", shard.key] = (owner, None, *rest)
            event = apply_action(state, command)
            # Half of the actions stay in force, so that later commands have something to end. A
            # command that cannot be undone, or whose undo is refused, is not checked either.
            if event is None or rng.random() < 0.5 or apply_action(state, undo(event)) is None:
                continue
            assert active_actions(namespace_of(state)) == expected_after_undo(before, event), (
                f"walk {seed}: {command}"
            )
            undos_by_kind[event.kind] = undos_by_kind.get(event.kind, 0) + 1
    # Every kind of reversible action was undone at least once.
    assert len(undos_by_kind) == REVERSIBLE_KINDS, sorted(undos_by_kind)


def test_undo_can_be_undone() -> None:
    redone_count = 0
    for seed in SEEDS[:20]:
        state = history_start_state()
        for command in commands_with_undos(seed, state):
            event = apply_action(state, command)
            before = active_actions(namespace_of(state))
            undone = None if event is None else apply_action(state, undo(event))
            redone = None if undone is None else apply_action(state, undo(undone))
            # Moves are not compared: the undo aborts the handoff, and the redo starts another.
            if redone is not None and redone.kind is not EventKind.MOVE_ORDERED:
                assert active_actions(namespace_of(state)) == expected_after_undo(before, redone), (
                    f"walk {seed}: {command}"
                )
                redone_count += 1
    assert redone_count > 50  # the histories must contain enough cases
