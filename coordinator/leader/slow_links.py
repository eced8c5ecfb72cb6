"""Passes leadership on when this node's links have become slow, and another node's have not."""

import asyncio
import contextlib
import logging
from typing import Final

from coordinator.consensus import ConsensusError, ConsensusNode
from coordinator.core.tracking.admission.slow_leader_links import SlowLinks
from coordinator.leader.loop import LeaderLoop
from coordinator.leader.slow_machine import RETRY_S
from coordinator.runtime.ticker import Ticker

log = logging.getLogger("coordinator.leader")

_SEARCH_PAUSE_S: Final = 1.0


class SlowLinkWatch:
    """Watches the leader's confirmations, from `start` until `stop`."""

    def __init__(self, leader: LeaderLoop, consensus: ConsensusNode) -> None:
        self._leader = leader
        self._consensus = consensus
        self._term: int | None = None
        self._links = SlowLinks(0.0)
        self._is_slow = False
        self._ticker: Ticker | None = None
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to watch."""
        self._ticker = Ticker(self._observe)

    async def stop(self) -> None:
        """Stop watching, and give up a transfer."""
        if self._ticker is not None:
            self._ticker.cancel()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def _observe(self, lag_s: float) -> None:
        if not self._leader.is_leading:
            self._is_slow = False
            return
        now, round_s = asyncio.get_running_loop().time(), self._consensus.confirmation_round_s
        if self._term != self._leader.term:
            self._term, self._links = self._leader.term, SlowLinks(now)
        self._is_slow = self._links.observe(lag_s, round_s, now)
        if self._is_slow and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(self._hand_over())

    async def _hand_over(self) -> None:
        successor = await self._consensus.find_fast_successor()
        if successor is None or not self._is_slow:
            await asyncio.sleep(_SEARCH_PAUSE_S)
            return
        log.warning(
            "leader_links_slow round_trip_s=%.3f to=%s advice=%s",
            self._consensus.confirmation_round_s,
            successor,
            "another node is asked to lead; check this machine's network",
        )
        with contextlib.suppress(ConsensusError):
            await self._consensus.transfer_leadership(successor)
        await asyncio.sleep(RETRY_S)
