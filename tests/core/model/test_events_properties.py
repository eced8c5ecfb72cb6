"""In random histories, every change that matters to operators emits an event.

`random_commands(seed, state)` yields a random history of commands. The tests apply each command and
compare the events that it emitted with what it changed.
"""

from coordinator.core import commands
from coordinator.core.model.events import EventKind, position_at
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState
from tests.core.builders import namespace_of
from tests.core.random_histories import HISTORY_COUNT, history_start_state, random_commands

MAY_EMIT_NOTHING = (
    commands.DeclareShards,
    commands.SettleReserved,
    commands.RestoreRecords,
    commands.ImportShards,
    commands.ReissueEpochs,
)
"""These commands may change shards without an event, because they can cover a million shards."""
MAY_CHANGE_NOTHING = (commands.NoteStrays, commands.EndRestore, commands.RecordFailedStops)
"""These emit an event without changing a table."""


def reportable_state(namespace: NamespaceState) -> dict[object, object]:
    """The parts of the state whose changes must emit an event."""
    info = namespace.info
    snapshot: dict[object, object] = {
        "policy": info.policy,
        "pause": info.pause,
        "alarm": info.mass_failure,
    }
    for key, shard in namespace.shards.items():
        location = (shard.state, shard.executor, shard.epoch, shard.target, shard.overdue)
        pin = (shard.pin, shard.pin_note, shard.pin_until_ms)
        snapshot["shard", key] = (*location, *pin, shard.fate, shard.strikes)
    for name, record in namespace.executors.items():
        status = (record.evicted, record.predecessor, record.given_up, record.profile.status)
        snapshot["executor", name] = (record.incarnation, *status)
    snapshot |= {
        ("drain", target): (drain.id, drain.finished_ms, drain.until_ms)
        for target, drain in namespace.drains.items()
    }
    snapshot |= {
        ("cordon", target): (cordon.since_ms, cordon.until_ms)
        for target, cordon in namespace.cordons.items()
    }
    return snapshot


def test_a_command_emits_events_exactly_if_it_changes_reportable_state() -> None:
    counts: dict[EventKind, int] = {}
    for seed in range(HISTORY_COUNT):
        state: ClusterState = history_start_state()
        for command in random_commands(seed, state):
            before, old_revision = (
                reportable_state(namespace_of(state)),
                namespace_of(state).revision,
            )
            outcome = state.apply(command)
            events = list(namespace_of(state).events.after(position_at(old_revision)))
            after = reportable_state(namespace_of(state))
            changed = {
                fact for fact in before.keys() | after if before.get(fact) != after.get(fact)
            }
            is_exempt = isinstance(command, (*MAY_EMIT_NOTHING, *MAY_CHANGE_NOTHING))
            if not is_exempt and not acknowledges_warm_up(command):
                assert bool(events) == bool(changed), f"walk {seed}: {command}: {changed}, {events}"
            if isinstance(outcome, commands.Refused):
                assert events == [], f"walk {seed}: {command}"
            for event in events:
                counts[event.kind] = counts.get(event.kind, 0) + 1
    # The histories must be varied enough to produce many kinds of event.
    assert len(counts) >= 25, sorted(counts)


def acknowledges_warm_up(command: commands.Command) -> bool:
    """A finished warm-up needs no event, because the start of its handoff already emitted one."""
    return isinstance(command, commands.Acknowledge) and bool(command.prepared)


def test_every_new_owner_appears_in_an_event() -> None:
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        for command in random_commands(seed, state):
            owners = {key: shard.executor for key, shard in namespace_of(state).shards.items()}
            old_revision = namespace_of(state).revision
            state.apply(command)
            moved = {
                key
                for key, shard in namespace_of(state).shards.items()
                if shard.executor != owners.get(key)
            }
            events = list(namespace_of(state).events.after(position_at(old_revision)))
            event_keys = {event.shard for event in events}
            # An event about many shards names none of them and gives only their number.
            counted = sum(event.count for event in events if event.shard is None)
            unreported = moved - event_keys
            # Those events must count at least the moved shards that no event names.
            assert len(unreported) <= counted, (
                f"walk {seed}: {command} moved {unreported} without an event: {events}"
            )
