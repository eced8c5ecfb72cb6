"""In random histories, every change that matters to operators emits an event."""

from coordinator.core import commands as c
from coordinator.core.model.events import EventKind, position_at
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState
from tests.core.builders import space
from tests.core.test_properties import WALKS, begun, walk

SILENT = (c.DeclareShards, c.SettleReserved, c.RestoreRecords, c.ImportShards, c.ReissueEpochs)
"""These need not emit an event, because there can be a million shards."""
REPORTS = (c.NoteStrays, c.EndRestore, c.RecordFailedStops)
"""These emit an event without changing a table."""


def facts(namespace: NamespaceState) -> dict[object, object]:
    """The parts of the state whose changes must emit an event."""
    info = namespace.info
    found: dict[object, object] = {
        "policy": info.policy,
        "pause": info.pause,
        "alarm": info.mass_failure,
    }
    for key, shard in namespace.shards.items():
        place = (shard.state, shard.executor, shard.epoch, shard.target, shard.overdue)
        pin = (shard.pin, shard.pin_note, shard.pin_until_ms)
        found["shard", key] = (*place, *pin, shard.fate, shard.strikes)
    for name, record in namespace.executors.items():
        standing = (record.evicted, record.predecessor, record.given_up, record.profile.status)
        found["executor", name] = (record.incarnation, *standing)
    found |= {
        ("drain", target): (drain.id, drain.finished_ms, drain.until_ms)
        for target, drain in namespace.drains.items()
    }
    found |= {
        ("cordon", target): (cordon.since_ms, cordon.until_ms)
        for target, cordon in namespace.cordons.items()
    }
    return found


def test_events_match_state_changes() -> None:
    told: dict[EventKind, int] = {}
    for seed in range(WALKS):
        state: ClusterState = begun()
        for command in walk(seed, state):
            before, at = facts(space(state)), space(state).revision
            outcome = state.apply(command)
            news = list(space(state).events.after(position_at(at)))
            after = facts(space(state))
            changed = {
                fact for fact in before.keys() | after if before.get(fact) != after.get(fact)
            }
            if not isinstance(command, (*SILENT, *REPORTS)) and not is_warm_up(command):
                assert bool(news) == bool(changed), f"walk {seed}: {command}: {changed}, {news}"
            if isinstance(outcome, c.Refused):
                assert news == [], f"walk {seed}: {command}"
            for event in news:
                told[event.kind] = told.get(event.kind, 0) + 1
    assert len(told) >= 25, sorted(told)


def is_warm_up(command: c.Command) -> bool:
    """Ignore a finished warm-up: the start of its handoff already emitted an event."""
    return isinstance(command, c.Acknowledge) and bool(command.prepared)


def test_every_new_owner_appears_in_an_event() -> None:
    for seed in range(WALKS):
        state = begun()
        for command in walk(seed, state):
            owners = {key: shard.executor for key, shard in space(state).shards.items()}
            at = space(state).revision
            state.apply(command)
            moved = {
                key
                for key, shard in space(state).shards.items()
                if shard.executor != owners.get(key)
            }
            news = list(space(state).events.after(position_at(at)))
            named = {event.shard for event in news}
            counted = sum(event.count for event in news if event.shard is None)
            untold = moved - named
            assert len(untold) <= counted, f"walk {seed}: {command} moved {untold} untold: {news}"
