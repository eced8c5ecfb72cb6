"""Offers the places of idle shards to the leader, and frees those that other shards need.

It runs if the executor has both a limit on its shards and an idle timeout. The leader holds each
offer for a moment, so that a new key need not wait for the next heartbeat.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from typing import Final

from shard_coordinator import errors
from shard_coordinator.executor.session.heartbeats import HeartbeatSender
from shard_coordinator.executor.session.profile import ExecutorProfile
from shard_coordinator.executor.session.retirement import (
    SHARDS_PER_S,
    SHORT_IDLE_S,
    RetirementReporter,
)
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
        self._idle: dict[Shard, float] = {}
        self._search_at = -math.inf

    async def run(self) -> None:
        """Make offers until cancelled."""
        has_offered = False
        while True:
            if not self._is_wanted:
                self._idle.clear()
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
        has_timeout = bool(self._runner.idle_ttl_s)
        is_connected = self._runner.state is LeaseState.CONNECTED
        return has_timeout and is_connected and self._heartbeats.response.wants_idle_offers

    def _idle_shards(self) -> list[Shard]:
        now, may_end = self._clock(), self._retirements.may_end_early
        if now >= self._search_at:  # it visits every shard, so a large executor searches less often
            self._search_at = now + self._runner.live_count / SHARDS_PER_S
            uses = [(shard, shard.activity.used_at) for shard in self._runner.started()]
            uses.sort(key=lambda use: use[1])
            self._idle = {s: at for s, at in uses if at <= now - SHORT_IDLE_S and may_end(s)}
        return [
            shard
            for shard, used_at in self._idle.items()
            if shard.activity.used_at == used_at and shard.may_act() and may_end(shard)
        ]

    async def _offer(self, shards: list[Shard]) -> None:
        idle_s = [round(shard.activity.idle_s, 3) for shard in shards[:_OFFERED_MAX]]
        offer = IdleOffer(self._heartbeats.incarnation, len(shards), idle_s)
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
