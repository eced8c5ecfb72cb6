"""The replicated event log of a namespace: what happened, when, and who requested it.

Events are for operators. Undo is the only rule that reads them.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, fields, replace
from enum import StrEnum
from heapq import merge
from itertools import takewhile
from operator import attrgetter
from typing import Final

from coordinator.core.model.actions import UndoState
from coordinator.core.model.formats import ACTION_DETAILS_FORMAT, since_format

EVENTS_MAX: Final = 4096
"""A namespace keeps this many routine events, and as many other events: about 3 MB together. A
deploy of 1,000 executors produces three events per executor."""

EVENTS_PER_KIND_MAX: Final = 64
"""The most events of one kind per commit. More are merged into one, so that one command cannot
flush the log. Equals the default `drain_in_flight`."""

TEXT_CHARS_MAX: Final = 1024
"""Length limit of `reason` and `detail`, the same as for an operator's reason in the API."""

_INDEX_BITS: Final = 12
"""Bits for an event's index within its commit: an id is `revision << 12 | index`. That fits
`EVENTS_PER_KIND_MAX` events of every kind per commit, and ids stay exact in JSON for 2^41
commits."""


class EventKind(StrEnum):
    """The type of an event."""

    EXECUTOR_JOINED = "executor_joined"
    EXECUTOR_RESTARTED = "executor_restarted"
    """A new incarnation superseded the registered one."""
    SHARDS_INHERITED = "shards_inherited"
    """A restarted executor received its predecessor's shards."""
    EXECUTOR_LEAVING = "executor_leaving"
    EXECUTOR_STAYING = "executor_staying"
    """A leaving executor became active again."""
    EXECUTOR_LEFT = "executor_left"
    EXECUTOR_LOST = "executor_lost"
    """The executor's lease expired."""
    SHARDS_RESERVED = "shards_reserved"
    """An executor left for an announced restart."""
    RESERVATION_USED = "reservation_used"
    """The executor returned and received its reserved shards."""
    RESERVATION_ENDED = "reservation_ended"
    """The reservation expired or was cancelled."""
    EXECUTOR_EVICTED = "executor_evicted"
    """An operator closed the incarnation."""
    EXECUTOR_CLOSED = "executor_closed"
    """An evicted executor's lease expired, which freed its shards."""
    DRAIN_STARTED = "drain_started"
    DRAIN_FINISHED = "drain_finished"
    """The drained target has no shards left."""
    DRAIN_ENDED = "drain_ended"
    CORDON_STARTED = "cordon_started"
    CORDON_ENDED = "cordon_ended"
    SHARDS_PLACED = "shards_placed"
    """Unassigned shards received an owner."""
    MOVE_ORDERED = "move_ordered"
    HANDOFF_STARTED = "handoff_started"
    HANDOFF_FINISHED = "handoff_finished"
    """The owner stopped the shard. If `target` is null, the shard has no owner now."""
    HANDOFF_ABORTED = "handoff_aborted"
    """The owner keeps the shard."""
    HANDOFF_OVERDUE = "handoff_overdue"
    """The owner missed the release deadline, so its lease on this shard is no longer renewed."""
    START_FAILED = "start_failed"
    STOP_FAILED = "stop_failed"
    """The shard's state may not have been saved. `cause` is a `StopFailure`. Needs format 3."""
    SHARD_PARKED = "shard_parked"
    SHARD_UNPARKED = "shard_unparked"
    STRIKES_FORGOTTEN = "strikes_forgotten"
    """Earlier crashes and failed starts no longer count against the shards."""
    SHARD_DOUBLE_OWNED = "shard_double_owned"
    """Both `executor` and `target` report holding the shard. `executor` is not its owner."""
    SHARD_HELD_ASTRAY = "shard_held_astray"
    """An executor reports holding a shard that it does not own."""
    SHARD_RETIRED = "shard_retired"
    SHARDS_ENDED = "shards_ended"
    """Shards are being retired at their owner's request. `cause` is `idle` or `finished`."""
    SHARD_PINNED = "shard_pinned"
    SHARD_UNPINNED = "shard_unpinned"
    MASS_FAILURE_RAISED = "mass_failure_raised"
    """Failover was paused because many executors are unresponsive."""
    MASS_FAILURE_PROCEEDED = "mass_failure_proceeded"
    """Failover of unresponsive executors was resumed."""
    MASS_FAILURE_OVER = "mass_failure_over"
    POLICY_CHANGED = "policy_changed"
    BALANCER_PAUSED = "balancer_paused"
    BALANCER_RESUMED = "balancer_resumed"
    CLAIMS_OPENED = "claims_opened"
    """A surviving node formed a new cluster and is asking executors what they hold."""
    CLAIMS_ADOPTED = "claims_adopted"
    """An executor keeps shards from the previous cluster, under new epochs."""
    CLAIMS_REFUSED = "claims_refused"
    """Claims had impossible epochs, or named shards that cannot be created."""
    CLAIM_CONFLICT = "claim_conflict"
    """Two executors claimed a shard: `target` keeps it and `executor` must stop it."""
    CLAIMS_CLOSED = "claims_closed"
    """All earlier leases have expired, so unclaimed shards can be assigned."""
    SHARDS_IMPORTED = "shards_imported"
    RESTORE_STARTED = "restore_started"
    RESTORE_ENDED = "restore_ended"
    EPOCH_FLOOR_RAISED = "epoch_floor_raised"


class StopFailure(StrEnum):
    """Why a shard's state may not have been saved."""

    ERROR = "error"
    """The stop raised an error."""
    CRASHED = "crashed"
    """The shard's code failed while it was running, so its stop will not run."""
    LATE = "late"
    """The stop had not ended when the shard's lease did."""
    UNFINISHED = "unfinished"
    """The executor exited before the stop ended."""


ROUTINE: Final = (
    EventKind.SHARDS_PLACED,
    EventKind.SHARDS_ENDED,
    EventKind.HANDOFF_STARTED,
    EventKind.HANDOFF_FINISHED,
    EventKind.HANDOFF_ABORTED,
)
"""Frequent events. They have their own limit, so that a drain's handoffs cannot displace the event
that says who started it."""


@dataclass(slots=True, kw_only=True)
class Event:
    """One event, or a summary of many events of one kind in one commit.

    Only its commit may change it, by setting `id`. It is not frozen, because building and copying a
    frozen record of this size would be a third of the work of applying an operator's command.
    """

    id: int = 0
    """The event id, which increases and is unique within a cluster. It is 0 until committed."""
    at_ms: int
    kind: EventKind
    shard: str | None = None
    epoch: int | None = None
    """The shard's epoch after the event."""
    executor: str | None = None
    """The affected executor. For a move, the source."""
    target: str | None = None
    """The executor that receives the shard."""
    host: str | None = None
    zone: str | None = field(default=None, metadata=since_format(2))
    cause: str = ""
    """A machine-readable cause, usually a `Cause` or `CloseCause`."""
    by: str = ""
    """Who requested the action."""
    reason: str = ""
    """The reason that the requester gave."""
    detail: str = ""
    count: int = 1
    """The number of shards affected, or 1 if that does not apply."""
    undoes: int = 0
    """The id of the event that this action undid, or 0."""
    former: UndoState | None = None
    """What the action replaced. None if it cannot be undone."""
    until_ms: int | None = field(default=None, metadata=since_format(ACTION_DETAILS_FORMAT))
    """When the action that this event began expires."""


class EventRing:
    """A namespace's newest events, with separate limits for routine and other events."""

    __slots__ = ("_rare", "_routine", "forgotten", "last_revision")

    def __init__(self) -> None:
        self._rare: deque[Event] = deque()
        self._routine: deque[Event] = deque()
        self.forgotten = 0
        """The id of the newest dropped event."""
        self.last_revision = 0
        """The revision of the newest event."""

    def __len__(self) -> int:
        return len(self._rare) + len(self._routine)

    def __iter__(self) -> Iterator[Event]:
        """Iterate over the events, oldest first."""
        return merge(self._rare, self._routine, key=attrgetter("id"))

    def __reversed__(self) -> Iterator[Event]:
        """Iterate over the events, newest first."""
        queues = reversed(self._rare), reversed(self._routine)
        return merge(*queues, key=attrgetter("id"), reverse=True)

    @property
    def rare(self) -> Iterable[Event]:
        """The events that are not routine, oldest first."""
        return self._rare

    def add(self, revision: int, events: Sequence[Event]) -> None:
        """Assign ids to the events of one commit and append them."""
        summary = summarize(events)
        for event_id, event in enumerate(summary, revision << _INDEX_BITS):
            event.id = event_id
        self.load(summary)

    def load(self, events: Iterable[Event]) -> None:
        """Append events that already have ids, dropping the oldest beyond the limit."""
        for event in events:
            queue = self._routine if event.kind in ROUTINE else self._rare
            queue.append(event)
            self.last_revision = max(self.last_revision, revision_of(event.id))
            if len(queue) > EVENTS_MAX:
                self.forgotten = max(self.forgotten, queue.popleft().id)

    def find(self, event_id: int) -> Event | None:
        """Return the event with this id, if it is still stored."""
        later = next(self.after(event_id - 1), None)
        return later if later is not None and later.id == event_id else None

    def after(self, position: int) -> Iterator[Event]:
        """Return the events after a position, oldest first, without scanning earlier ones."""
        later = [
            [*takewhile(lambda event: event.id > position, reversed(queue))]
            for queue in (self._rare, self._routine)
        ]
        return merge(*map(reversed, later), key=attrgetter("id"))

    def count_after(self, position: int) -> int:
        """Return the number of events after a position, without reading them."""
        return sum(
            len(queue) - bisect_right(queue, position, key=attrgetter("id"))
            for queue in (self._rare, self._routine)
        )

    def kept(self) -> tuple[Event, ...]:
        """Copy all events for a snapshot, with the routine ones last."""
        return (*self._rare, *self._routine)


def summarize(events: Sequence[Event]) -> list[Event]:
    """Group a commit's events by kind, and merge each oversized group into one event."""
    by_kind: dict[EventKind, list[Event]] = {}
    for event in events:
        by_kind.setdefault(event.kind, []).append(event)
    result: list[Event] = []
    for group in by_kind.values():
        result += group if len(group) <= EVENTS_PER_KIND_MAX else [_merge_group(group)]
    return result


_MERGED_FIELDS: Final = tuple(
    f.name for f in fields(Event) if f.name not in {"id", "kind", "count"}
)


def _merge_group(group: Sequence[Event]) -> Event:
    """Return one event with the group's total count and the field values that all share."""
    first = group[0]
    bare = Event(at_ms=first.at_ms, kind=first.kind)
    shared = {
        name: getattr(first, name)
        for name in _MERGED_FIELDS
        if all(getattr(event, name) == getattr(first, name) for event in group)
    }
    return replace(bare, **shared, count=sum(event.count for event in group))


def revision_of(position: int) -> int:
    """Return the revision of an event id or position."""
    return position >> _INDEX_BITS


def position_at(revision: int) -> int:
    """Return the position after all events of a revision."""
    return (revision + 1 << _INDEX_BITS) - 1
