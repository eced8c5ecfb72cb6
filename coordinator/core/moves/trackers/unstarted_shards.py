"""Tracks which assigned shards their owners have not started yet."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from coordinator.core.model.shard import Shard, ShardState
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat


class _Start(NamedTuple):
    epoch: int
    since_ms: int


@dataclass(frozen=True, slots=True)
class _Report:
    """An executor's last shard list, compared with its assignments at that time."""

    revision: int
    owned_count: int
    newest_epoch: int
    """Shards with a higher epoch were assigned after the report."""
    started_epoch: int
    running_epoch: int
    starts: dict[str, _Start]
    oldest_ms: int | None


class UnstartedShards:
    """One namespace's incomplete starts. An executor that has listed no shards has no entry."""

    def __init__(self) -> None:
        self._reports: dict[str, _Report] = {}
        self._returned: set[str] = set()
        """The shards whose epoch is from a withdrawn move."""

    def __contains__(self, executor: object) -> bool:
        return executor in self._reports

    def before_change(self, key: str, before: Shard | None, after: Shard | None) -> None:
        """Note a withdrawn move; called by `NamespaceState.commit`.

        Its shard runs on under a new epoch, without a start. If that counted as a start that has
        worked, a shard whose start fails in the same outage would be blamed, and parked.
        """
        if before is None or after is None:
            self._returned.discard(key)
        elif after.epoch != before.epoch:
            if after.executor == before.executor and before.state is ShardState.RELEASING:
                self._returned.add(key)
            else:
                self._returned.discard(key)

    def record(self, namespace: NamespaceState, heartbeat: Heartbeat) -> None:
        """Compare a heartbeat's shard list, if it has one, with the executor's assignments."""
        name, listed = heartbeat.executor, heartbeat.body.shards
        if listed is None or namespace.executors[name].predecessor is not None:
            return
        owned, before = namespace.owned(name), self._reports.get(name)
        revision = namespace.assignments_revision(name)
        was_complete = before is not None and before.revision == revision and not before.starts
        if was_complete and not heartbeat.starting and len(listed) >= len(owned):
            return
        starts: dict[str, _Start] = {}
        started_epochs, running_epochs = [self.started_epoch(name)], [self.running_epoch(name)]
        for key, epoch in owned.items():
            held = listed.get(key)
            if held is not None and held.epoch == epoch and key not in heartbeat.starting:
                running_epochs.append(epoch)
                if key not in self._returned:
                    started_epochs.append(epoch)
                continue
            start = None if before is None else before.starts.get(key)
            if start is None or start.epoch != epoch:
                ran_before = before is not None and epoch <= before.newest_epoch
                since_ms = heartbeat.at_ms if ran_before else namespace.shards[key].since_ms
                start = _Start(epoch, since_ms)
            starts[key] = start
        for shard in namespace.outgoing(name):
            if shard.state is ShardState.RELEASING and shard.key not in listed:
                del starts[shard.key]  # it has stopped
        self._reports[name] = _Report(
            revision=revision,
            owned_count=len(owned),
            newest_epoch=max(owned.values(), default=0),
            started_epoch=max(started_epochs),
            running_epoch=max(running_epochs),
            starts=starts,
            oldest_ms=min((start.since_ms for start in starts.values()), default=None),
        )

    def forget(self, executor: str) -> None:
        """Drop the report of an incarnation that has ended."""
        self._reports.pop(executor, None)

    def started_epoch(self, executor: str) -> int:
        """The newest epoch whose start the executor has completed, or 0."""
        return self._reports[executor].started_epoch if executor in self._reports else 0

    def running_epoch(self, executor: str) -> int:
        """Like `started_epoch`, but a withdrawn move counts. Only a later epoch is a probe."""
        return self._reports[executor].running_epoch if executor in self._reports else 0

    def keys(self, executor: str) -> Collection[str]:
        """The keys that had not started at the executor's last list."""
        return self._reports[executor].starts if executor in self._reports else ()

    def is_unreported(self, executor: str, epoch: int) -> bool:
        """Whether the executor lists its shards, but has not since it was assigned this epoch."""
        return executor in self._reports and epoch > self._reports[executor].newest_epoch

    def since_ms(self, shard: Shard) -> int | None:
        """Since when the shard has been starting; None if it runs. Its owner needs an entry."""
        report = self._reports[shard.executor or ""]
        if shard.epoch > report.newest_epoch:
            return shard.since_ms
        start = report.starts.get(shard.key)
        return None if start is None else start.since_ms

    def count(self, namespace: NamespaceState, executor: str) -> int:
        """The incomplete starts of an executor with an entry. It reads no shard, so it is cheap."""
        report, owned_count = self._reports[executor], len(namespace.owned(executor))
        assigned_since = max(0, owned_count - report.owned_count)
        return min(owned_count, len(report.starts) + assigned_since)

    def oldest_ms(self) -> int | None:
        """When the oldest of the reported starts began."""
        times = (report.oldest_ms for report in self._reports.values())
        return min((at_ms for at_ms in times if at_ms is not None), default=None)

    def begun_before(self, at_ms: int) -> Iterator[str]:
        """Yield the keys of the reported starts that began before this time."""
        for report in self._reports.values():
            if report.oldest_ms is not None and report.oldest_ms < at_ms:
                yield from (key for key, start in report.starts.items() if start.since_ms < at_ms)
