"""Streams between two multiplexers, with the delivery of messages controlled by the test.

A `Multiplexer` carries many byte streams over the one connection (link) between two nodes, next to
the Raft messages. Each stream, and the link as a whole, has a window: a limit on unacknowledged
bytes. A frame is (stream number, kind, value).

`pair.open` returns the client's end of a new stream, and `pair.accepted` lists the server's ends.
Nothing arrives before `pair.deliver`; until then, the client's messages wait in `pair.out`.
"""

import asyncio
import random

import pytest

from coordinator.consensus.base.codec import Malformed, decode_message
from coordinator.consensus.transport import streams
from coordinator.consensus.transport.streams import (
    ACK,
    DATA,
    LINK_WINDOW_BYTES,
    STREAM_WINDOW_BYTES,
    Multiplexer,
)

LARGE = random.Random(1).randbytes(2 << 20)


class FakeLink(list):
    """A list of the messages that were written and not yet delivered."""

    transport = None
    is_up = True
    is_outbound = False
    write = list.extend


class StreamEnd(asyncio.Protocol):
    """A protocol that records what happens to its stream."""

    received = b""
    lost = "open"  # then None after a clean close, or the exception
    is_paused = False

    def connection_made(self, transport):
        self.stream = transport

    def data_received(self, data):
        if data == b"raise":
            raise ValueError
        self.received += data

    def connection_lost(self, exc):
        self.lost = exc

    def pause_writing(self):
        self.is_paused = True

    def resume_writing(self):
        self.is_paused = False


class Pair:
    """A client and a server multiplexer, joined by links that deliver on request."""

    def __init__(self):
        self.out, self.back, self.accepted = FakeLink(), FakeLink(), []
        self.out.is_outbound = True
        self.client = Multiplexer(self.out, {})
        self.server = Multiplexer(self.back, {"test": self._accept})

    def _accept(self):
        self.accepted.append(StreamEnd())
        return self.accepted[-1]

    def open(self, data=b"", service="test"):
        """Open a stream from the client, write `data`, and return the client's end."""
        end = StreamEnd()
        self.client.open(service, end).write(data)
        return end

    async def deliver(self, turns=50):
        for _ in range(turns):
            await asyncio.sleep(0)
            for wire, receiver in ((self.out, self.server), (self.back, self.client)):
                while wire:
                    receiver.receive(decode_message(wire.pop(0)))


@pytest.fixture
async def pair():
    return Pair()


async def test_close_delivers_the_queued_bytes_first(pair):
    pair.open(LARGE).stream.close()
    await pair.deliver()
    assert (pair.accepted[0].received == LARGE, pair.accepted[0].lost) == (True, None)
    assert pair.client.streams == pair.server.streams == {}


async def test_writes_of_one_iteration_share_a_message(pair):
    for _ in range(50):
        pair.open(b"x")
    await asyncio.sleep(0)
    assert len(pair.out) == 1


async def test_bulk_data_delays_raft_and_urgent_streams_by_one_window_at_most(pair):
    for _ in range(100):
        pair.open(LARGE)
    await asyncio.sleep(0.01)
    # Of 200 MiB, only one window is on the link, so a Raft message would wait behind no more.
    assert sum(map(len, pair.out)) == pytest.approx(LINK_WINDOW_BYTES, rel=0.01)
    urgent = pair.open().stream
    urgent.is_urgent = True
    urgent.write(b"heartbeat")
    await pair.deliver(3)
    assert pair.accepted[-1].received == b"heartbeat"


async def test_a_slow_reader_pauses_only_its_own_writer(pair):
    writers = [pair.open() for _ in range(4)]
    await pair.deliver()
    for reader in pair.accepted[:3]:
        reader.stream.pause_reading()
    for writer in writers:
        writer.stream.write(LARGE)
    await pair.deliver()
    assert [len(end.received) for end in pair.accepted] == [STREAM_WINDOW_BYTES] * 3 + [len(LARGE)]
    assert [writer.is_paused for writer in writers] == [True, True, True, False]
    pair.accepted[0].stream.resume_reading()
    await pair.deliver()
    assert len(pair.accepted[0].received) == len(LARGE)


async def test_refused_streams_do_not_use_up_the_window(pair, monkeypatch):
    monkeypatch.setattr(streams, "STREAMS_MAX", 1)
    unknown = [pair.open(LARGE, "unknown") for _ in range(8)]
    # The server refuses the unknown service, and then the second of these for its stream limit.
    _, excess = pair.open(LARGE), pair.open(LARGE)
    await pair.deliver()
    assert {type(end.lost) for end in (*unknown, excess)} == {ConnectionRefusedError}
    assert [len(end.received) for end in pair.accepted] == [len(LARGE)]


async def test_a_failing_service_resets_one_stream_and_a_closed_link_all(pair):
    failing, other = pair.open(b"raise"), pair.open(b"x")  # makes the server's protocol raise
    await pair.deliver()
    assert (type(failing.lost), other.lost) == (ConnectionResetError, "open")
    pair.client.close()
    await pair.deliver()
    assert type(other.lost) is ConnectionResetError


@pytest.mark.parametrize(
    "frame", [7, (1, DATA), (1, 99, 0), (1, DATA, "text"), (1, ACK, -1), (1, DATA, LARGE)]
)
async def test_an_invalid_frame_is_malformed(pair, frame):
    pair.open()
    await pair.deliver()
    with pytest.raises(Malformed):
        pair.server.receive({"frames": (frame,)})
