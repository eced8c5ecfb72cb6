"""Background tasks that poll for assignments and send acknowledgements."""

import asyncio
import contextlib
import logging
import math
import random
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import islice
from typing import Final, NamedTuple, Self

from shard_coordinator import errors
from shard_coordinator.executor.session.profile import ExecutorProfile
from shard_coordinator.executor.shards.events import (
    Acknowledge,
    AssignmentSet,
    ConfirmedEnd,
    Delta,
    Outcome,
    SetArrived,
)
from shard_coordinator.executor.shards.runner import ShardRunner
from shard_coordinator.executor.shards.wakes import Wakes
from shard_coordinator.network import calls, proxies
from shard_coordinator.network.connection import NOT_MODIFIED, Connection, decoded_answer
from shard_coordinator.network.retry import (
    CAP_S,
    DEFAULT_LEASE_S,
    PollLimiter,
    full_jitter_s,
    poll_limits_s,
    poll_wait_s,
    spread_s,
)
from shard_coordinator.wire.protocol import (
    Acks,
    AssignmentsAnswer,
    Cursor,
    EndRef,
    EpochRef,
    FailedStart,
    FailedStop,
    FinishRef,
)

_log: Final = logging.getLogger("shard_coordinator.assignments")

# A poll's duration limits how long a release request goes unnoticed when the polled node is
# partitioned or paused. So it is a small part of the release timeout, within these bounds.
POLL_WAIT_S: Final = 5.0
_POLL_WAIT_MAX_S: Final = 20.0  # below the idle timeout of common proxies
_POLLS_PER_RELEASE_TIMEOUT: Final = 6
# The Prefer header of a poll. A node may ignore it and send the full set.
PREFER: Final = "delta"
_ACK_TIMEOUT_S: Final = 5.0
# Delay after an outdated response. Followers catch up within milliseconds.
_STALE_RETRY_S: Final = 0.05
_STALE_RESPONSES_MAX: Final = 3
# Acknowledgements per request. This keeps the body under the API's 1 MiB limit with the longest
# keys and errors.
ACKS_MAX: Final = 200
_BEFORE_RELEASE: Final = (Outcome.FINISHED, Outcome.FAILED)  # a deregistration would not say these


class PollTiming(NamedTuple):
    """A poll's longest wait, and how much later its response may arrive."""

    wait_s: float
    slack_s: float

    @classmethod
    def of(cls, lease_s: float, release_timeout_s: float) -> Self:
        """Return the timing for a policy. Longer polls are also more patient with a busy node."""
        longest_s = release_timeout_s / _POLLS_PER_RELEASE_TIMEOUT
        wait_s, slack_s = poll_limits_s(lease_s, min(max(longest_s, POLL_WAIT_S), _POLL_WAIT_MAX_S))
        return cls(wait_s, max(slack_s, wait_s / 4))

    def retry_s(
        self, error: errors.ShardCoordinatorError, failures: int, rng: random.Random
    ) -> float:
        """Return the delay before a failed poll is repeated. It grows with the poll's duration."""
        if error.retry_after_s and isinstance(error, errors.Recovering):
            # A recovering cluster chooses the delay by the size of its fleet.
            return spread_s(error.retry_after_s, rng, cap_s=_POLL_WAIT_MAX_S)
        requested_s = spread_s(error.retry_after_s or 0.0, rng, cap_s=CAP_S)
        return max(requested_s, full_jitter_s(failures, rng) * max(1.0, self.wait_s / POLL_WAIT_S))


class AssignmentPoller:
    """Long-polls the current incarnation's assignments and passes them to the runner."""

    def __init__(
        self,
        profile: ExecutorProfile,
        connection: Connection,
        runner: ShardRunner,
        *,
        incarnation: Callable[[], str],
        clock: Callable[[], float],
        rng: random.Random,
        on_closed: Callable[[], object],
        on_assigned: Callable[[Iterable[str]], object],
    ) -> None:
        self._profile: Final = profile
        self._connection: Final = connection
        self._runner: Final = runner
        self._incarnation: Final = incarnation
        self._clock: Final = clock
        self._rng: Final = rng
        self._on_closed: Final = on_closed  # called when a node reports the incarnation closed
        self._on_assigned: Final = on_assigned
        self._limiter: Final = PollLimiter()
        self._lease_s: float | None = None  # from the last poll that reported it
        self._failures = 0
        self._stale_responses = 0

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            if self._runner.reconciler.floor is None:  # assignments are ignored without a lease
                await self._next_change()
                continue
            await self._limiter.wait(self._clock(), self._runner.assignment_awaited)
            await self._poll_until_outdated()

    async def _next_change(self) -> None:
        self._runner.cursor_changed.clear()
        await self._runner.cursor_changed.wait()

    async def _poll_until_outdated(self) -> None:
        """Poll once, and cancel the request if the incarnation or cursor changes meanwhile."""
        incarnation, after = self._incarnation(), self._runner.reconciler.cursor
        changed = self._runner.cursor_changed
        poll = asyncio.create_task(self._poll_once(incarnation, self._runner.reconciler.assigned))
        poll.add_done_callback(lambda _: changed.set())
        try:
            while not poll.done():
                changed.clear()
                await changed.wait()
                is_current = incarnation == self._incarnation()
                if not is_current or self._runner.reconciler.cursor != after:
                    break
        finally:
            poll.cancel()
            await asyncio.gather(poll, return_exceptions=True)
        if not poll.cancelled():
            poll.result()  # an unexpected error ends the executor

    async def _poll_once(self, incarnation: str, base: AssignmentSet | None) -> None:
        after = None if base is None else base.cursor
        timing = self._timing()
        wait_s = 0.0 if after is None else poll_wait_s(timing.wait_s, self._rng)
        timeout_s = wait_s + timing.slack_s
        call = calls.assignments(
            self._profile.namespace,
            self._profile.name,
            incarnation,
            after=None if after is None else str(after),
            wait_s=wait_s,
        )
        try:
            response = await self._connection.once(
                replace(call, prefer=PREFER), timeout_s=timeout_s
            )
            self._lease_s = response.lease_s or self._lease_s
            if response.status == NOT_MODIFIED:
                self._reapply_assignments()
            else:
                await self._apply(decoded_answer(call, response), base)
            self._failures = 0
        except errors.ShardCoordinatorError as error:
            await self._back_off(error)

    def _timing(self) -> PollTiming:
        lease_s = self._lease_s or max(DEFAULT_LEASE_S, self._runner.lease.ttl_s)
        return PollTiming.of(lease_s, self._runner.stops.release_timeout_s)

    def _reapply_assignments(self) -> None:
        """Reapply the current assignments, which resends any lost acknowledgements."""
        assigned = self._runner.reconciler.assigned
        if assigned is not None:
            self._runner.feed(SetArrived(assigned, Delta(assigned.cursor, ())))

    async def _apply(self, response: AssignmentsAnswer, base: AssignmentSet | None) -> None:
        """Pass on the new set. `base` is the set whose cursor the request named."""
        try:
            cursor = Cursor.parse(response.cursor)
        except ValueError as error:
            raise errors.BadAnswer(str(error)) from error
        entries = {entry.key: (entry.epoch, entry.state) for entry in response.assignments}
        causes = {entry.key: entry.cause for entry in response.assignments if entry.cause}
        clean = frozenset(entry.key for entry in response.assignments if entry.last_stop_was_clean)
        delta = None
        if response.removed is not None:
            if base is None:
                raise errors.BadAnswer("got an assignment delta for a request without a cursor")
            delta = Delta(base.cursor, (*entries, *response.removed))
            changed = set(delta.keys)
            causes |= {key: cause for key, cause in base.causes.items() if key not in changed}
            clean |= base.after_clean_stop - changed
            entries = base.entries | entries  # after a removal, `{**a, **b}` is ten times slower
            for key in response.removed:
                entries.pop(key, None)
        self._runner.observe_lease()
        self._runner.feed(SetArrived(AssignmentSet(cursor, entries, causes, clean), delta))
        if self._runner.reconciler.cursor == cursor:
            self._stale_responses = 0
            self._on_assigned(_newly_owned(response, base))
            return
        # The set was ignored: it is older than the lease, or comes from another cluster.
        self._stale_responses += 1
        if self._stale_responses % _STALE_RESPONSES_MAX == 0:
            self._connection.move_on()
        await asyncio.sleep(_STALE_RETRY_S * (1.0 + self._rng.random()))

    async def _back_off(self, error: errors.ShardCoordinatorError) -> None:
        self._failures += 1
        _log.log(
            self._log_level(error),
            "assignments_failed namespace=%s executor=%s error=%s",
            self._profile.namespace,
            self._profile.name,
            error,
        )
        if isinstance(error, errors.IncarnationClosed):
            self._runner.end_lease()
            self._on_closed()
        elif isinstance(error, errors.NotFound):
            self._connection.move_on()  # this node has not applied the join yet
        await asyncio.sleep(self._timing().retry_s(error, self._failures, self._rng))

    def _log_level(self, error: errors.ShardCoordinatorError) -> int:
        if self._failures > 1:
            return logging.DEBUG
        # Recovery is normal for a new namespace or node.
        return logging.INFO if isinstance(error, errors.Recovering) else logging.WARNING


def _newly_owned(response: AssignmentsAnswer, base: AssignmentSet | None) -> Iterable[str]:
    known = {} if base is None else base.entries
    for entry in response.assignments:
        if entry.state == "run" and known.get(entry.key) != (entry.epoch, entry.state):
            yield entry.key


type _Report = Acknowledge | FailedStop | ConfirmedEnd


class AckSender:
    """Sends acknowledgements and failed stops in batches, and retries after transient errors."""

    def __init__(
        self,
        profile: ExecutorProfile,
        connection: Connection,
        *,
        incarnation: Callable[[], str],
        timeouts_s: Callable[[str, int], tuple[float, float]],
        may_confirm: Callable[[], bool],
        wakes: Wakes,
        clock: Callable[[], float],
        rng: random.Random,
        on_closed: Callable[[], object],
    ) -> None:
        self._profile: Final = profile
        self._connection: Final = connection
        self._incarnation: Final = incarnation
        self._timeouts_s: Final = timeouts_s  # of a failed start, by key and epoch
        self._clock: Final = clock
        self._rng: Final = rng
        self._on_closed: Final = on_closed
        # Holds the latest epoch per shard and outcome, so the assigned shards bound its size. A
        # failed stop precedes its release, so whoever waits for the release sees the failure.
        self._pending: dict[tuple[Outcome | str, str], Acknowledge | FailedStop] = {}
        self._may_confirm: Final = may_confirm
        self._wakes: Final = wakes
        # Kept apart, so that each goes with its release, and does not take another's place.
        self._clean_stops: Final[dict[str, Acknowledge]] = {}
        self._ends: Final[dict[str, ConfirmedEnd]] = {}
        self._rejected_at: float | None = None  # when a proxy first rejected the current batch
        self._failures = 0  # of the requests since the last successful one
        self._has_pending: Final = asyncio.Event()
        self._has_reported: Final = asyncio.Event()

    def add(self, ack: _Report) -> None:
        """Queue an acknowledgement, a failed stop or the confirmation of an end."""
        if isinstance(ack, ConfirmedEnd):
            self._ends[ack.key] = ack
        elif isinstance(ack, Acknowledge) and ack.outcome is Outcome.STOPPED_CLEANLY:
            self._clean_stops[ack.key] = ack
        else:
            self._pending[_slot(ack)] = ack
        self._has_pending.set()

    def clear(self) -> None:
        """Discard the acknowledgements of a closed incarnation. Its failed stops are still sent."""
        self._clean_stops.clear()
        self._ends.clear()
        self._drop([ack for ack in self._pending.values() if isinstance(ack, Acknowledge)])

    async def flush_failed_stops(self) -> None:
        """Wait until the queued failed stops have been sent."""
        while any(isinstance(ack, FailedStop) for ack in self._pending.values()):
            self._has_reported.clear()
            await self._has_reported.wait()

    async def flush_confirmations(self) -> None:
        """Wait until all that must precede the releases has been sent, unless a request fails."""
        while not self._failures and (
            self._clean_stops or self._ends or any(o in _BEFORE_RELEASE for o, _ in self._pending)
        ):
            self._has_reported.clear()
            await self._has_reported.wait()

    async def run(self) -> None:
        """Send queued acknowledgements until cancelled."""
        while True:
            if not (batch := self._next_batch()):
                self._has_reported.set()
                self._has_pending.clear()
                await self._has_pending.wait()
                continue
            try:
                await self._send(batch)
            except errors.IncarnationClosed:
                self._drop(batch)  # the node has recorded its failed stops
                self.clear()
                self._on_closed()
            except errors.ShardCoordinatorError as error:
                if not self._should_retry(error):
                    # The next assignment set requeues what is still needed.
                    _log.warning("acks_refused executor=%s error=%s", self._profile.name, error)
                    self._drop(batch)
                    continue
                self._failures += 1
                self._has_reported.set()
                _log.info("acks_failed executor=%s error=%s", self._profile.name, error)
                wait_s = full_jitter_s(self._failures, self._rng, cap_s=1.0)
                await asyncio.sleep(max(wait_s, min(error.retry_after_s or 0.0, 1.0)))
            else:
                self._failures = 0
                self._drop(batch)

    def _next_batch(self) -> list[_Report]:
        steps = [*islice(self._pending.values(), ACKS_MAX)]
        batch: list[_Report] = [*steps]
        for confirmations in (self._clean_stops, self._ends):
            if not self._may_confirm():
                confirmations.clear()
            keys = [ack.key for ack in steps if ack.key in confirmations]
            keys += islice(confirmations, ACKS_MAX - len(steps))
            batch += (confirmations[key] for key in dict.fromkeys(keys))
        return batch

    def _should_retry(self, error: errors.ShardCoordinatorError) -> bool:
        """A proxy may reject one batch for its size or text, which must not hold up later ones.

        That differs from a lost route in that other requests reach a node between the attempts.
        """
        if not proxies.was_not_forwarded(error):
            return proxies.is_transient(error)
        if self._rejected_at is None:
            self._rejected_at = self._connection.answered_at
        return self._connection.reached_at <= self._rejected_at

    async def _send(self, batch: list[_Report]) -> None:
        steps = [ack for ack in batch if isinstance(ack, Acknowledge)]
        failed_stops = [ack for ack in batch if isinstance(ack, FailedStop)]

        def refs(outcome: Outcome) -> list[EpochRef]:
            return [EpochRef(ack.key, ack.epoch) for ack in steps if ack.outcome is outcome]

        finishes = (ack for ack in steps if ack.outcome is Outcome.FINISHED)
        if finished := [FinishRef(ack.key, ack.epoch, ack.wake) for ack in finishes]:
            # A leader applies a request's releases first, which would move these shards.
            with contextlib.suppress(errors.Recovering, errors.Invalid):  # releases must not wait
                await self._request(Acks(self._incarnation(), finished=finished))
            if len(finished) == len(batch):
                return
        ends = [self._end(ack) for ack in batch if isinstance(ack, ConfirmedEnd)]
        has_wakes = bool(self._wakes.sources) and self._wakes.are_kept
        acks = Acks(
            incarnation=self._incarnation(),
            released=refs(Outcome.RELEASED),
            prepared=refs(Outcome.PREPARED),
            failed=[self._failed_start(ack) for ack in steps if ack.outcome is Outcome.FAILED],
            failed_stops=failed_stops,
            clean_stops=refs(Outcome.STOPPED_CLEANLY),
            ends=ends,
            has_wakes=has_wakes,
            now_ms=self._wakes.clock_for_leader_ms() if ends or has_wakes else 0,
        )
        await self._request(acks)

    async def _request(self, acks: Acks) -> None:
        call = calls.acks(self._profile.namespace, self._profile.name, acks)
        await self._connection.once(call, timeout_s=_ACK_TIMEOUT_S)

    def _failed_start(self, ack: Acknowledge) -> FailedStart:
        timeouts_s = self._timeouts_s(ack.key, ack.epoch)
        return FailedStart(ack.key, ack.epoch, ack.error, ack.fence_epoch, *timeouts_s)

    def _end(self, end: ConfirmedEnd) -> EndRef:
        if end.wake_at is None:
            return EndRef(end.key, end.epoch, is_missing=end.is_missing)
        in_s = None if end.wake_at == math.inf else max(0.0, end.wake_at - self._clock())
        return EndRef(end.key, end.epoch, in_s, end.used_ms)

    def _drop(self, batch: list[_Report]) -> None:
        for ack in batch:
            if isinstance(ack, ConfirmedEnd):
                if self._ends.get(ack.key) is ack:
                    del self._ends[ack.key]
            elif self._pending.get(_slot(ack)) == ack:
                del self._pending[_slot(ack)]
            elif self._clean_stops.get(ack.key) == ack:
                del self._clean_stops[ack.key]
        self._rejected_at = None
        self._has_reported.set()


def _slot(ack: Acknowledge | FailedStop) -> tuple[Outcome | str, str]:
    return ack.outcome if isinstance(ack, Acknowledge) else ack.cause, ack.key
