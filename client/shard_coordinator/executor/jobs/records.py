"""Writes and reads the records of jobs in batches, and follows the leader's clock.

A job with a constant period under a minute would fill the log, so only the leader's memory has its
records. A shard's own period may change, so its record is replicated, but only once a minute, at
its stop, and when it begins or ceases to fail.
"""

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable, Collection, Iterable
from itertools import islice
from typing import Final, NamedTuple, Protocol

from shard_coordinator import errors
from shard_coordinator.executor.components import Components
from shard_coordinator.executor.jobs.kept_records import attempt_order
from shard_coordinator.executor.session.profile import ExecutorProfile
from shard_coordinator.network import calls, proxies
from shard_coordinator.network.connection import decoded_answer
from shard_coordinator.network.retry import full_jitter_s
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.wire.protocol import JobProgress, JobsAnswer, JobsRequest, RequestedRun

_log: Final = logging.getLogger("shard_coordinator.jobs")

_BATCH_MAX: Final = 400  # even the largest records then fit in a request and in a log entry
_RUNS_MAX: Final = 50  # reports of requested runs, which fit beside them
_TIMEOUT_S: Final = 2.5  # a stop waits for its records, so a lease must allow several attempts
_IDLE_HEARTBEATS: Final = 30  # between requests that only read the clock
_LATE_INTERVAL_S: Final = 10.0  # between reports of lateness
_LOG_EVERY: Final = 100  # failed requests


class Start(NamedTuple):
    """The times that are known about a shard's start, on the leader's clock."""

    at_ms: int
    used_ms: int
    """The last use before it, or 0."""
    woken_ms: int
    """The time of the key's wake if that was due, or 0."""


class Reader(Protocol):
    """What `JobRecords` needs of the scheduler."""

    def late_s(self) -> float:
        """Return how long the most overdue run has waited."""

    def due_by_ms(self) -> dict[str, int]:
        """Return by when each job that wakes keys is due for any key."""

    def resume(self, shard: Shard, records: dict[str, JobProgress], start: Start) -> None:
        """Plan a shard's jobs, given their records by name."""

    def take_request(self, offer: RequestedRun) -> None:
        """Queue a run that an operator has requested."""

    def follow_clock(self, step_ms: float) -> None:
        """Handle a response, in which the leader's clock has stepped by so much."""


class JobRecords:
    """Sends one request at a time. A record stays queued until it is confirmed.

    That includes the records of shards that have stopped, and of earlier incarnations.
    """

    def __init__(
        self,
        profile: ExecutorProfile,
        components: Components,
        reader: Reader,
        clock: Callable[[], float],
        rng: random.Random,
    ) -> None:
        self._profile, self._components, self._reader = profile, components, reader
        self._clock, self._rng = clock, rng
        self._unwritten: Final[dict[str, dict[str, JobProgress]]] = {}  # by key and job
        self._first: Final[set[tuple[str, str]]] = set()  # those from `write_first`
        self._unreported: Final[dict[str, RequestedRun]] = {}  # by ID
        self._unread: Final[dict[Shard, float]] = {}  # with the time of its start
        self._offset_ms = 0.0  # of the leader's clock from the lease clock
        self.is_busy = False  # a request is in progress, or a shard waits for one
        self._responded_at: float | None = None
        self._has_news: Final = asyncio.Event()
        self._is_awaited: Final = asyncio.Event()
        self._has_written: Final = asyncio.Event()

    def now_ms(self) -> int:
        """Return the leader's time. It is valid once a shard has been resumed."""
        return int(1000 * self._clock() + self._offset_ms)

    def skip(self, step_ms: int) -> None:
        """Follow a step of the leader's clock without a request."""
        self._offset_ms += step_ms

    def read(self, shard: Shard) -> None:
        """Fetch the records of a shard that has just started, and pass them to the reader."""
        self._unread[shard] = self._clock()
        self.send_now()

    def cancel_read(self, shard: Shard) -> None:
        """Undo `read`. A response that is on its way would be too old for a later start."""
        self._unread.pop(shard, None)

    def write(self, record: JobProgress) -> None:
        """Queue a record for the next batch."""
        self._unwritten.setdefault(record.key, {})[record.job] = record
        self._has_news.set()

    def write_first(self, record: JobProgress) -> None:
        """Send at once a record with a due time of which no other owner would know."""
        self.write(record)
        self._first.add((record.key, record.job))
        self.send_now()

    def awaits_first(self, record: JobProgress) -> bool:
        """Return whether `write_first` is still unconfirmed for this shard and job."""
        return (record.key, record.job) in self._first

    def report_run(self, run: RequestedRun) -> None:
        """Send the progress of a requested run at once."""
        self._unreported[run.id] = run
        self.send_now()

    def report_lateness(self) -> None:
        """Send a request, unless one was sent recently."""
        if self._clock() >= (self._responded_at or 0.0) + _LATE_INTERVAL_S:
            self._has_news.set()

    def unwritten_keys(self) -> Collection[str]:
        """Return the keys that have queued records or reports."""
        if not self._unreported:
            return self._unwritten.keys()  # every stop asks, so avoid a copy
        return self._unwritten.keys() | {run.key for run in self._unreported.values()}

    async def write_now(self, timeout_s: float) -> None:
        """Wait until another batch is confirmed, at most so long."""
        self._has_written.clear()
        self.send_now()
        await _wait(self._has_written, timeout_s)

    def send_now(self) -> None:
        """Send a request without the usual pause."""
        self.is_busy = True
        self._is_awaited.set()
        self._has_news.set()

    async def run(self, stored_jobs: list[str]) -> None:
        """Send requests until cancelled."""
        failures = 0
        while True:
            self.is_busy = True
            self._has_news.clear()
            self._is_awaited.clear()
            try:
                pause_s = await self._send(stored_jobs)
            except errors.ShardCoordinatorError as error:
                self._handle_failure(error, failures)
                failures += 1
                await asyncio.sleep(full_jitter_s(failures, self._rng, cap_s=1.0))
                continue
            failures = 0
            if pause_s:
                self.is_busy = False
                await _wait(self._is_awaited, pause_s)
                await _wait(
                    self._has_news, _IDLE_HEARTBEATS * self._components.heartbeats.interval_s
                )

    async def _send(self, stored_jobs: list[str]) -> float:
        """Send one request, and return the pause before the next."""
        queued = (record for records in self._unwritten.values() for record in records.values())
        batch, shards = list(islice(queued, _BATCH_MAX)), list(islice(self._unread, _BATCH_MAX))
        request = JobsRequest(
            incarnation=self._components.heartbeats.incarnation,
            stored_jobs=stored_jobs,
            records=batch,
            read=[shard.key for shard in shards],
            late_s=self._reader.late_s(),
            runs=list(islice(self._unreported.values(), _RUNS_MAX)),
            due_by_ms=self._reader.due_by_ms(),
        )
        call, sent_at = (
            calls.jobs(self._profile.namespace, self._profile.name, request),
            self._clock(),
        )
        try:
            response = decoded_answer(
                call, await self._components.connection.once(call, timeout_s=_TIMEOUT_S)
            )
        except errors.Recovering:
            # In a claim window, nodes store records without confirming them. Send others next.
            for record in batch:
                if record.key != batch[-1].key:  # the batch may lack some of that shard's jobs
                    self._unwritten[record.key] = self._unwritten.pop(record.key)
            raise
        self._set_clock(response.now_ms, sent_at)
        self._resume(shards, response)
        self._confirm(batch)
        self._exchange_runs(request.runs, response.runs)
        has_more = self._unread or self._unreported or len(batch) == _BATCH_MAX
        return 0.0 if has_more else response.interval_s

    def _exchange_runs(self, sent: list[RequestedRun], offers: list[RequestedRun]) -> None:
        for run in sent:
            if self._unreported[run.id] is run:
                del self._unreported[run.id]
        for offer in offers:
            self._reader.take_request(offer)

    def _set_clock(self, leader_ms: int, sent_at: float) -> None:
        """The leader read its clock during the request. Keep an offset that agrees with that."""
        self._responded_at, before_ms = self._clock(), self._offset_ms
        least_ms = leader_ms - 1000 * self._responded_at
        if not least_ms <= before_ms <= leader_ms + 1 - 1000 * sent_at:
            self._offset_ms = least_ms
        self._reader.follow_clock(self._offset_ms - before_ms)

    def _resume(self, shards: Iterable[Shard], response: JobsAnswer) -> None:
        by_key: dict[str, list[JobProgress]] = {}
        for record in response.records:
            by_key.setdefault(record.key, []).append(record)
        for shard in filter(self._unread.__contains__, shards):
            # The shard may have returned before its own last records were written.
            known = [*by_key.get(shard.key, ()), *self._unwritten.get(shard.key, {}).values()]
            latest = {one.job: one for one in sorted(known, key=attempt_order)}
            started_ms = int(1000 * self._unread.pop(shard) + self._offset_ms)
            used_ms, woken_ms = response.used_ms.get(shard.key), response.woken_ms.get(shard.key)
            self._reader.resume(shard, latest, Start(started_ms, used_ms or 0, woken_ms or 0))

    def _confirm(self, batch: Iterable[JobProgress]) -> None:
        for record in batch:
            queued = self._unwritten[record.key]
            if queued[record.job] is record:
                del queued[record.job]
                self._first.discard((record.key, record.job))
            if not queued:
                del self._unwritten[record.key]
        self._has_written.set()

    def _handle_failure(self, error: errors.ShardCoordinatorError, failures: int) -> None:
        is_lasting = failures % _LOG_EVERY == _LOG_EVERY - 1
        is_refusal = isinstance(error, errors.Refused) or proxies.was_not_forwarded(error)
        level = logging.WARNING if is_lasting or (is_refusal and failures == 0) else logging.DEBUG
        _log.log(level, "job_records_failed executor=%s error=%s", self._profile.name, error)


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    if not event.is_set():
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await event.wait()
