"""One real node, n1 of three, to whose Raft port a test connects as a peer or as an outsider.

The tests of the transport between nodes use it to send exactly the bytes that they choose. n2 and
n3 never run.

A connection carries frames with a length prefix. The first frame in each direction is a *hello*,
which names the sender, the recipient and the cluster.
"""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator

from coordinator.consensus import ConsensusNode
from coordinator.consensus.base.codec import FRAME_HEADER_BYTES, pack
from coordinator.consensus.transport.handshake import Hello, Rejection, decode_hello, encode_hello
from shard_coordinator._support.parsing.hosts import split_address
from tests.consensus.cluster import Cluster
from tests.fuzz.corpus import length_prefixed
from tests.waiting import PATIENCE_S

NEVER_S = 3600.0
"""A timeout that no test reaches."""


def hello_from(name, *, to="n1", cluster_id=None, api_url="", **fields) -> Hello:
    """Build a hello. By default, its sender knows no cluster ID yet and advertises no API URL."""
    return Hello(name=name, to=to, cluster_id=cluster_id, api_url=api_url, **fields)


class Connection:
    """The test's end of a connection to a node."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    def send_hello(self, hello: Hello) -> None:
        self.writer.write(length_prefixed(encode_hello(hello)))

    def send_message(self, message: dict) -> None:
        self.writer.write(length_prefixed(pack(message)))

    async def read_frame(self) -> bytes:
        header = await self.reader.readexactly(FRAME_HEADER_BYTES)
        return await self.reader.readexactly(int.from_bytes(header, "little"))

    async def exchange_hellos(self, hello: Hello) -> Hello | Rejection:
        self.send_hello(hello)
        return decode_hello(await self.read_frame())

    async def read_until_closed(self) -> bytes:
        """Return what the node still sends. Raises TimeoutError if it does not close."""
        async with asyncio.timeout(PATIENCE_S):
            try:
                return await self.reader.read()
            except ConnectionResetError:
                return b""


class LoneMember:
    """The node, and the connections that the test has opened to it."""

    def __init__(self, node: ConsensusNode) -> None:
        self.node = node
        self.address = node.config.peers["n1"]
        self.link_policy = node._raft.link_policy
        """The node's timeouts and limits, which a test may change."""
        self.connections: list[Connection] = []

    async def connect(self, tls: ssl.SSLContext | None = None) -> Connection:
        connection = Connection(*await asyncio.open_connection(*split_address(self.address)))
        self.connections.append(connection)
        if tls is not None:
            await connection.writer.start_tls(tls)
        return connection

    async def connect_as_member(self, name, tls=None, **hello_fields) -> Connection:
        """Connect as a peer, and check that n1 accepts it."""
        connection = await self.connect(tls)
        reply = await connection.exchange_hellos(hello_from(name, **hello_fields))
        assert isinstance(reply, Hello), reply
        assert reply.name == "n1"
        return connection

    async def reply_to_hello(self, hello: Hello, tls=None) -> Hello | Rejection:
        """Send a hello on a new connection, and return the reply."""
        connection = await self.connect(tls)
        return await connection.exchange_hellos(hello)


@contextlib.asynccontextmanager
async def running_lone_member(*, has_timeouts=False, **settings) -> AsyncIterator[LoneMember]:
    """By default n1 closes no connection for being silent, so any close has another cause."""
    cluster = Cluster(size=3, **settings)
    member = LoneMember(await cluster.start_node("n1"))
    if not has_timeouts:
        member.link_policy.handshake_s = member.link_policy.dead_after_s = NEVER_S
    try:
        yield member
    finally:
        await cluster.stop_all()
        for connection in member.connections:
            connection.writer.close()
            with contextlib.suppress(OSError):  # a reset or a TLS alert from the node
                await connection.writer.wait_closed()
