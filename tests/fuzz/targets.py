"""Fuzz targets. Each accepts any bytes and may raise only its documented exceptions.

They decode what a node reads from its peers and its disk. A `Link` is one connection between nodes,
and a *hello* is its first message, which identifies the peer. For targets that read a stream, the
first input byte sets how the rest is split into reads. `python -m tests.fuzz` feeds them generated
inputs, and `tests/consensus/test_fuzz.py` uses them in the test suite.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final

from coordinator.consensus.base.codec import Malformed, decode_message
from coordinator.consensus.storage.snapshot_format import SnapshotReader
from coordinator.consensus.transport.connection import Link, LinkPolicy
from coordinator.consensus.transport.handshake import Hello, Rejection, decode_hello, encode_hello
from coordinator.core.planner import run_to_completion
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import FORMATS, UnknownFormatError, read_snapshot

HELLO: Final = Hello(
    name="n2",
    to="n1",
    cluster_id="c",
    api_url="http://n2",
    address="h:2",
    moved={"n3": (7, "h:3")},  # n3 got this address at revision 7
    formats=(1, 2),  # the oldest and newest log format that n2 reads
)
"""A valid hello."""


class FakeLoop:
    """A fake event loop with only the methods that a link uses.

    It also serves as the timers and futures that it creates.
    """

    def time(self) -> float:
        return 0.0

    def call_later(self, _delay_s: float, _callback: Any) -> Any:
        return self

    def cancel(self) -> None:
        pass

    def create_future(self) -> Any:
        return self

    def done(self) -> bool:
        return True


class FakeTransport:
    """A fake transport that records writes."""

    def __init__(self) -> None:
        self.written = b""

    def write(self, data: bytes) -> None:
        self.written += data

    def is_closing(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 0

    def close(self) -> None:
        pass

    abort = close


class RecordingOwner:
    """Stands in for the pool that owns a link. It accepts any well-formed hello.

    It records the messages that the link delivers, and the errors that it reports. The link calls
    all of these methods, and the empty ones are notifications that the targets do not need.
    """

    def __init__(self) -> None:
        self.loop: Any = FakeLoop()
        self.policy = LinkPolicy()
        self.delivered: list[Any] = []
        self.errors: list[str] = []

    def create_session(self, *, is_server: bool) -> None:
        """Return no TLS session, so that the link uses plaintext."""
        del is_server

    def check_names(self, _names: frozenset[str], _dialled: str | None) -> Rejection | None:
        """Accept a certificate with any DNS names."""
        return None

    def check(self, _hello: Hello, _dialled: Any, _names: Any) -> Rejection | None:
        """Accept any hello."""
        return None

    def is_redundant(self, link: Link, peer: str) -> bool:
        """Return False: there is only one link."""
        del link, peer
        return False

    def hello_to(self, _peer: str) -> Hello:
        return HELLO

    def on_rejected(self, _peer: str, rejection: Rejection) -> None:
        self.errors.append(rejection.reason)

    def add_unidentified(self, _link: Link) -> None:
        pass

    def link_up(self, _link: Link, _hello: Hello) -> None:
        pass

    def link_down(self, _link: Link, *, was_up: bool) -> None:
        del was_up

    def deliver(self, _link: Link, message: Any) -> None:
        self.delivered.append(message)

    def after_read(self) -> None:
        pass

    def warn(self, event: str, _peer: str, _why: str) -> None:
        self.errors.append(event)


def split_into_reads(data: bytes) -> Iterator[bytes]:
    """Split the input into reads, with the size set by its first byte."""
    size = data[0] + 1 if data else 1
    return (data[at : at + size] for at in range(1, len(data), size))


def accept_link(owner: RecordingOwner) -> tuple[Link, FakeTransport]:
    """Return a new incoming link and its fake transport."""
    link, transport = Link(owner, dialled=None), FakeTransport()
    link.connection_made(transport)  # type: ignore[arg-type]  # a partial transport
    return link, transport


def fuzz_unidentified_peer(data: bytes) -> None:
    """Fuzz a new connection, which must neither respond nor deliver before a valid hello."""
    owner = RecordingOwner()
    link, transport = accept_link(owner)
    for read in split_into_reads(data):
        link.data_received(read)
        if link.transport is None:  # the link has closed
            break
    if link.hello is None:  # the peer has not identified itself
        assert owner.errors or not transport.written  # only a reported rejection may be written
        assert not owner.delivered


def fuzz_frames(data: bytes) -> None:
    """Fuzz a member's connection, which must close and report the first error."""
    owner = RecordingOwner()
    link, _ = accept_link(owner)
    hello = encode_hello(HELLO)
    link.data_received(len(hello).to_bytes(4, "little") + hello)
    assert link.is_up
    for read in split_into_reads(data):
        link.data_received(read)
        if link.transport is None:
            assert owner.errors == ["link_malformed"]
            break


def fuzz_message(data: bytes) -> None:
    try:
        decode_message(data)
    except Malformed:
        return


def fuzz_hello(data: bytes) -> None:
    try:
        decoded = decode_hello(data)
    except Malformed:
        return
    if isinstance(decoded, Hello):
        assert decode_hello(encode_hello(decoded)) == decoded


def fuzz_entry(data: bytes) -> None:
    """Fuzz the decoding and applying of a log entry."""
    try:
        _, command = FORMATS.decode(data)
    except UnknownFormatError:
        return
    ClusterState().apply(command)  # must never raise


def fuzz_snapshot(data: bytes) -> None:
    """Fuzz an encoded snapshot received in chunks from a peer."""
    reader = SnapshotReader()
    try:
        for chunk in split_into_reads(data):
            reader.feed(chunk)
        reader.covered()  # decodes the log entries stored with the snapshot
        parts = [*reader.parts()]
    except Malformed:
        return
    fuzz_state(*parts)


def fuzz_state(*parts: bytes) -> None:
    """Fuzz the decoding of snapshot parts after the integrity check."""
    try:
        run_to_completion(read_snapshot(parts))
    except UnknownFormatError:
        return


TARGETS: Final[dict[str, Callable[[bytes], None]]] = {
    "unidentified_peer": fuzz_unidentified_peer,
    "frames": fuzz_frames,
    "message": fuzz_message,
    "hello": fuzz_hello,
    "entry": fuzz_entry,
    "snapshot": fuzz_snapshot,
    "state": fuzz_state,
}
