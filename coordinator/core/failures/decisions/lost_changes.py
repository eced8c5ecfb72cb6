"""Records failed stops for an executor that has ended before it could save."""

from itertools import islice
from typing import Final

from coordinator.core.commands import Command, FailedStop, MarkUnsaved, RecordFailedStops
from coordinator.core.model.events import StopFailure
from coordinator.core.rules.failed_stops import SINGLE_EVENTS_MAX
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

SHARDS_MAX: Final = 1000
"""As many as an executor may report in one request."""

_MARK_INTERVAL_S: Final = 1.0


def plan_unsaved_marks(namespace: NamespaceState, soft: SoftState, now: float) -> list[Command]:
    """Tell later leaders which executors have overdue changes."""
    unsaved = soft.traffic.unsaved
    wanted = unsaved.incarnations()
    is_stored = tuple((one.executor, one.incarnation) for one in wanted) == namespace.info.unsaved
    if is_stored or now < unsaved.next_marks_at:
        return []
    unsaved.next_marks_at = now + _MARK_INTERVAL_S
    return [MarkUnsaved(namespace=namespace.info.name, incarnations=wanted)]


def plan_lost_changes(namespace: NamespaceState, soft: SoftState, at_ms: int) -> list[Command]:
    """Name the shards. Of many, only the first has the explanation, so the others share events."""
    commands: list[Command] = []
    for loss in soft.traffic.unsaved.take_losses():
        if loss.unsaved_s is None:
            cause, how = StopFailure.UNFINISHED, "before its exit had saved all state"
        else:
            cause = StopFailure.CRASHED
            how = f"with changes that had been unsaved for {loss.unsaved_s:.0f} s"
        error = f"the executor ended {how}, in up to {len(loss.epochs)} shard(s)"
        are_many = len(loss.epochs) - 1 > SINGLE_EVENTS_MAX
        stops = tuple(
            FailedStop(key, epoch, cause, "" if number and are_many else error)
            for number, (key, epoch) in enumerate(islice(loss.epochs.items(), SHARDS_MAX))
        )
        soft.stats.failed_stops_total[cause] += len(stops)
        commands.append(
            RecordFailedStops(
                namespace=namespace.info.name, executor=loss.executor, stops=stops, at_ms=at_ms
            )
        )
    return commands
