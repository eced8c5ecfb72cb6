"""A starved leader's verdict leads to a transfer between real nodes."""

import asyncio

from coordinator.core.tracking.admission.slow_leader_machine import Starvation
from coordinator.leader.slow_machine import hand_over_when_starved
from tests.api.nodes import cluster_settings, running_nodes
from tests.waiting import until


async def test_a_starved_leader_hands_over_and_says_why(monkeypatch, caplog):
    monkeypatch.setattr(Starvation, "observe", lambda *_: True)
    async with running_nodes(*cluster_settings(count=3)) as nodes:
        await until(lambda: all(node.store.state.cluster_id for node in nodes))
        (slow,) = [node for node in nodes if node.leader.is_leading]
        watching = asyncio.create_task(hand_over_when_starved(slow.leader, slow.store))
        try:
            await until(lambda: any(node.leader.is_leading for node in nodes if node is not slow))
        finally:
            watching.cancel()
        assert "leader_starved" in caplog.text
