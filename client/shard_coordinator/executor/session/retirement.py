"""The background task that reports idle and finished shards, so that the coordinator retires them.

A shard stops admitting requests before it is reported. The coordinator then asks for its release as
in a handoff, or answers that the shard is kept. Callers wait from the report on, so a shard is
reported only when its stop can begin at once.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Iterable, Mapping
from itertools import chain, filterfalse
from operator import itemgetter
from typing import Final, NamedTuple

from shard_coordinator import errors
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator.executor.session.profile import ExecutorProfile
from shard_coordinator.executor.shards.runner import ShardRunner
from shard_coordinator.network import calls
from shard_coordinator.network.connection import Connection, decoded_answer
from shard_coordinator.ownership.blocks import Block
from shard_coordinator.ownership.lease import LeaseState
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.wire.protocol import Acks, EpochRef, FinishRef

_log: Final = logging.getLogger("shard_coordinator.assignments")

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
# When room is short, a shard must have been unused for this long: a request may be on its way.
SHORT_IDLE_S: Final = 0.5
SHARDS_PER_S: Final = 10_000  # a sweep visits every shard, so large executors make room less often
_EARLY_LOG_S: Final = 60.0  # between log lines about shards that end early


class Exemptions(NamedTuple):
    """The reported shards that the coordinator does not end."""

    kept: frozenset[str] = frozenset()
    pinned: frozenset[str] = frozenset()
    """The finished ones among those that would end without their pin."""


class RetirementReporter:
    """Reports an executor's idle and finished shards in batches."""

    def __init__(
        self,
        profile: ExecutorProfile,
        connection: Connection,
        runner: ShardRunner,
        *,
        incarnation: Callable[[], str],
        min_idle_s: float | None,
        clock: Callable[[], float],
    ) -> None:
        self._profile: Final = profile
        self._connection: Final = connection
        self._runner: Final = runner
        self._lookups: Final = runner.lookups
        self._incarnation: Final = incarnation
        self._has_min_idle: Final = min_idle_s is not None
        self.min_idle_s: Final = max(min_idle_s or 0.0, SHORT_IDLE_S)
        self._clock: Final = clock
        self._finished: dict[Shard, float] = {}  # the time of each shard's next report
        # Found by the last sweep and not reported yet, with how long each must have been unused.
        self._idle: dict[Shard, float] = {}
        self._early: set[Shard] = set()  # those of them whose timeout has not passed
        self._early_total = 0
        self._early_log: Final = LogThrottle(_EARLY_LOG_S)
        self._keep: int | None = None  # how many shards the next sweep leaves, at most
        # Shards that the coordinator refused to end. They are not reported early again, because
        # each report makes their requests wait.
        self._refused: set[Shard] = set()
        # Shards that would have made room, but had changes to save. The save counts as a use, so
        # they go first once they are idle again. Otherwise all others would be saved before them.
        self._saved_first: dict[Shard, None] = {}
        # When a timeout last began to save each shard. It does so once after each use, because a
        # background task may always have new changes. If that save fails, it keeps the shard.
        self._flushed_at: dict[Shard, float] = {}
        self._reported: dict[Shard, float] = {}  # until when each release is expected
        self._swept_at = -math.inf
        self._has_explained_held_value = False

    async def run(self) -> None:
        """Report shards until cancelled."""
        while True:
            self._runner.retirement_due.clear()
            await self._report_finished()
            await self._report_unused()
            if ttl_s := self.ttl_s:
                await self._report_idle(ttl_s)
            await self._wait()

    @property
    def ttl_s(self) -> float | None:
        """The idle timeout, which is infinite with `min_idle_s` alone. None without either."""
        return self._runner.idle_ttl_s or (math.inf if self._has_min_idle else None)

    @property
    def may_give_up_places(self) -> bool:
        """Whether idle shards may end for others at the limit on their number."""
        is_state_stored = any(one.stores_all_state for one in self._runner.participants)
        return self._has_min_idle or (is_state_stored and bool(self._runner.idle_ttl_s))

    @property
    def ends_idle_shards(self) -> bool:
        """Whether a timeout ends them, or a store does."""
        participants = self._runner.participants
        by_web_worker = any(one.stores_all_state for one in participants)
        return bool(self.ttl_s) or by_web_worker or participants.has_store_that_ends_shards

    def make_room(self, keep: int) -> None:
        """End the least recently used shards beyond this number, if idle shards may end."""
        is_due = self._clock() >= self._swept_at + self._runner.live_count / SHARDS_PER_S
        if self.ttl_s and is_due:
            self._keep = keep
            self._runner.retirement_due.set()

    def idle_shards(self, ttl_s: float, *, is_room_short: bool) -> list[tuple[Shard, float]]:
        """Return the idle shards that no list keeps, least recently used first, with that time.

        If room is short, `min_idle_s` is long enough, except for a shard that was refused.
        """
        now, least_s = self._clock(), self.min_idle_s if is_room_short else math.inf
        uses = [
            (shard, used_at)
            for shard in self._lookups.started()
            if (
                (
                    now - (used_at := shard.activity.used_at) >= least_s
                    and shard not in self._refused
                )
                or shard.activity.timeout_idle_s >= ttl_s
            )
            and not self._must_stay(shard)
        ]
        return sorted(uses, key=itemgetter(1))

    def may_end_early(self, shard: Shard) -> bool:
        """Whether the shard is idle and open, and neither a list nor the coordinator keeps it."""
        activity = shard.activity
        is_idle = activity.idle_s >= self.min_idle_s and shard.may_act()
        is_open = not (shard in self._refused or activity.is_closed)
        return is_idle and is_open and not self._must_stay(shard)

    def _must_stay(self, shard: Shard) -> bool:
        """Whether the shard is needed, although it has not been used.

        The delay before a task's restart can exceed the idle timeout. If the shard ended then, the
        work that has failed would stay in its stored state until some caller asks for the key.
        """
        is_needed = shard.activity.is_kept() or shard.activity.blocks.awaits_retry
        return is_needed or not self._runner.ends.wakes.may_end(shard)

    async def end_early(self, shards: Iterable[Shard], count: int) -> bool:
        """End up to `count` of these idle shards, in order. Return whether some were refused."""
        self._saved_first = dict.fromkeys(filter(self._lookups.holds, self._saved_first))
        others = filterfalse(self._saved_first.__contains__, shards)
        candidates = chain(filter(self.may_end_early, self._saved_first), others)
        batch: dict[Shard, float] = {}
        for shard in self.next_batch(candidates):
            if len(batch) == count:
                break
            if _save_changes(shard):
                self._saved_first[shard] = None
            else:
                batch[shard] = self.min_idle_s
        kept = await self._end_idle(batch, is_early=True)
        self._refused.update(kept or ())
        return bool(kept)

    async def end_unused(
        self, shards: list[Shard], idle_s: float, *, only_new: bool
    ) -> list[Shard]:
        """End the next of these idle shards, or only those in their first assignment.

        Return those that stay.
        """
        if only_new and (restarted := [s for s in shards if self._runner.may_be_restart(s.epoch)]):
            return restarted
        if staying := [shard for shard in shards if self._must_stay(shard)]:
            return staying
        batch = dict.fromkeys(self.next_batch(shards), idle_s)
        return await self._end_idle(batch, only_new=only_new) or []

    def _sweep_at(self, ttl_s: float) -> float:
        if self._keep is not None:
            return -math.inf
        return self._swept_at + min(max(ttl_s / 8, _SWEEP_MIN_S), _SWEEP_MAX_S)

    async def _wait(self) -> None:
        if self._finished or self._runner.ends.unused or (self._idle and self.ttl_s):
            await asyncio.sleep(_POLL_S)
            return
        ttl_s = self.ttl_s
        wait_s = max(_POLL_S, self._sweep_at(ttl_s) - self._clock()) if ttl_s else None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self._runner.retirement_due.wait()

    async def _report_finished(self) -> None:
        while self._runner.finished:
            self._finished[self._runner.finished.popleft()] = -math.inf
        now = self._clock()
        holds = self._lookups.holds
        self._finished = {shard: at for shard, at in self._finished.items() if holds(shard)}
        due = [shard for shard, at in self._finished.items() if at <= now and self._is_done(shard)]
        batch = self.next_batch(sorted(due, key=lambda shard: shard.activity.idle_s))
        ends = self._runner.ends
        refs = [FinishRef(shard.key, shard.epoch, ends.note_finish(shard)) for shard in batch]
        answer = await self._send(batch, Acks(self._incarnation(), finished=refs))
        for shard in batch:
            self._finished[shard] = self._clock() + (_RETRY_S if answer is None else RELEASE_WAIT_S)
            if answer is not None and shard.key in answer.kept:
                del self._finished[shard]
                ends.withdraw_report(shard)
                self._resume(shard, is_pinned=shard.key in answer.pinned)
            elif answer is not None:
                self._runner.confirm_finish(shard)

    async def _report_unused(self) -> None:
        unused = self._runner.ends.unused
        while batch := self.next_batch(unused):
            for shard in batch:
                del unused[shard]
            idle_s = {shard: SHORT_IDLE_S for shard in batch if shard not in self._refused}
            if kept := await self._end_idle(idle_s):
                self._refused = {*filter(self._lookups.holds, self._refused), *kept}

    def _is_done(self, shard: Shard) -> bool:
        """Whether a finished shard has started, and its requests have ended or had their time."""
        activity = shard.activity
        is_removed = activity.finish.was_unlisted and shard.may_act()  # its start may never return
        if activity.finish.at is None or not (is_removed or self._lookups.is_started(shard)):
            return False
        grace_s = FINISH_GRACE_S if activity.awaited_requests() else 0.0
        return self._clock() >= activity.finish.at + grace_s

    def _resume(self, shard: Shard, *, is_pinned: bool) -> None:
        _log.warning(
            "shard_not_finished namespace=%s shard=%r hint=%s",
            self._profile.namespace,
            shard.key,
            "it keeps running: it is pinned, its namespace is fixed, or a node is too old",
        )
        self._runner.refuse_finish(shard, is_pinned=is_pinned)

    def _sweep(self, ttl_s: float) -> None:
        keep, self._keep, self._swept_at = self._keep, None, self._clock()
        self._refused = set(filter(self._lookups.holds, self._refused))
        self._flushed_at = {s: at for s, at in self._flushed_at.items() if self._lookups.holds(s)}
        self._explain_held_value(ttl_s)
        excess = 0 if keep is None else len(self._lookups.granted()) - keep
        idle = self.idle_shards(ttl_s, is_room_short=excess > 0)
        now = self._clock()
        self._idle = {
            shard: ttl_s if is_due else now - used_at
            for place, (shard, used_at) in enumerate(idle)
            if (is_due := shard.activity.timeout_idle_s >= ttl_s) or place < excess
        }
        self._early = {shard for shard, idle_s in self._idle.items() if idle_s < ttl_s}

    def _explain_held_value(self, ttl_s: float) -> None:
        """Warn once if only a `Stored.use` that its own code holds keeps a shard from its end."""
        for shard in () if self._has_explained_held_value else self._lookups.in_use():
            activity = shard.activity
            if self._clock() - activity.changed_at < ttl_s or activity.is_kept():
                continue
            if all(map(_is_held_value, activity.requests())):
                self._has_explained_held_value = True
                _log.warning(
                    "held_value_prevents_idle_end namespace=%s shard=%r hint=%s",
                    self._profile.namespace,
                    shard.key,
                    "an open `Stored.use` block is a use; pass the store as `state` instead",
                )
                return

    async def _report_idle(self, ttl_s: float) -> None:
        if self._clock() >= self._sweep_at(ttl_s):
            self._sweep(ttl_s)
        while candidates := self.next_batch(self._idle):
            is_early = candidates[0] in self._early  # a report has shards of only one kind
            candidates = [shard for shard in candidates if (shard in self._early) == is_early]
            idle_s = {shard: self._idle.pop(shard) for shard in candidates}
            must_save = _save_changes if is_early else self._save_once
            saved = {shard: s for shard, s in idle_s.items() if not must_save(shard)}
            if (kept := await self._end_idle(saved, is_early=is_early)) is None:
                self._idle.clear()
            self._refused.update(kept or ())

    def _save_once(self, shard: Shard) -> bool:
        """Like `_save_changes`, unless a timeout has done that since the shard's last use."""
        now = self._clock()
        if now - self._flushed_at.get(shard, -math.inf) <= shard.activity.timeout_idle_s:
            return False
        if has_changes := _save_changes(shard):
            self._flushed_at[shard] = now
        return has_changes

    async def _end_idle(
        self, idle_s: Mapping[Shard, float], *, is_early: bool = False, only_new: bool = False
    ) -> list[Shard] | None:
        """Report the shards that are still unused for so long. Return the kept ones, or None."""
        batch = [
            shard
            for shard, least_s in idle_s.items()
            if shard.may_act()
            and not self._must_stay(shard)
            and shard.activity.close_if_idle(least_s, RELEASE_WAIT_S, is_early=is_early)
        ]
        refs = [EpochRef(shard.key, shard.epoch) for shard in batch]
        acks = self._idle_report(refs, is_early=is_early, only_new=only_new)
        if acks.confirms_ends:
            self._runner.ends.note_report(batch)
        answer = await self._send(batch, acks)
        kept = None if answer is None else answer.kept
        for shard in batch:
            if kept is None:
                shard.activity.reopen()
            elif shard.key in kept:
                self._runner.ends.withdraw_report(shard)
                shard.activity.touch()  # report it again after another TTL
                shard.activity.reopen()
        if kept is None:
            return None
        if is_early:
            self._log_early_ends(sum(shard.key not in kept for shard in batch))
        return [shard for shard in batch if shard.key in kept]

    def _log_early_ends(self, count: int) -> None:
        self._early_total += count
        if count and self._early_log.allows(self._clock()):
            _log.warning(
                "shards_ended_early namespace=%s total=%d hint=%s",
                self._profile.namespace,
                self._early_total,
                "max_shards or memory_limit leaves no room, so the least recently used keys end",
            )

    def next_batch(self, shards: Iterable[Shard]) -> list[Shard]:
        """Return those shards whose stop could begin at once."""
        now = self._clock()
        self._reported = {s: at for s, at in self._reported.items() if now < at and s.may_act()}
        if self._runner.state is not LeaseState.CONNECTED:
            return []
        return self._runner.stops.with_room(shards, self._reported, now)[:BATCH_MAX]

    async def _send(self, batch: list[Shard], acks: Acks) -> Exemptions | None:
        if not batch:
            return Exemptions()
        if (answer := await self._request(acks)) is not None:
            until = self._clock() + RELEASE_WAIT_S
            self._reported |= {shard: until for shard in batch if shard.key not in answer.kept}
        return answer

    def _idle_report(self, refs: list[EpochRef], *, is_early: bool, only_new: bool) -> Acks:
        return Acks(
            self._incarnation(),
            idle=refs,
            is_early=is_early,
            only_new=only_new,
            confirms_ends=self._runner.ends.wakes.are_accepted,
        )

    async def request_finish(self, refs: list[FinishRef]) -> Exemptions | None:
        """Retire shards that have not started. Return those that stay, or None after a failure."""
        return await self._request(Acks(self._incarnation(), finished=refs))

    async def _request(self, acks: Acks) -> Exemptions | None:
        """Report shards. Return those that stay, or None if a retry may succeed."""
        call = calls.acks(self._profile.namespace, self._profile.name, acks)
        try:
            response = await self._connection.once(call, timeout_s=_TIMEOUT_S)
            answer = decoded_answer(call, response)
            return Exemptions(frozenset(answer.kept), frozenset(answer.pinned))
        except (errors.Invalid, errors.Conflict) as error:
            _log.warning("acks_refused executor=%s error=%s", self._profile.name, error)
            return Exemptions(frozenset(ref.key for ref in acks.idle or acks.finished))
        except errors.ShardCoordinatorError as error:
            _log.info("acks_failed executor=%s error=%s", self._profile.name, error)
            return None


def _is_held_value(use: object) -> bool:
    return isinstance(use, Block) and use.may_last


def _save_changes(shard: Shard) -> bool:
    """Begin to save the changes of the shard's stores. Return whether it has any.

    Its stop would save them too, but gives up after some time, and nothing forces that stop.
    """
    has_changes = [flush() for flush in list(shard.activity.flushes.values())]
    return any(has_changes)
