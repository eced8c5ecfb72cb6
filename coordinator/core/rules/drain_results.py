"""Records what drains do to shards, so that their results survive elections."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from typing import Final

from coordinator.core.commands import Applied, MarkBackoffs, MarkFailures, Outcome
from coordinator.core.model.actions import Drain
from coordinator.core.model.drained import DrainedShard, FailedParts, FailureMark
from coordinator.core.model.shard import Cause
from coordinator.core.state.transaction import Transaction

DRAINS_PER_SHARD_MAX: Final = 8
"""A shard counts only for its latest drains, because those of deleted machines may never end."""

_NO_RECORD: Final = DrainedShard()


def mark_backoffs(txn: Transaction, command: MarkBackoffs) -> Outcome:
    """Record which executors are backed off."""
    txn.info = replace(txn.base.info, backoff_marks=command.marks)
    return Applied()


def mark_failures(txn: Transaction, command: MarkFailures) -> Outcome:
    """Set and remove failure marks. An existing mark keeps its time, unless it gets worse."""
    marks, parts_by_key = txn.base.failure_marks, dict(command.parts)
    for key, attempt_s in command.failing:
        if key in txn.base.shards:
            parts = parts_by_key.get(key, ())
            keeps_time = key in marks and not _is_worse(parts, than=marks[key].parts)
            since_ms = marks[key].since_ms if keeps_time else command.at_ms
            txn.failure_marks[key] = FailureMark(since_ms, attempt_s, parts)
    for key in filter(marks.__contains__, command.recovered):
        txn.failure_marks[key] = None
    for key, was_interrupted in command.interrupted if txn.base.drain_targets else ():
        if key in txn.base.shards:
            record = _record_of(txn, key)
            txn.drained[key] = record.replace(was_interrupted=was_interrupted)
    return Applied(count=len(txn.failure_marks))


def _is_worse(parts: FailedParts, *, than: FailedParts) -> bool:
    before = dict(than)
    return any(count > before.get(part, 0) for part, count in parts)


def record_effects(txn: Transaction) -> None:
    """Note the shards that a command takes from drained executors, or whose state it may lose."""
    _record_moves(txn)
    _record_losses(txn)


def _record_moves(txn: Transaction) -> None:
    base, drains_of = txn.base, cache(txn.base.drains_with_results)
    for key, after in txn.shards.items():
        before = base.shards.get(key)
        if before is None or after is None or before.executor in (None, after.executor):
            continue
        drains, mark = drains_of(before.executor), base.failure_marks.get(key)
        is_all_excused = after.cause is Cause.FAILED or (mark is not None and not mark.parts)
        if drains and not is_all_excused:
            failing = () if mark is None else mark.parts
            txn.drained[key] = _moved(_record_of(txn, key), drains, failing, txn.at_ms)


def _moved(
    record: DrainedShard, drains: Sequence[Drain], failing: FailedParts, at_ms: int
) -> DrainedShard:
    moved_by = _extended(record.moved_by, drains)
    kept = [(serial, part) for serial, part in record.excused if serial in moved_by]
    new_serials = [serial for serial in moved_by if serial not in record.moved_by]
    added = [(serial, part) for serial in new_serials for part, _ in failing]
    return record.replace(moved_by=moved_by, moved_ms=at_ms, excused=(*kept, *added))


def _record_losses(txn: Transaction) -> None:
    """Count each shard once, although a late stop, its report and a crash may all name it."""
    base, lost = txn.base, Counter[Drain]()
    for executor, key in txn.unsaved:
        record, drains = _record_of(txn, key), base.drains_with_results(executor)
        if not drains and executor not in base.executors:  # it reports after it has left
            drains = _drains_that_moved(txn, key, executor)
        if new := [drain for drain in drains if drain.serial not in record.lost_by]:
            lost.update(new)
            if txn.shard(key) is not None:
                txn.drained[key] = record.replace(lost_by=_extended(record.lost_by, new))
    for drain, count in lost.items():
        txn.drains[drain.kind, drain.target] = replace(drain, lost=drain.lost + count)


def _drains_that_moved(txn: Transaction, key: str, source: str) -> list[Drain]:
    """The drains that moved the shard, if its last move was theirs and began at `source`."""
    base, record, shard = txn.base, _record_of(txn, key), txn.shard(key)
    if shard is None or shard.previous != source or shard.since_ms > record.moved_ms:
        return []
    targets = filter(None, map(base.drain_targets.get, record.moved_by))
    drains = (base.drains[target] for target in targets)
    return [one for one in drains if one.finished_ms is None or one.finished_ms >= record.moved_ms]


def _record_of(txn: Transaction, key: str) -> DrainedShard:
    return txn.drained.get(key) or txn.base.drained.get(key, _NO_RECORD)


def _extended(serials: tuple[int, ...], drains: Sequence[Drain]) -> tuple[int, ...]:
    new = (drain.serial for drain in drains if drain.serial not in serials)
    return (*serials, *new)[-DRAINS_PER_SHARD_MAX:]
