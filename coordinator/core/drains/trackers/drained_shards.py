"""Follows the shards that drains have moved, until heartbeats confirm that they run.

A task counts as started once it is created, and its owner may report that within milliseconds,
before the task has even tried to connect to its database. So one report proves little. A start is
confirmed by the next regular heartbeat after it.

A drain waits for one such start of each shard. Later moves and restarts are not its doing, so they
must not make it unfinished again.
"""

from collections.abc import Collection, Iterable
from math import inf
from typing import Final

from coordinator.core.model.drained import FailureMark
from coordinator.core.model.shard import Cause, Shard
from coordinator.core.moves.trackers.unstarted_shards import UnstartedShards
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat

REGULAR_GAP_RATIO: Final = 0.75
"""The least time between two regular heartbeats, as a part of their interval. They have jitter."""

RECENT_MOVE_S: Final = 60.0
"""For this long after a move, a new leader or a restart of the owner makes its drain wait again."""


class DrainedTracker:
    """The leader's unreplicated knowledge of one namespace's drained shards."""

    def __init__(self, namespace: NamespaceState, unstarted: UnstartedShards) -> None:
        self._namespace = namespace
        self._unstarted = unstarted
        self._unconfirmed: dict[str, dict[str, float]] = {}
        """By executor and key, when the shard was first reported as running; `inf` if not yet."""
        self.ran_after: dict[str, tuple[int, ...]] = {}
        """By key, the drains after whose move a start of the shard was confirmed. A key that has
        not moved under this leader is missing until then."""
        self.reported: dict[str, None] = {}
        """The keys whose failure was reported, and is not in their failure mark yet."""
        self.to_review: list[str] = []
        """The marked keys that the current search for recoveries has yet to read."""
        self.next_review_at = -inf
        self.next_backoffs_at = -inf
        """From when the marks of backed-off executors may be written again."""

    def unconfirmed(self, executor: str) -> Collection[str]:
        """The executor's unconfirmed keys. Before its first heartbeat, those are all of them."""
        return self._unconfirmed.get(executor, self._namespace.owned(executor))

    def before_change(self, key: str, before: Shard | None, after: Shard | None) -> None:
        """Follow a change of a shard's record; called by `NamespaceState.commit`."""
        if after is None:
            self.ran_after.pop(key, None)
        if key not in self._namespace.drained and key not in self._namespace.failure_marks:
            return
        if after is None or (before is not None and before.executor == after.executor):
            return
        self.ran_after.setdefault(key, ())
        if after.executor in self._unconfirmed:
            self._unconfirmed[after.executor][key] = inf
        elif after.cause is Cause.FAILED:
            self.reported[key] = None

    def record_failures(self, executor: str, keys: Iterable[str], kind: str) -> None:
        """Queue those of an executor's failing shards that need a mark for a `TASK` or `JOB`."""
        namespace = self._namespace
        if not namespace.drains_with_results(executor):
            keys = filter(namespace.drained.__contains__, keys)
        marks = namespace.failure_marks
        self.reported |= dict.fromkeys(key for key in keys if not _covers(marks.get(key), kind))

    def record_starts(self, heartbeat: Heartbeat) -> None:
        """Note the starts that a heartbeat reports or confirms."""
        namespace, name = self._namespace, heartbeat.executor
        if heartbeat.is_list_unread or namespace.executors[name].predecessor is not None:
            return
        if name not in self._unconfirmed:
            owned = namespace.owned(name).keys()
            keys = (owned & namespace.drained.keys()) | (owned & namespace.failure_marks.keys())
            # A new leader need not confirm again what has long run without a failure.
            old_ms = heartbeat.at_ms - 1000 * RECENT_MOVE_S
            self._unconfirmed[name] = {
                key: -inf
                if namespace.shards[key].since_ms < old_ms and key not in namespace.failure_marks
                else inf
                for key in keys
            }
        self._confirm(name, heartbeat.received_at)

    def _confirm(self, executor: str, now: float) -> None:
        namespace, pending = self._namespace, self._unconfirmed[executor]
        gap_s = REGULAR_GAP_RATIO * namespace.info.policy.heartbeat_interval_s
        owned, starting = namespace.owned(executor), self._unstarted.keys(executor)
        for key, running_since in [*pending.items()]:
            if key not in owned:
                del pending[key]
            elif key in starting or self._unstarted.is_unreported(executor, owned[key]):
                pending[key] = inf
            elif now - running_since >= gap_s:
                del pending[key]
                if (record := namespace.drained.get(key)) is not None:
                    self.ran_after[key] = record.moved_by
            else:
                pending[key] = min(running_since, now)

    def forget(self, executor: str) -> None:
        """Drop the confirmations of an incarnation that has ended."""
        self._unconfirmed.pop(executor, None)


def _covers(mark: FailureMark | None, kind: str) -> bool:
    if mark is None:
        return False
    return not mark.parts or any(part.startswith(kind) for part, _ in mark.parts)
