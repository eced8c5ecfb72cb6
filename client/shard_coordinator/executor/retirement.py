"""The background task that reports idle and finished shards, so that the coordinator retires them.

A shard stops admitting requests before it is reported. The coordinator then asks for its release as
in a handoff, or answers that the shard is kept.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Iterator
from typing import Final

from shard_coordinator import calls, errors
from shard_coordinator.connection import Connection, decoded_answer
from shard_coordinator.executor.profile import ExecutorProfile
from shard_coordinator.executor.runner import ShardRunner
from shard_coordinator.lease import LeaseState
from shard_coordinator.protocol import Acks, EpochRef
from shard_coordinator.shard import Shard

_log: Final = logging.getLogger("client.assignments")

BATCH_MAX: Final = 200  # shards per request, and so per log entry and event
FINISH_GRACE_S: Final = 5.0  # how long a finished shard waits for its requests in progress
# How long a reported shard waits for its release. After that it admits requests again if it was
# idle, and is reported again.
RELEASE_WAIT_S: Final = 5.0
_TIMEOUT_S: Final = 2.0  # short, because requests for the reported shards wait meanwhile
_RETRY_S: Final = 0.5
_POLL_S: Final = 0.02  # also the time in which finished shards gather into a batch
# Idle shards are sought eight times per TTL, within these limits.
_SWEEP_MIN_S: Final = 0.25
_SWEEP_MAX_S: Final = 10.0


class RetirementReporter:
    """Reports an executor's idle and finished shards in batches."""

    def __init__(
        self,
        profile: ExecutorProfile,
        connection: Connection,
        runner: ShardRunner,
        *,
        incarnation: Callable[[], str],
        clock: Callable[[], float],
    ) -> None:
        self._profile: Final = profile
        self._connection: Final = connection
        self._runner: Final = runner
        self._incarnation: Final = incarnation
        self._clock: Final = clock
        self._finished: dict[Shard, float] = {}  # the time of each shard's next report
        self._swept_at = -math.inf

    async def run(self) -> None:
        """Report shards until cancelled."""
        while True:
            self._runner.retirement_due.clear()
            await self._report_finished()
            if (ttl_s := self._runner.idle_ttl_s) and self._clock() >= self._sweep_at(ttl_s):
                await self._report_idle(ttl_s)
                self._swept_at = self._clock()
            await self._wait()

    def _sweep_at(self, ttl_s: float) -> float:
        return self._swept_at + min(max(ttl_s / 8, _SWEEP_MIN_S), _SWEEP_MAX_S)

    async def _wait(self) -> None:
        if self._finished:
            await asyncio.sleep(_POLL_S)
            return
        ttl_s = self._runner.idle_ttl_s
        wait_s = max(_POLL_S, self._sweep_at(ttl_s) - self._clock()) if ttl_s else None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self._runner.retirement_due.wait()

    async def _report_finished(self) -> None:
        while self._runner.finished:
            self._finished[self._runner.finished.popleft()] = -math.inf
        now = self._clock()
        holds = self._runner.holds
        self._finished = {shard: at for shard, at in self._finished.items() if holds(shard)}
        due = [shard for shard, at in self._finished.items() if at <= now and self._is_done(shard)]
        for batch in self._batches(due):
            kept = await self._send(batch, is_idle=False)
            for shard in batch:
                wait_s = _RETRY_S if kept is None else RELEASE_WAIT_S
                self._finished[shard] = self._clock() + wait_s
                if kept is not None and shard.key in kept:
                    del self._finished[shard]
                    self._resume(shard)
            if kept is None:
                return

    def _is_done(self, shard: Shard) -> bool:
        """Whether a finished shard has started, and its requests have ended or had their time."""
        finished_at = shard.activity.finished_at
        is_overdue = finished_at is not None and self._clock() >= finished_at + FINISH_GRACE_S
        return self._runner.is_started(shard) and (is_overdue or not shard.activity.requests())

    def _resume(self, shard: Shard) -> None:
        _log.warning(
            "shard_not_finished namespace=%s shard=%r hint=%s",
            self._profile.namespace,
            shard.key,
            "it keeps running: it is pinned, its namespace is fixed, or a node is too old",
        )
        shard.activity.finished_at = None

    async def _report_idle(self, ttl_s: float) -> None:
        idle = [shard for shard in self._runner.started() if shard.activity.idle_s >= ttl_s]
        for candidates in self._batches(idle):
            batch = [
                shard
                for shard in candidates
                if shard.may_act() and shard.activity.close_if_idle(ttl_s, RELEASE_WAIT_S)
            ]
            kept = await self._send(batch, is_idle=True) if batch else set()
            for shard in batch:
                if kept is None:
                    shard.activity.reopen()
                elif shard.key in kept:
                    shard.activity.touch()  # report it again after another TTL
                    shard.activity.reopen()
            if kept is None:
                return

    def _batches(self, shards: list[Shard]) -> Iterator[list[Shard]]:
        for start in range(0, len(shards), BATCH_MAX):
            if self._runner.state is LeaseState.CONNECTED:
                yield shards[start : start + BATCH_MAX]

    async def _send(self, batch: list[Shard], *, is_idle: bool) -> set[str] | None:
        """Report shards. Return the keys that are kept, or None if a retry may succeed."""
        refs = [EpochRef(shard.key, shard.epoch) for shard in batch]
        incarnation = self._incarnation()
        acks = Acks(incarnation, idle=refs) if is_idle else Acks(incarnation, finished=refs)
        call = calls.acks(self._profile.namespace, self._profile.name, acks)
        try:
            response = await self._connection.once(call, timeout_s=_TIMEOUT_S)
            return set(decoded_answer(call, response).kept)
        except (errors.Invalid, errors.Conflict) as error:  # a node does not support the report
            _log.warning("acks_refused executor=%s error=%s", self._profile.name, error)
            return {shard.key for shard in batch}
        except errors.ShardCoordinatorError as error:
            _log.info("acks_failed executor=%s error=%s", self._profile.name, error)
            return None
