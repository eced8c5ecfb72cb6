"""Records the stops after which a shard's state may be lost."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from coordinator.core.commands import Applied, FailedStop, MarkUnsaved, Outcome, RecordFailedStops
from coordinator.core.model.events import TEXT_CHARS_MAX, Event, EventKind, StopFailure
from coordinator.core.state.transaction import Transaction

SINGLE_EVENTS_MAX: Final = 16
"""More failures with the same cause and no error share events, whose `detail` is a JSON list of
keys. An exit that runs out of time would otherwise flush the event log."""


def record(txn: Transaction, command: RecordFailedStops) -> Outcome:
    """Emit the events. The executor may be gone, and the shards may have moved or been deleted."""
    txn.unsaved += [(command.executor, stop.key) for stop in command.stops]
    confirmed = txn.base.clean_stops.epochs
    txn.clean_stops |= {s.key: None for s in command.stops if confirmed.get(s.key) == s.epoch}
    singles = [stop for stop in command.stops if stop.error]
    for cause in StopFailure:
        group = [stop for stop in command.stops if stop.cause is cause and not stop.error]
        if len(group) <= SINGLE_EVENTS_MAX:
            singles += group
            continue
        for keys in _chunks([_quoted(stop.key) for stop in group]):
            txn.emit(
                EventKind.STOP_FAILED,
                command.at_ms,
                executor=command.executor,
                cause=cause,
                detail=f"[{', '.join(keys)}]",
                count=len(keys),
            )
    for stop in singles:
        emit_failed_stop(txn, command.executor, stop, command.at_ms)
    return Applied(count=len(command.stops))


def mark_unsaved(txn: Transaction, command: MarkUnsaved) -> Outcome:
    """Record which incarnations have overdue changes."""
    unsaved = tuple((one.executor, one.incarnation) for one in command.incarnations)
    txn.info = replace(txn.base.info, unsaved=unsaved)
    return Applied()


def emit_failed_stop(txn: Transaction, executor: str | None, stop: FailedStop, at_ms: int) -> None:
    """Emit the event of one failed stop, with the epoch that was stopping."""
    txn.events.append(
        Event(
            at_ms=at_ms,
            kind=EventKind.STOP_FAILED,
            shard=stop.key,
            epoch=stop.epoch,
            executor=executor,
            cause=stop.cause,
            detail=stop.error[:TEXT_CHARS_MAX],
        )
    )


def _quoted(key: str) -> str:
    """The key as a JSON string. A key has no control characters."""
    return '"' + key.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _chunks(keys: Sequence[str]) -> Iterator[list[str]]:
    """Split quoted keys into lists that fit in an event's `detail`."""
    chunk: list[str] = []
    for key in keys:
        if sum(len(one) + 2 for one in (*chunk, key)) > TEXT_CHARS_MAX:
            yield chunk
            chunk = []
        chunk.append(key)
    yield chunk
