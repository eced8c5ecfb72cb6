"""What a node logs while it cannot connect to a peer. The tests run on virtual time."""

import asyncio
import contextlib
import logging
import random
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.consensus.transport.connection import LinkPolicy
from coordinator.consensus.transport.dialler import WARN_AFTER_S, Dialler


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("linked_for_s", [0, 60], ids=["never linked", "link lost"])
async def test_an_unreachable_peer_causes_a_warning_only_after_a_while(linked_for_s):
    loop = asyncio.get_running_loop()
    node = Mock(policy=LinkPolicy(redial_min_s=0.5, redial_max_s=0.5))
    node.loop.time = loop.time
    node.loop.create_connection = AsyncMock(side_effect=ConnectionRefusedError)
    peers = Mock(own_name="n2")
    peers.members.addresses = {"n1": "127.0.0.1:1", "n2": "127.0.0.1:2"}
    peers.addresses.lookup = peers.addresses.alternative = peers.members.addresses.get

    async def lose_link():
        await asyncio.sleep(linked_for_s)
        links.clear()

    links = {"n1": Mock(closed=asyncio.create_task(lose_link()))} if linked_for_s else {}
    unlinked_at = loop.time() + linked_for_s
    first_logged_after_s = {}
    node.warn = lambda _event, _peer, _reason, level: first_logged_after_s.setdefault(
        level, loop.time() - unlinked_at
    )

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(linked_for_s + 2 * WARN_AFTER_S):
            await Dialler("n1", node, peers, links, random.Random(0)).run()

    expected = {logging.INFO: 0, logging.WARNING: WARN_AFTER_S}
    assert first_logged_after_s == pytest.approx(expected, abs=1)
