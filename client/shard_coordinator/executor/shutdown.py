"""Graceful shutdown of an executor: announce, hand off, stop, deregister."""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Final

from shard_coordinator import errors
from shard_coordinator._support.alarm import Alarm
from shard_coordinator.executor.components import Components
from shard_coordinator.executor.crashes.name_lock import MachineLock
from shard_coordinator.executor.deadlines import NEVER
from shard_coordinator.executor.session.profile import ExecutorProfile
from shard_coordinator.executor.shards.events import Leaving
from shard_coordinator.network import calls
from shard_coordinator.ownership.lease import LeaseState
from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.leaving")

# Without the user's own limit, stops that have not hung go on for so much longer. The process may
# be killed meanwhile, but giving them up would lose their state for certain.
_OVERTIME_S: Final = 120.0
# Without that limit, uses of stored state end by then, so that saves precede Docker's kill at 10 s.
_SPARED_S: Final = 8.0
_LATE_BLOCKS_S: Final = 27.0  # likewise for late blocks, and the kill of Kubernetes at 30 s
_HUNG_CHECK_S: Final = 0.5  # a stop hangs without an event
# The coordinator's head start. Shards that it asks for are unserved only during their own stop.
_HEAD_START_S: Final = 0.5
# Warm-ups need longer. The executor waits for them while there is progress at least this often.
_WARMUP_STALL_S: Final = 3.0
# The fraction of the timeout after which only saving the most recently used shards matters.
_HURRY_SHARE: Final = 0.5
_REPORT_TIMEOUT_S: Final = 2.0  # for reporting how the stops have ended
_KEYS_PER_LOG_RECORD: Final = 100
# How long to wait for a `leaving` heartbeat to be acknowledged. Allows a second attempt.
_ANNOUNCE_TIMEOUT_S: Final = 3.0
_DEREGISTER_TIMEOUT_S: Final = 2.0  # if deregistering times out, the lease just expires


# The API's limit for `back_within_s`. A larger value would make the coordinator reject the
# `leaving` heartbeat.
BACK_WITHIN_MAX_S: Final = 86_400.0


def validate_back_within(back_within_s: float | None) -> float | None:
    """Return the value, or raise ValueError if the coordinator would reject it."""
    if back_within_s is not None and not 0.0 <= back_within_s <= BACK_WITHIN_MAX_S:
        raise ValueError(
            f"back_within_s must be between 0 and {BACK_WITHIN_MAX_S:g}, got {back_within_s!r}"
        )
    return back_within_s


class GracefulShutdown:
    """Runs the shutdown steps within the executor's `leave_timeout_s`."""

    def __init__(
        self,
        profile: ExecutorProfile,
        components: Components,
        *,
        clock: Callable[[], float],
        timeout_s: float,
        has_overtime: bool,
        has_failed: asyncio.Event,
    ) -> None:
        self._profile: Final = profile
        self._components: Final = components
        self._clock: Final = clock
        self._timeout_s: Final = timeout_s
        self._overtime_s: Final = _OVERTIME_S if has_overtime else 0.0
        self._reported: Final[set[Shard]] = set()  # as unfinished
        self._has_failed: Final = has_failed

    async def run(self, back_within_s: float | None) -> None:
        """Announce the shutdown, stop all shards, and let the coordinator move or reserve them."""
        began_at = self._clock()
        if self._has_failed.is_set():
            await self.stop_all()
            return
        self._components.heartbeats.leave(back_within_s)
        self._components.runner.feed(Leaving())
        await self._stop_shards(began_at, expects_handoffs=back_within_s is None)
        if back_within_s is not None:
            await self._wait_for_reservation(began_at + min(_ANNOUNCE_TIMEOUT_S, self._timeout_s))

    async def stop_all(self) -> None:
        """Stop all shards without announcing it."""
        await self._stop_shards(self._clock(), expects_handoffs=False)

    async def _stop_shards(self, began_at: float, *, expects_handoffs: bool) -> None:
        runner, calm_s = self._components.runner, self._timeout_s * _HURRY_SHARE
        late_blocks_s = _LATE_BLOCKS_S if self._overtime_s else 0.0
        runner.waits.begin_exit(began_at, self._timeout_s, late_blocks_s)
        sparing_ends = Alarm(runner.stop_sparing)
        sparing_ends.set(_SPARED_S if self._overtime_s else NEVER)
        try:
            if expects_handoffs:
                await self._wait_for_handoffs(began_at + calm_s)
            ends_at = began_at + self._timeout_s + self._overtime_s
            runner.stop_all(ends_at)
            await self._wait_for_stops(began_at + calm_s)
            runner.stops.hurry(hung_after_s=calm_s)
            await self._wait_for_stops(began_at + self._timeout_s)
            await self._wait_for_working_stops(ends_at)
        finally:
            sparing_ends.set(NEVER)
            self._report_unsaved()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_REPORT_TIMEOUT_S):
                await self._components.acks.flush_failed_stops()
                await self._report_interruptions()
                if runner.state is LeaseState.CONNECTED and not self._has_failed.is_set():
                    await self._components.acks.flush_confirmations()

    async def _report_interruptions(self) -> None:
        runner, heartbeats = self._components.runner, self._components.heartbeats
        while heartbeats.has_unreported_interruptions and runner.state is LeaseState.CONNECTED:
            heartbeats.send_now()
            await self._next_change(_REPORT_TIMEOUT_S)

    async def _wait_for_handoffs(self, deadline: float) -> None:
        """Let the coordinator choose the stops for a while, unless it cannot."""
        runner, heartbeats = self._components.runner, self._components.heartbeats
        has_warmup, remaining = runner.reconciler.has_prepare, runner.live_count
        until = self._clock() + (_WARMUP_STALL_S if has_warmup else _HEAD_START_S)
        while (
            not runner.reconciler.is_empty
            and runner.state is LeaseState.CONNECTED
            and heartbeats.response.can_hand_off
        ):
            now = self._clock()
            if has_warmup and (runner.live_count < remaining or runner.pending_callbacks):
                remaining, until = runner.live_count, now + _WARMUP_STALL_S
            if (left_s := min(until, deadline) - now) <= 0.0:
                return
            if not await self._next_change(min(left_s, _HEAD_START_S)):
                heartbeats.send_now()  # the other executors may be leaving too

    async def _wait_for_stops(self, deadline: float) -> None:
        while self._components.runner.live_count and (now := self._clock()) < deadline:
            await self._next_change(deadline - now)

    async def _wait_for_working_stops(self, deadline: float) -> None:
        """Go on after the default timeout, until all the remaining stops have hung.

        If the process is killed meanwhile, the leader reports the shards that the last heartbeat
        listed as stopping. That list omits the hung ones, so they are reported here.
        """
        runner, now = self._components.runner, self._clock()
        if now >= deadline or not runner.stops.is_working(now):
            return
        _log.warning(
            "exit_waits_for_saves executor=%s shards=%d keys=%r hint=%s",
            self._profile.name,
            runner.live_count,
            [*runner.reconciler.running()][:_KEYS_PER_LOG_RECORD],
            "a kill would lose their state; raise max_concurrent_callbacks, or drain before exits",
        )
        while (now := self._clock()) < deadline and runner.stops.is_working(now):
            self._report_unfinished(runner.stops.hung(now))
            await self._next_change(min(deadline - now, _HUNG_CHECK_S))
        runner.stop_all(now)

    def _report_unsaved(self) -> None:
        runner, name = self._components.runner, self._profile.name
        unsaved = runner.abandon_stops()
        if runner.live_count:
            _log.error("shards_left_running executor=%s shards=%d", name, runner.live_count)
        for at in range(0, len(unsaved), _KEYS_PER_LOG_RECORD):
            _log.error(
                "shards_not_saved executor=%s keys=%r hint=%s",
                name,
                [shard.key for shard in unsaved[at : at + _KEYS_PER_LOG_RECORD]],
                "raise leave_timeout_s or max_concurrent_callbacks, and check that a task in a"
                " thread returns once shard.wait_for_stop() is true",
            )
        self._report_unfinished(unsaved)

    def _report_unfinished(self, shards: list[Shard]) -> None:
        runner = self._components.runner
        for shard in shards:
            if shard not in self._reported:
                self._reported.add(shard)
                reasons = (one.explain_unsaved(shard) for one in runner.participants)
                runner.report_failure(shard, "unfinished", next(filter(None, reasons), ""))

    async def _wait_for_reservation(self, deadline: float) -> None:
        """Wait until the coordinator has acknowledged `back_within_s`.

        Deregistering earlier would move the shards instead of reserving them.
        """
        acknowledged = self._components.heartbeats.leave_acknowledged
        while not (acknowledged.is_set() or self._has_failed.is_set()):
            if (left_s := deadline - self._clock()) <= 0.0:
                return
            await self._next_change(left_s)

    async def deregister(self) -> None:
        """Deregister. Stop the heartbeats first, or they would register the executor again."""
        if self._components.runner.live_count:
            return  # a shard still runs, so the coordinator must wait for the lease to expire
        incarnation = self._components.heartbeats.incarnation
        call = calls.deregister(self._profile.namespace, self._profile.name, incarnation)
        try:
            await self._components.connection.send(call, timeout_s=_DEREGISTER_TIMEOUT_S)
        except errors.ShardCoordinatorError as error:
            _log.warning("deregister_failed executor=%s error=%s", self._profile.name, error)
        else:
            if isinstance(self._components.lock, MachineLock):
                self._components.lock.erase()  # the siblings have nothing to report

    async def _next_change(self, timeout_s: float) -> bool:
        """Wait for the runner's next event, such as a renewal. Return False on timeout."""
        changed = self._components.runner.changed
        changed.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await changed.wait()
        return changed.is_set()
