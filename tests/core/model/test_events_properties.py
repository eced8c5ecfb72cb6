"""In random histories of commands, every change that matters to operators emits an event.

Events are the entries of a namespace's event log, which operators read. `random_commands` yields
the history of a seed. In a *warm-up*, a handoff's target prepares the shard before its owner stops.
"""

import pytest

from coordinator.core import commands
from coordinator.core.model.events import EventKind
from coordinator.core.state.namespace import NamespaceState
from tests.core.builders import events_after_revision, namespace_of, owners_by_key
from tests.core.random_histories import HISTORY_COUNT, history_start_state, random_commands

MAY_EMIT_NOTHING = (
    commands.DeclareShards,
    commands.SettleReserved,  # grants or frees the shards of a reservation that has ended
    commands.RestoreRecords,  # adds a part of a backup
    commands.ImportShards,  # creates shards from an operator's list
    commands.ReissueEpochs,
)
"""These commands may change shards without an event, because they can cover a million shards."""
MAY_CHANGE_NOTHING = (commands.NoteStrays, commands.EndRestore, commands.RecordFailedStops)
"""These emit an event without changing a table."""


def reportable_state(namespace: NamespaceState) -> dict[object, object]:
    """The parts of the state whose changes must emit an event."""
    info = namespace.info
    facts: dict[object, object] = {
        "policy": info.policy,
        "pause": info.pause,
        "alarm": info.mass_failure,
    }
    for key, shard in namespace.shards.items():
        location = (shard.state, shard.executor, shard.epoch, shard.target, shard.overdue)
        pin = (shard.pin, shard.pin_note, shard.pin_until_ms)
        park = (shard.fate, namespace.park_ends.get(key))
        facts["shard", key] = (*location, *pin, *park, shard.strikes)
    for name, record in namespace.executors.items():
        status = (record.evicted, record.predecessor, record.given_up, record.profile.status)
        facts["executor", name] = (record.incarnation, *status)
    facts |= {
        ("drain", target): (drain.id, drain.finished_ms, drain.until_ms)
        for target, drain in namespace.drains.items()
    }
    facts |= {
        ("cordon", target): (cordon.since_ms, cordon.until_ms)
        for target, cordon in namespace.cordons.items()
    }
    return facts


def test_a_command_emits_events_exactly_if_it_changes_reportable_state() -> None:
    emitted_kinds: set[EventKind] = set()
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        for command in random_commands(seed, state):
            before = reportable_state(namespace_of(state))
            old_revision = namespace_of(state).revision
            outcome = state.apply(command)
            events = events_after_revision(state, old_revision)
            after = reportable_state(namespace_of(state))
            changed = {
                fact for fact in before.keys() | after if before.get(fact) != after.get(fact)
            }
            is_exempt = isinstance(command, (*MAY_EMIT_NOTHING, *MAY_CHANGE_NOTHING))
            if not is_exempt and not acknowledges_warm_up(command):
                assert bool(events) == bool(changed), f"seed {seed}: {command}: {changed}, {events}"
            if isinstance(outcome, commands.Refused):
                assert events == [], f"seed {seed}: {command}"
            emitted_kinds.update(event.kind for event in events)
    # The histories must be varied enough to produce many kinds of event.
    assert len(emitted_kinds) >= 25, sorted(emitted_kinds)


def acknowledges_warm_up(command: commands.Command) -> bool:
    """A finished warm-up needs no event, because the start of its handoff already emitted one."""
    return isinstance(command, commands.Acknowledge) and bool(command.prepared)


@pytest.mark.heavy
def test_every_new_owner_appears_in_an_event() -> None:
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        for command in random_commands(seed, state):
            old_owners = owners_by_key(state)
            old_revision = namespace_of(state).revision
            state.apply(command)
            moved = {
                key for key, owner in owners_by_key(state).items() if owner != old_owners.get(key)
            }
            events = events_after_revision(state, old_revision)
            event_keys = {event.shard for event in events}
            # An event about many shards names none of them and gives only their number.
            counted = sum(event.count for event in events if event.shard is None)
            unreported = moved - event_keys
            # Those events must count at least the moved shards that no event names.
            assert len(unreported) <= counted, (
                f"seed {seed}: {command} moved {unreported} without an event: {events}"
            )
