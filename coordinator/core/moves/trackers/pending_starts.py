"""Tracks moved shards until their new owner reports that they run.

The replicated handoff ends when the old owner has stopped the shard, but the shard serves again
only when its start completes. The limits on handoffs in flight count both phases.
"""

from collections import Counter
from collections.abc import Collection, Container
from dataclasses import dataclass
from typing import Final

from coordinator.core.model.shard import Cause, Shard, ShardState
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat

PACED_CAUSES: Final = (Cause.BALANCE, Cause.DRAIN, Cause.PIN, Cause.LIMIT, Cause.RESTART)
"""The causes of moves that count as in flight until the shard has started. Moves off a leaving
executor do not wait for starts: it stops its shards soon in any case."""

START_TIMEOUT_S: Final = 300.0
"""How long a start counts as in flight. It is limited so that a hung start cannot block a drain."""


@dataclass(slots=True)
class _Start:
    """A moved shard that its new owner has not yet reported as running."""

    cause: Cause
    executor: str | None
    """The executor that is starting the shard, or None while the shard waits for another
    attempt."""
    deadline: float | None = None


class PendingStarts:
    """The moved shards of one namespace that do not run yet."""

    def __init__(self) -> None:
        self._starts: dict[str, _Start] = {}
        self._aborted_warmups: dict[str, str] = {}

    def keys(self) -> Collection[str]:
        """The keys of the shards whose start is pending."""
        return self._starts.keys()

    def count(self, *causes: Cause) -> int:
        """Count the pending starts of shards that were moved for one of these causes."""
        return sum(start.cause in causes for start in self._starts.values())

    def count_among(self, keys: Container[str], *causes: Cause) -> int:
        """Like `count`, for these keys only."""
        return sum(key in keys and start.cause in causes for key, start in self._starts.items())

    def by_executor(self) -> Counter[str]:
        """Count the pending starts of each executor."""
        return Counter(start.executor for start in self._starts.values() if start.executor)

    def before_change(self, key: str, before: Shard | None, after: Shard | None) -> None:
        """Follow a change of a shard's record; called by `NamespaceState.commit`."""
        if key in self._starts:
            if after is None or after.fate is not None or after.target is not None:
                del self._starts[key]
            else:
                self._starts[key].executor = after.executor
        elif before is not None and after is not None and (target := before.marks.target):
            if after.executor == target and after.cause in PACED_CAUSES:
                self._starts[key] = _Start(after.cause, target)
            elif (
                before.state is ShardState.PREPARING
                and after.state is ShardState.OWNED
                and after.epoch == before.epoch
            ):
                self._aborted_warmups[key] = target

    def take_aborted_warmups(self) -> dict[str, str]:
        """Return the target, by shard key, of each warm-up aborted since the last call."""
        aborted, self._aborted_warmups = self._aborted_warmups, {}
        return aborted

    def adopt(self, namespace: NamespaceState, heartbeat: Heartbeat) -> None:
        """Take over the starts that began under the previous leader."""
        for key in filter(namespace.owned(heartbeat.executor).__contains__, heartbeat.starting):
            shard = namespace.shards[key]
            if shard.cause in PACED_CAUSES and shard.state is ShardState.OWNED:
                self._starts.setdefault(key, _Start(shard.cause, heartbeat.executor))

    def confirm(self, heartbeat: Heartbeat) -> list[str]:
        """Drop and return the starts that a heartbeat shows complete; all if it lists no shards."""
        if not self._starts:
            return []
        keys = [key for key, start in self._starts.items() if start.executor == heartbeat.executor]
        if keys and (listed := heartbeat.body.shards) is not None:
            keys = [key for key in keys if key in listed and key not in heartbeat.starting]
        for key in keys:
            del self._starts[key]
        return keys

    def expire(self, now: float) -> None:
        """Drop the starts that timed out."""
        for key, start in list(self._starts.items()):
            if start.deadline is None:
                start.deadline = now + START_TIMEOUT_S
            elif now >= start.deadline:
                del self._starts[key]
