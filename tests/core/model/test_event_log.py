"""The ids and limits of a namespace's event log, an `EventRing`.

An event's id combines the revision of its commit with an index. `position_at(revision)` is the
position after all events of that revision. `ring.add` takes a revision and its events.
"""

from coordinator.core import commands
from coordinator.core.model.events import (
    EVENTS_MAX,
    EVENTS_PER_KIND_MAX,
    TEXT_CHARS_MAX,
    Event,
    EventKind,
    EventRing,
    position_at,
    revision_of,
    summarize,
)
from coordinator.core.model.types import NamespaceKind
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.transaction import Transaction
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    all_events,
    apply_ok,
    namespace_of,
    start_handoff,
    state_with,
)
from tests.core.command_builders import AT_MS, NS


def test_ids_are_unique_and_increase_even_across_a_recreated_namespace() -> None:
    state = state_with(executors=3, shards=6)
    start_handoff(state, "0", target="e2")
    acknowledge_release(state, "0")
    first = all_events(state)
    apply_ok(state, commands.DeleteNamespace(namespace=NS, force=True))
    apply_ok(state, cmd.create_namespace(NamespaceKind.FIXED, shard_count=2))
    apply_ok(state, cmd.join("e1"))
    ids = [event.id for event in first + all_events(state)]
    assert ids == sorted(set(ids))
    assert all(revision_of(event.id) <= namespace_of(state).revision for event in all_events(state))


def test_one_revision_has_enough_ids_for_the_most_events_that_a_commit_can_emit() -> None:
    ids_per_revision = position_at(1) - position_at(0)
    assert len(EventKind) * EVENTS_PER_KIND_MAX <= ids_per_revision


def build_event(kind: EventKind, *, shard: int = 0, target: str | None = None) -> Event:
    return Event(at_ms=AT_MS, kind=kind, shard=str(shard), executor="e1", target=target)


def test_too_many_events_of_one_kind_in_a_commit_are_merged_into_one() -> None:
    events = [
        build_event(EventKind.HANDOFF_STARTED, shard=n, target=f"e{n}")
        for n in range(EVENTS_PER_KIND_MAX)
    ]
    assert summarize(events) == events
    one_more = build_event(EventKind.HANDOFF_STARTED, shard=EVENTS_PER_KIND_MAX, target="e2")
    other = build_event(EventKind.START_FAILED, shard=1)
    # The merged event keeps the executor, which all share, but neither shard nor target.
    assert summarize([*events, other, one_more]) == [
        Event(
            at_ms=AT_MS,
            kind=EventKind.HANDOFF_STARTED,
            executor="e1",
            count=EVENTS_PER_KIND_MAX + 1,
        ),
        other,
    ]


def test_routine_events_do_not_displace_others() -> None:
    """Routine events, such as handoffs, and all other events have separate limits."""
    ring = EventRing()
    ring.add(1, [build_event(EventKind.DRAIN_STARTED, shard=0)])
    for revision in range(2, EVENTS_MAX + 3):
        ring.add(revision, [build_event(EventKind.HANDOFF_STARTED, shard=revision)])
    assert len(ring) == EVENTS_MAX + 1
    kinds = [event.kind for event in ring]
    # One handoff too many was added, so the oldest, of revision 2, is dropped. `forgotten` is the
    # id of the newest dropped event.
    assert kinds[0] is EventKind.DRAIN_STARTED
    assert revision_of(ring.forgotten) == 2
    assert ring.last_revision == EVENTS_MAX + 2
    # Filling the limit of the other events drops only the drain of revision 1. The newest dropped
    # event is therefore still that of revision 2.
    for revision in range(EVENTS_MAX + 3, 2 * EVENTS_MAX + 3):
        ring.add(revision, [build_event(EventKind.DRAIN_STARTED, shard=revision)])
    assert len(ring) == 2 * EVENTS_MAX
    assert revision_of(ring.forgotten) == 2


def test_the_log_returns_the_events_after_an_id_or_a_revision() -> None:
    ring = EventRing()
    for revision in (5, 9):
        ring.add(
            revision,
            [
                build_event(EventKind.SHARD_PARKED, shard=1),
                build_event(EventKind.HANDOFF_STARTED, shard=2),
            ],
        )
    ids = [event.id for event in ring]
    assert [event.id for event in reversed(ring)] == ids[::-1]
    assert [revision_of(event_id) for event_id in ids] == [5, 5, 9, 9]
    assert [event.id for event in ring.after(ids[0])] == ids[1:]
    assert [event.id for event in ring.after(position_at(5))] == ids[2:]
    assert list(ring.after(position_at(9))) == []


def test_long_texts_are_cut() -> None:
    state = state_with(executors=1, shards=1)
    txn = Transaction(namespace_of(state), next_epoch=1)
    txn.emit(EventKind.SHARD_PARKED, AT_MS, reason="x" * 5000, detail="y" * 5000)
    (event,) = txn.events
    assert (len(event.reason), len(event.detail)) == (TEXT_CHARS_MAX, TEXT_CHARS_MAX)


def test_a_snapshot_keeps_the_events_and_the_id_of_the_newest_dropped_one() -> None:
    state = state_with(executors=2, shards=4)
    ring = namespace_of(state).events
    ring.forgotten = 3  # as if the event with this id had been dropped
    restored = NamespaceState.from_image(namespace_of(state).image())
    assert list(restored.events) == all_events(state)
    assert (restored.events.forgotten, restored.events.last_revision) == (3, ring.last_revision)
    assert len(restored.events) == len(ring) == 3  # two joins and one placement


def test_the_events_after_any_position_are_counted() -> None:
    ring = EventRing()
    for revision, kind in enumerate(EventKind, start=1):
        ring.add(revision, [Event(kind=kind, at_ms=0)])
    counts = [ring.count_after(position) for position in (0, *(event.id for event in ring))]
    assert counts == [*range(len(EventKind), -1, -1)]
