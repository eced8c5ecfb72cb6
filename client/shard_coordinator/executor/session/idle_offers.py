"""Offers the places of idle shards to the leader, and frees those that other shards need.

It runs if the executor has a limit on its shards, and they may end early. The leader holds each
offer for a moment, so that a new key need not wait for the next heartbeat.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Final

from shard_coordinator import errors
from shard_coordinator.executor.session.heartbeats import HeartbeatSender
from shard_coordinator.executor.session.profile import ExecutorProfile
from shard_coordinator.executor.session.retirement import SHARDS_PER_S, RetirementReporter
from shard_coordinator.executor.shards.runner import ShardRunner
from shard_coordinator.network import calls
from shard_coordinator.network.connection import Connection, decoded_answer
from shard_coordinator.ownership.lease import LeaseState
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.wire.protocol import IdleOffer

_log: Final = logging.getLogger(__name__)

_OFFERED_MAX: Final = 100  # in one request
_TIMEOUT_S: Final = 4.0  # the leader responds within 2 s
_RETRY_S: Final = 0.5
_POLL_S: Final = 0.05  # between offers, so that the keys that arrive meanwhile share one report


class IdleOffers:
    """One executor's offers."""

    def __init__(
        self,
        profile: ExecutorProfile,
        connection: Connection,
        runner: ShardRunner,
        *,
        heartbeats: HeartbeatSender,
        retirements: RetirementReporter,
        clock: Callable[[], float],
    ) -> None:
        self._profile: Final = profile
        self._connection: Final = connection
        self._runner: Final = runner
        self._heartbeats: Final = heartbeats
        self._retirements: Final = retirements
        self._clock: Final = clock
        # The idle shards of the last search, least recently used first, with the time of that use.
        self._idle: deque[tuple[Shard, float]] = deque()
        self._search_at = -math.inf
        self._has_advised = False

    async def run(self) -> None:
        """Make offers until cancelled."""
        has_offered = False
        while True:
            if not self._is_wanted:
                self._idle.clear()
                self._advise()
                await asyncio.sleep(self._heartbeats.interval_s)
                continue
            self._update()
            # The leader takes few shards at once, so it must not choose one that cannot stop now.
            can_stop = self._retirements.next_batch(s for s, _ in islice(self._idle, _OFFERED_MAX))
            if can_stop or (has_offered and not self._idle):  # an empty offer withdraws the last
                has_offered = bool(self._idle)
                await self._offer()
            else:
                await asyncio.sleep(_POLL_S)

    @property
    def _is_wanted(self) -> bool:
        is_allowed = self._retirements.may_give_up_places
        is_connected = self._runner.state is LeaseState.CONNECTED
        return is_allowed and is_connected and self._heartbeats.response.wants_idle_offers

    def _advise(self) -> None:
        """Name the option once, if shards wait for places that it could free."""
        response = self._heartbeats.response
        is_full = response.wants_idle_offers and response.needs_room
        if self._has_advised or self._retirements.may_give_up_places or not is_full:
            return
        if not all(shard.activity.is_kept() for shard in self._runner.lookups.started()):
            self._has_advised = True
            _log.warning(
                "shards_wait_for_room namespace=%s hint=%s",
                self._profile.namespace,
                "max_shards is reached; pass `min_idle_s` if unused keys may end to make room",
            )

    def _update(self) -> None:
        """Search again if that is due, and drop the first shards until one still may end."""
        now = self._clock()
        if now >= self._search_at:  # it visits every shard, so a large executor searches less often
            self._search_at = now + self._runner.live_count / SHARDS_PER_S
            self._idle = deque(self._retirements.idle_shards(math.inf, is_room_short=True))
        while self._idle and not self._may_end(*self._idle[0]):
            self._idle.popleft()

    def _may_end(self, shard: Shard, used_at: float) -> bool:
        return shard.activity.used_at == used_at and self._retirements.may_end_early(shard)

    async def _offer(self) -> None:
        now, first = self._clock(), islice(self._idle, _OFFERED_MAX)
        idle_s = [round(now - at, 3) for shard, at in first if shard.activity.used_at == at]
        offer = IdleOffer(self._heartbeats.incarnation, len(self._idle), idle_s)
        call = calls.offer_idle(self._profile.namespace, self._profile.name, offer)
        try:
            response = await self._connection.once(call, timeout_s=_TIMEOUT_S)
            count = decoded_answer(call, response).end
        except errors.ShardCoordinatorError as error:
            _log.debug("idle_offer_failed executor=%s error=%s", self._profile.name, error)
            await asyncio.sleep(_RETRY_S)
            return
        self._update()
        shards = (shard for shard, used_at in self._idle if self._may_end(shard, used_at))
        were_refused = count and await self._retirements.end_early(shards, count)
        if not were_refused:  # otherwise the waiting keys still need their places
            await asyncio.sleep(_POLL_S)
