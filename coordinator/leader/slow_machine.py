"""Passes leadership on when this node's machine no longer gives it the CPU time that it needs."""

import asyncio
import contextlib
import logging
import time
from typing import Final

from coordinator.consensus import ConsensusError
from coordinator.core.tracking.admission.slow_leader_machine import Starvation
from coordinator.leader.loop import LeaderLoop
from coordinator.runtime.ticker import Ticker
from coordinator.store.store import ReplicatedStore

log = logging.getLogger("coordinator.leader")

RETRY_S: Final = 5.0
"""The pause after a transfer. Writes wait during one, so failed ones must not follow each other."""


async def hand_over_when_starved(leader: LeaderLoop, store: ReplicatedStore) -> None:
    """Run until cancelled. The node must be the only one in its process."""
    loop, is_starved = asyncio.get_running_loop(), asyncio.Event()
    term, starvation = leader.term, Starvation(time.process_time(), loop.time())

    def observe(lag_s: float) -> None:
        nonlocal term, starvation
        if not leader.is_leading or len(store.consensus.membership.addresses) == 1:
            return
        if term != leader.term:
            term, starvation = leader.term, Starvation(time.process_time(), loop.time())
        if starvation.observe(lag_s, leader.heartbeat_wait_s, time.process_time(), loop.time()):
            is_starved.set()

    ticker = Ticker(observe)
    try:
        while await is_starved.wait():
            log.warning(
                "leader_starved cores=%.3f usual_cores=%.3f advice=%s",
                starvation.cores,
                starvation.usual_cores,
                "another node is asked to lead; check this machine's load, CPU limit and credits",
            )
            with contextlib.suppress(ConsensusError):
                await store.consensus.transfer_leadership()
            await asyncio.sleep(RETRY_S)
            is_starved.clear()
    finally:
        ticker.cancel()
