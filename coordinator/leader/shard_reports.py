"""Handles what owners report about their shards: requests to end them, and failed callbacks."""

import logging
from collections.abc import Iterable
from math import inf
from typing import Final

from coordinator.core.commands import Applied, EndShards, Outcome, RecordFailedStops
from coordinator.core.failures.trackers.last_errors import fenced_epoch
from coordinator.leader.loop import LeaderLoop
from coordinator.leader.shielded import run_shielded
from coordinator.runtime.clock import Clock
from coordinator.store.store import ReplicatedStore

log = logging.getLogger("coordinator.leader")

_LOG_S: Final = 60.0


class ShardReports:
    """The leader's handling of reports about shards."""

    def __init__(self, loop: LeaderLoop, store: ReplicatedStore, clock: Clock) -> None:
        self._loop = loop
        self._store = store
        self._clock = clock
        self._next_log_at = -inf

    async def end_shards(self, command: EndShards, *, is_early: bool = False) -> Outcome:
        """Commit an owner's request to retire shards, unless it would change nothing."""
        view, outcome = self._loop.view(command.namespace), self._store.check(command)
        has_effect = isinstance(outcome, Applied) and (outcome.count or command.cancels_wakes)
        if view is None or not has_effect:
            return outcome

        async def commit() -> Outcome:
            outcome, stats = await self._store.execute(command), view[1].stats
            if isinstance(outcome, Applied):
                totals = stats.ended_total
                totals[command.cause] = totals.get(command.cause, 0) + outcome.count
                if is_early:
                    stats.ended_early_total += outcome.count
                    ending = (one for one in command.claims if one.key in view[0].in_flight)
                    view[1].balancer.failed_moves.record_early_ends(ending)
            return outcome

        return await run_shielded(commit())

    def log_unanswered_wakes(self, namespace: str, executor: str, keys: Iterable[str]) -> None:
        """Warn, at most once a minute, of a due wake whose owner ends the shard without a time."""
        now, view = self._clock.monotonic(), self._loop.view(namespace)
        if view is None or now < self._next_log_at:
            return
        for key in keys:
            wake = view[0].wakes.by_key.get(key)
            if wake is not None and (wake.at_ms or inf) <= self._clock.wall_ms():
                self._next_log_at = now + _LOG_S
                log.warning(
                    "wake_unanswered namespace=%s executor=%s shard=%s repeats=%d hint=%s",
                    namespace,
                    executor,
                    key,
                    wake.repeats,
                    "the executor has no wakes, or did not find the key; it is woken for 11 days",
                )
                return

    async def record_failed_stops(self, command: RecordFailedStops) -> None:
        """Commit the events of failed stops, and log and count them."""
        if (view := self._loop.view(command.namespace)) is None:
            return
        for stop in command.stops:
            view[1].balancer.failed_moves.record_failure(
                stop.key, stop.epoch, self._clock.monotonic()
            )
        outcome = await self._store.execute(command)
        if isinstance(outcome, Applied):
            view[1].traffic.unsaved.record_failed_stops(view[0], command.executor, command.stops)
        for failed in command.stops:
            view[1].failing_keys.pop(failed.key, None)  # it has started
            view[1].stats.failed_stops_total[failed.cause] += 1
            log.error(
                "stop_failed namespace=%s executor=%s shard=%s cause=%s error=%s",
                command.namespace,
                command.executor,
                failed.key,
                failed.cause,
                failed.error,
            )

    def record_start_errors(
        self, namespace: str, executor: str, errors: Iterable[tuple[str, int, str]]
    ) -> None:
        """Keep the errors of failed starts for operators, given their keys, epochs and texts."""
        if (view := self._loop.view(namespace)) is None:
            return
        state, soft = view
        for key, epoch, error in errors:
            shard = state.shards.get(key)
            if shard and shard.epoch == epoch and executor in (shard.executor, shard.target):
                soft.errors.record(key, executor, error, self._clock.wall_ms())

    def record_timeouts(
        self,
        namespace: str,
        executor: str,
        failures: Iterable[tuple[str, int, float, float]],
        *,
        can_replicate: bool,
    ) -> list[str]:
        """Keep the two timeouts of failed starts, given after their keys and epochs.

        Returns the keys to replicate as never started.
        """
        if (view := self._loop.view(namespace)) is None:
            return []
        never_started: list[str] = []
        (state, soft), now = view, self._clock.monotonic()
        for key, epoch, idle_s, new_s in failures:
            shard = state.shards.get(key)
            if shard is None or (shard.executor, shard.epoch) != (executor, epoch):
                continue
            if soft.tasks.order_for(shard) is not None:  # it has run, and was given up
                soft.failing_keys.pop(key, None)
            elif soft.failing_keys.record_failure(
                state,
                shard,
                now,
                idle_timeout_s=idle_s,
                new_timeout_s=new_s,
                can_replicate=can_replicate,
            ):
                never_started.append(key)
        return never_started

    def record_fences(self, namespace: str, errors: Iterable[tuple[str, int, str]]) -> None:
        """Look for fences that are ahead of this cluster, given keys, fence epochs and errors."""
        for key, fence_epoch, error in errors:
            epoch = fence_epoch or fenced_epoch(error)
            if epoch >= self._store.state.next_epoch and (view := self._loop.view(namespace)):
                view[1].errors.record_fenced(key, epoch, self._clock.monotonic())
