"""Streams between two multiplexers, with the delivery of messages controlled by the test.

A `Multiplexer` carries many byte streams over the one connection (link) between two nodes, next to
the Raft messages. Each stream, and the link as a whole, has a window: a limit on unacknowledged
bytes. A frame is (stream number, kind, value).

A stream is opened to a *service*, a named handler on the other node. An *urgent* stream sends
before all others.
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


class FakeLink:
    """One direction of a link, which holds messages until the test delivers them."""

    transport = None
    is_up = True

    def __init__(self, *, is_outbound):
        self.is_outbound = is_outbound
        self.undelivered = []

    def write(self, messages):
        self.undelivered += messages


class StreamEnd(asyncio.Protocol):
    """A protocol that records what happens to its stream."""

    received = b""
    is_open = True
    error = None
    is_paused = False

    def connection_made(self, transport):
        self.stream = transport

    def data_received(self, data):
        if data == b"raise":
            raise ValueError
        self.received += data

    def connection_lost(self, exc):
        self.is_open, self.error = False, exc

    def pause_writing(self):
        self.is_paused = True

    def resume_writing(self):
        self.is_paused = False


class Pair:
    """A client and a server multiplexer, joined by links that deliver on request."""

    def __init__(self):
        self.to_server, self.to_client = FakeLink(is_outbound=True), FakeLink(is_outbound=False)
        self.server_ends: list[StreamEnd] = []
        self.client = Multiplexer(self.to_server, {})
        self.server = Multiplexer(self.to_client, {"test": self._accept})

    def _accept(self):
        self.server_ends.append(StreamEnd())
        return self.server_ends[-1]

    def open_stream(self, data=b"", service="test"):
        """Open a stream from the client, write `data`, and return the client's end."""
        end = StreamEnd()
        self.client.open(service, end).write(data)
        return end

    async def deliver(self, turns=50):
        """Deliver all messages in both directions, for this many iterations of the event loop."""
        for _ in range(turns):
            await asyncio.sleep(0)
            for link, receiver in ((self.to_server, self.server), (self.to_client, self.client)):
                while link.undelivered:
                    receiver.receive(decode_message(link.undelivered.pop(0)))


@pytest.fixture
async def pair():
    return Pair()


async def test_close_delivers_the_queued_bytes_first(pair: Pair):
    pair.open_stream(LARGE).stream.close()
    await pair.deliver()
    (server_end,) = pair.server_ends
    assert server_end.received == LARGE
    assert not server_end.is_open
    assert server_end.error is None
    assert pair.client.streams == pair.server.streams == {}


async def test_writes_of_one_iteration_share_a_message(pair: Pair):
    for _ in range(50):
        pair.open_stream(b"x")
    await asyncio.sleep(0)
    assert len(pair.to_server.undelivered) == 1


async def test_bulk_data_delays_raft_and_urgent_streams_by_one_window_at_most(pair: Pair):
    for _ in range(100):
        pair.open_stream(LARGE)
    await asyncio.sleep(0.01)
    # Of 200 MiB, only one window is on the link, so a Raft message would wait behind no more.
    assert sum(map(len, pair.to_server.undelivered)) == pytest.approx(LINK_WINDOW_BYTES, rel=0.01)
    urgent = pair.open_stream().stream
    urgent.is_urgent = True
    urgent.write(b"heartbeat")
    await pair.deliver(turns=3)
    assert pair.server_ends[-1].received == b"heartbeat"


async def test_a_slow_reader_pauses_only_its_own_writer(pair: Pair):
    writers = [pair.open_stream() for _ in range(4)]
    await pair.deliver()
    for reader in pair.server_ends[:3]:
        reader.stream.pause_reading()
    for writer in writers:
        writer.stream.write(LARGE)
    await pair.deliver()
    *paused_sizes, reading_size = [len(end.received) for end in pair.server_ends]
    assert paused_sizes == [STREAM_WINDOW_BYTES] * 3
    assert reading_size == len(LARGE)
    assert [writer.is_paused for writer in writers] == [True, True, True, False]
    pair.server_ends[0].stream.resume_reading()
    await pair.deliver()
    assert len(pair.server_ends[0].received) == len(LARGE)


async def test_refused_streams_do_not_use_up_the_window(pair: Pair, monkeypatch):
    monkeypatch.setattr(streams, "STREAMS_MAX", 1)
    unknown = [pair.open_stream(LARGE, service="unknown") for _ in range(8)]
    pair.open_stream(LARGE)  # the only stream that the server accepts
    excess = pair.open_stream(LARGE)
    await pair.deliver()
    assert {type(end.error) for end in (*unknown, excess)} == {ConnectionRefusedError}
    assert [len(end.received) for end in pair.server_ends] == [len(LARGE)]


async def test_a_failing_service_resets_one_stream_and_a_closed_link_all(pair: Pair):
    failing = pair.open_stream(b"raise")  # this data makes the server's `StreamEnd` raise
    other = pair.open_stream(b"x")
    await pair.deliver()
    assert type(failing.error) is ConnectionResetError
    assert other.is_open
    pair.client.close()
    await pair.deliver()
    assert type(other.error) is ConnectionResetError


@pytest.mark.parametrize(
    "frame",
    [7, (1, DATA), (1, 99, 0), (1, DATA, "text"), (1, ACK, -1), (1, DATA, LARGE)],
    ids=["no tuple", "no value", "unknown kind", "text", "negative ack", "beyond the window"],
)
async def test_an_invalid_frame_is_malformed(pair: Pair, frame):
    pair.open_stream()
    await pair.deliver()
    with pytest.raises(Malformed):
        pair.server.receive({"frames": (frame,)})
