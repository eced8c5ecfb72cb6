"""Offers the places of idle shards to the leader, and frees those that other shards need.

It runs if the executor has a limit on its shards, and they may end early. The leader holds each
offer for a moment, so that a new key need not wait for the next heartbeat.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable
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
_POLL_S: Final = 0.05  # while no shard is idle, or none can stop at once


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
            shards = self._idle_shards()
            if shards or has_offered:  # an empty offer withdraws the last one
                has_offered = bool(shards)
                await self._offer(shards)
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
        if not all(shard.activity.is_kept() for shard in self._runner.started()):
            self._has_advised = True
            _log.warning(
                "shards_wait_for_room namespace=%s hint=%s",
                self._profile.namespace,
                "max_shards is reached; pass `min_idle_s` if unused keys may end to make room",
            )

    def _idle_shards(self) -> list[Shard]:
        """Return the least recently used ones that still may end, as many as fit in an offer."""
        now, retirements = self._clock(), self._retirements
        if now >= self._search_at:  # it visits every shard, so a large executor searches less often
            self._search_at = now + self._runner.live_count / SHARDS_PER_S
            self._idle = deque(retirements.idle_shards(math.inf, is_room_short=True))
        first: list[tuple[Shard, float]] = []
        while self._idle and len(first) < _OFFERED_MAX:
            shard, used_at = self._idle.popleft()
            if shard.activity.used_at == used_at and retirements.may_end_early(shard):
                first.append((shard, used_at))
        self._idle.extendleft(reversed(first))
        return [shard for shard, _ in first]

    async def _offer(self, shards: list[Shard]) -> None:
        idle_s = [round(shard.activity.idle_s, 3) for shard in shards]
        offer = IdleOffer(self._heartbeats.incarnation, len(self._idle), idle_s)
        call = calls.offer_idle(self._profile.namespace, self._profile.name, offer)
        try:
            response = await self._connection.once(call, timeout_s=_TIMEOUT_S)
            count = decoded_answer(call, response).end
        except errors.ShardCoordinatorError as error:
            _log.debug("idle_offer_failed executor=%s error=%s", self._profile.name, error)
            await asyncio.sleep(_RETRY_S)
            return
        if not (count and await self._retirements.end_early(self._idle_shards(), count)):
            await asyncio.sleep(_POLL_S)
