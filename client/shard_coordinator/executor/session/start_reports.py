"""Sends a heartbeat as soon as new shards run, if the leader's next moves wait for that.

Slow starts are left to the regular heartbeats, which keeps the leader at its slowest pace. A task
has no start of its own, so work that it begins at once, such as loading, counts as its start.

The leader never learns of a failed start that the kit has retried with success. After such starts,
the kit therefore leaves all reports to the regular heartbeats for a while.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from shard_coordinator.executor.session.heartbeats import HeartbeatSender
from shard_coordinator.executor.shards.runner import ShardRunner

_WATCH_S: Final = 1.0  # the leader considers a later start slow anyway
_CHECK_INTERVAL_S: Final = 0.02
_SHARDS_PER_S: Final = 20_000  # a report lists every shard, so large executors check less often


class StartReporter:
    """Watches the shards of the latest assignments."""

    def __init__(
        self, runner: ShardRunner, heartbeats: HeartbeatSender, clock: Callable[[], float]
    ) -> None:
        self._runner: Final = runner
        self._heartbeats: Final = heartbeats
        self._clock: Final = clock
        self._starting: Final[set[str]] = set()
        self._has_starts: Final = asyncio.Event()

    def watch(self, keys: Iterable[str]) -> None:
        """Note newly assigned shards."""
        if self._heartbeats.response.report_starts:
            self._starting.update(keys)
        if self._starting:
            self._has_starts.set()

    async def run(self) -> None:
        """Report starts until cancelled."""
        while True:
            await self._has_starts.wait()
            have_started = await self._wait_for_starts()
            if have_started and self._clock() >= self._runner.pauses.strained_until:
                self._heartbeats.send_now()
            self._starting.clear()
            self._has_starts.clear()

    async def _wait_for_starts(self) -> bool:
        """Return whether all watched shards have started in time."""
        deadline = self._clock() + _WATCH_S
        first_seen_at: dict[str, float] = {}
        while self._starting and self._clock() < deadline:
            pause_s = max(_CHECK_INTERVAL_S, self._runner.live_count / _SHARDS_PER_S)
            due_at = self._clock() + pause_s
            await asyncio.sleep(pause_s)
            now = self._clock()
            self._heartbeats.monitor.observe_lag(now - due_at)
            for shard in self._runner.lookups.started():
                if shard.key in self._starting:
                    seen_at = first_seen_at.setdefault(shard.key, now)
                    if all(began_at > seen_at for began_at in shard.activity.work().values()):
                        self._starting.remove(shard.key)
        return not self._starting
