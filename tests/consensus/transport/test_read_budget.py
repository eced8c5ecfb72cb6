"""A link (a connection between two nodes) reads only a limited amount in one turn.

A turn is one iteration of the event loop. When the budget is used up, the link pauses its socket
and continues in the next turn, so that other links get their share.
"""

import asyncio
from unittest.mock import Mock

from coordinator.consensus.base.codec import FRAME_HEADER_BYTES, pack
from coordinator.consensus.transport.connection import (
    FRAME_COST_BYTES,
    READ_BUDGET_BYTES,
    Link,
    LinkPolicy,
)
from tests.fuzz.corpus import length_prefixed


class FakeTransport:
    """A transport that records whether reading is paused."""

    def __init__(self):
        self.is_reading = True

    def pause_reading(self):
        self.is_reading = False

    def resume_reading(self):
        self.is_reading = True

    def is_closing(self):
        return False


def open_link():
    """Return an open link, its transport and the messages that it delivered."""
    delivered = []
    pool = Mock(loop=asyncio.get_running_loop(), policy=LinkPolicy())
    pool.deliver = lambda _link, message: delivered.append(message)
    pool.create_session.return_value = None  # no TLS
    link = Link(pool, dialled=None)  # an incoming connection
    link.transport, link.is_up = FakeTransport(), True
    return link, link.transport, delivered


PING = length_prefixed(pack({"type": "ping"}))
# A frame costs a fixed amount plus its size without the prefix. The frame that exceeds the
# budget is still delivered, hence the + 1.
PINGS_PER_TURN = READ_BUDGET_BYTES // (FRAME_COST_BYTES + len(PING) - FRAME_HEADER_BYTES) + 1


async def test_a_busy_link_yields_to_others_and_loses_no_messages():
    link, socket, delivered = open_link()
    link.data_received(PING * (2 * PINGS_PER_TURN + 1))
    assert len(delivered) == PINGS_PER_TURN
    assert not socket.is_reading
    link.data_received(PING)  # it was on its way when the reading was paused
    assert len(delivered) == PINGS_PER_TURN
    await asyncio.sleep(0)  # the next turn
    assert len(delivered) == 2 * PINGS_PER_TURN
    assert not socket.is_reading
    await asyncio.sleep(0)  # the next turn
    assert len(delivered) == 2 * PINGS_PER_TURN + 2
    assert socket.is_reading


async def test_a_large_message_ends_the_turn_of_its_link():
    link, socket, delivered = open_link()
    append = {"type": "append_entries", "term": 1, "commit_index": 1}
    # An entry is (command, log index, term).
    large = length_prefixed(pack({**append, "entries": [(b"x" * READ_BUDGET_BYTES, 1, 1)]}))
    link.data_received(large + PING)
    assert len(delivered) == 1
    assert not socket.is_reading
    await asyncio.sleep(0)  # the next turn
    assert len(delivered) == 2
    assert socket.is_reading


async def test_a_link_closed_while_paused_stays_closed():
    link, socket, delivered = open_link()
    link.data_received(PING * (PINGS_PER_TURN + 1))
    link.transport = None  # as when it is closed
    await asyncio.sleep(0)  # the next turn
    assert not socket.is_reading
    assert len(delivered) == PINGS_PER_TURN
