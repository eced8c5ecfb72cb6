"""Transfer leadership to another member. Proposals wait meanwhile instead of failing."""

import asyncio
from collections.abc import Callable
from typing import Final

from coordinator.consensus.base.interface import NotLeader, TransferFailed
from coordinator.consensus.raft.followers import Followers
from coordinator.consensus.raft.member import RaftMember
from shard_coordinator._support.tasks import shielded

TRANSFER_TIMEOUT_S: Final = 2.0
"""Time limit for a transfer. It is generous: a transfer needs only one round trip and an immediate
election. The time that it waits for the disk and for slow links is added."""
OFFER_INTERVAL_S: Final = 0.3
"""Interval for resending the offer, which a broken link may have lost."""


class LeadershipTransfer:
    """Runs at most one leadership transfer at a time."""

    def __init__(
        self,
        raft: RaftMember,
        followers: Followers,
        schedule_step: Callable[[], None],
        monotonic: Callable[[], float],
    ) -> None:
        self._raft = raft
        self._followers = followers
        self._schedule_step = schedule_step
        self._monotonic = monotonic
        self._active: asyncio.Future[None] | None = None
        self._is_stopped = False

    def stop(self) -> None:
        """Abort the transfer and release waiting proposals."""
        self._is_stopped = True
        if self._active is not None and not self._active.done():
            self._active.set_result(None)

    @property
    def is_active(self) -> bool:
        """Whether proposals have to wait."""
        return self._active is not None

    async def wait(self) -> None:
        """Wait until no transfer is in progress."""
        while self._active is not None and not self._active.done():
            await shielded(self._active)

    def plan(self, requested: str | None) -> str:
        """Return the node that `run` would choose. Raises NotLeader or TransferFailed."""
        raft = self._raft
        if not raft.engine.is_leader:
            raise NotLeader(raft.leader)
        if self._active is not None:
            raise TransferFailed("another transfer is in progress")
        target = requested or self._most_caught_up()
        if target is None or target not in raft.links:
            raise TransferFailed(f"{target or 'the target peer'} is not connected")
        if target not in raft.quorum.voters:
            raise TransferFailed(f"{target} does not vote yet")
        return target

    async def run(self, requested: str | None) -> str:
        """Transfer leadership to `requested`, by default the most up-to-date peer.

        Returns the new leader. Raises NotLeader or TransferFailed.
        """
        target = self.plan(requested)
        self._active = asyncio.get_running_loop().create_future()
        try:
            await self._offer(target)
        finally:
            if not self._active.done():
                self._active.set_result(None)
            self._active = None
        return target

    async def _offer(self, target: str) -> None:
        raft = self._raft
        term = raft.engine.term
        began_s, repeat_s = self._monotonic(), 0.0
        round_s = min(raft.probe.round_s(began_s), TRANSFER_TIMEOUT_S)
        while raft.leader != target:
            if self._is_stopped:
                raise TransferFailed("the node stopped")
            now = self._monotonic()
            # The target first syncs the last entries, and then its vote.
            timeout_s = TRANSFER_TIMEOUT_S + 2 * (raft.sync_wait_s + round_s)
            if now - began_s >= timeout_s:
                raise TransferFailed(f"{target} did not take over in {timeout_s:.1f} s")
            if now >= repeat_s and raft.offer_leadership(target):
                repeat_s = now + OFFER_INTERVAL_S
            if raft.engine.term > term and raft.leader not in (None, target):
                raise TransferFailed(f"{raft.leader} became leader instead")
            self._schedule_step()
            await asyncio.sleep(0.005)

    def _most_caught_up(self) -> str | None:
        """Return the voter with the most entries, and among equals the one that lagged least.

        Writes are rare, so a follower with a slow link usually has every entry too. An outvoted
        voter comes last, because it would only pass the leadership on.
        """
        raft = self._raft

        def rank(peer: str) -> tuple[bool, int, float, str]:
            last_index = raft.engine.match_index.get(raft.members[peer], 0)
            lag_s = self._followers.record_of(peer).lag_s(raft.now)
            return peer not in raft.outvoted_peers, last_index, -lag_s, peer

        connected = raft.links & raft.quorum.voters
        candidates = [peer for peer in connected if not raft.peer_is_quarantined(peer)]
        return max(candidates, key=rank, default=None)
