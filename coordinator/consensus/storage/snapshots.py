"""Create, send, receive and install snapshots in short slices of work.

A fork would copy the memory that it touches, and could not be simulated. A newer snapshot does not
cancel a transfer, and the leader retains more of its log for a slow receiver, which might otherwise
never catch up.
"""

import logging
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from coordinator.consensus.base.adapter import (
    NOT_SERIALIZING,
    SERIALIZED,
    SERIALIZING,
    Entry,
    logger,
)
from coordinator.consensus.base.codec import Malformed
from coordinator.consensus.base.interface import SlicedMachine, StateMachine, UnknownEntry
from coordinator.consensus.storage.disk import NullSnapshotStorage, SnapshotStorage
from coordinator.consensus.storage.snapshot_format import SnapshotReader, SnapshotWriter

CHUNK_BYTES: Final = 256 << 10
"""Snapshot bytes per message: well below the frame limit, and well above the per-message
overhead."""
SNAPSHOT_BYTES_MAX: Final = 1 << 30
"""Largest snapshot accepted from a peer. A million shards need a hundredth of it."""
SLICE_EVERY_S: Final = 0.01
"""Interval between slices. A slice takes a few milliseconds, leaving the loop mostly free."""
ADAPTER_PART_BYTES: Final = 256 << 10
"""Part size for a state machine without slices. A part compresses in a millisecond."""
LAST_CHUNK: Final = (b"", False, True)

Chunk = tuple[bytes, bool, bool]


class SnapshotRefused(Exception):  # noqa: N818
    """The snapshot was not installed, and the state is unchanged."""


class RefusedSnapshotFilter(logging.Filter):
    """Suppresses PySyncObj's traceback for refused snapshots, which this module logs itself."""

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether the record should be logged."""
        return not (record.exc_info and isinstance(record.exc_info[1], SnapshotRefused))


logging.getLogger("pysyncobj.syncobj").addFilter(RefusedSnapshotFilter())


@dataclass(slots=True)
class _PendingSnapshot:
    """A snapshot that is being created."""

    parts: Iterator[bytes]
    writer: SnapshotWriter
    index: int
    log_index: int
    """The log is compacted up to this index once the snapshot is complete."""
    is_complete: bool = False


@dataclass(slots=True)
class _IncomingSnapshot:
    """A snapshot that is being received or read, or is ready to install."""

    encoded: bytearray = field(default_factory=bytearray)
    reader: SnapshotReader = field(default_factory=SnapshotReader)
    error: str | None = None
    is_received: bool = False
    reading: Generator[None, None, Callable[[], None]] | None = None
    install: Callable[[], None] | None = None

    def add_chunk(self, chunk: bytes) -> None:
        """Add a chunk. An error is recorded, and reported after the last chunk."""
        if self.error is None and len(self.encoded) + len(chunk) > SNAPSHOT_BYTES_MAX:
            self.error = "too large"
        if self.error is not None:
            return
        self.encoded += chunk
        try:
            self.reader.feed(chunk)
        except Malformed as error:
            self.error = f"corrupt: {error}"


class SlicingAdapter:
    """Adapts a small `StateMachine` to the `SlicedMachine` interface."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine

    def apply(self, index: int, payload: bytes) -> object:
        """Apply a committed entry."""
        return self._machine.apply(index, payload)

    def parts(self) -> Iterator[bytes]:
        """Take a snapshot and split it into fixed-size parts."""
        data = self._machine.snapshot()
        return (
            data[at : at + ADAPTER_PART_BYTES] for at in range(0, len(data), ADAPTER_PART_BYTES)
        )

    def prepare(self, parts: Iterator[bytes]) -> Generator[None, None, Callable[[], None]]:
        """Read all parts in a single slice."""
        yield from ()
        return partial(self._machine.restore, b"".join(parts))


class SnapshotStore:
    """Holds the latest snapshot and transfers in progress. Replaces PySyncObj's serializer."""

    def __init__(self, machine: SlicedMachine) -> None:
        self._machine = machine
        self.should_install: Callable[[Entry], bool] = lambda _last: True
        self.is_withheld: Callable[[], bool] = lambda: False
        self.on_unknown: Callable[[str], None] = lambda _reason: None
        self.index = 0
        self.created_at_s: float | None = None
        self.clock: Callable[[], float] = lambda: 0.0
        self.chunk_bytes = CHUNK_BYTES
        self.snapshot_storage: SnapshotStorage = NullSnapshotStorage()
        self._encoded: bytes | bytearray | None = None
        self._pending: _PendingSnapshot | None = None
        self._slice_next_s = 0.0
        self._is_paused = False
        self.call_soon: Callable[[Callable[[], None]], object] | None = None
        """Schedules a callback for the next loop iteration, to run one slice per iteration."""
        self._sending: dict[Any, tuple[bytes | bytearray, int, int]] = {}
        self._awaited: dict[Any, int] = {}
        self._incoming: _IncomingSnapshot | None = None

    @property
    def size_bytes(self) -> int:
        """Size of the last snapshot."""
        return len(self._encoded or b"")

    @property
    def is_sending(self) -> bool:
        """Whether a transfer to a peer is in progress."""
        return bool(self._sending)

    @property
    def is_creating(self) -> bool:
        """Whether a snapshot is being created."""
        return self._pending is not None

    @property
    def is_working(self) -> bool:
        """Whether slices of work remain."""
        return self.is_creating or self.is_reading

    def oldest_needed_index(self) -> int | None:
        """Return the oldest log index that a snapshot receiver will need, if any."""
        indexes = [index for _, _, index in self._sending.values()] + [*self._awaited.values()]
        return min(indexes) - 1 if indexes else None

    def work(self) -> None:
        """Run the next slice of creating or reading a snapshot, if it is due."""
        if self._pending is None and self._incoming is None:
            return
        now = self.clock()
        if now < self._slice_next_s or self._is_paused:
            return
        self._slice_next_s = now + SLICE_EVERY_S
        if self.call_soon is not None:
            self._is_paused = True
            self.call_soon(self._resume)
        if self._pending is not None:
            self._write_slice(self._pending)
        if self.is_reading:
            self.read_slice()

    def _resume(self) -> None:
        self._is_paused = False

    # Creating.

    def serialize(self, data: tuple[Any, Entry, Entry, Any], id: int) -> None:
        """Start a snapshot of the current state, which ends with the two given entries."""
        _, last, previous, _ = data
        pending = _PendingSnapshot(
            self._machine.parts(), SnapshotWriter((previous, last)), last[1], id
        )
        self._pending = pending
        for _ in range(2):  # completes a single-part snapshot immediately
            self._write_slice(pending)

    def _write_slice(self, pending: _PendingSnapshot) -> None:
        if pending.is_complete:
            return
        try:
            pending.writer.add(next(pending.parts))
        except StopIteration:
            pending.writer.close()
            pending.is_complete = True
            self.snapshot_storage.put(pending.writer.encoded, pending.index, at_once=False)
        except Exception:
            self._pending = None
            raise

    def checkSerializing(self) -> tuple[int, int | None]:
        """Report success once per finished snapshot, upon which PySyncObj compacts the log."""
        pending = self._pending
        if pending is None:
            return NOT_SERIALIZING, None
        if not pending.is_complete or self.snapshot_storage.is_busy:
            return SERIALIZING, None
        self._pending = None
        self._set_current(pending.writer.encoded, pending.index)
        return SERIALIZED, pending.log_index

    def _set_current(self, encoded: bytes | bytearray, index: int) -> None:
        self._encoded = encoded
        self.index = index
        self.created_at_s = self.clock()

    # Sending.

    def getTransmissionData(self, transmissionID: Any) -> Chunk | None:
        """Return a peer's next chunk (the last is empty), or None if there is none to send."""
        if self._encoded is None or self.is_withheld():
            self._sending.pop(transmissionID, None)
            return None
        # Finish the transfer even if a newer snapshot exists, or a slow peer might never get one.
        fresh = (self._encoded, 0, self.index)
        encoded, offset, index = self._sending.get(transmissionID, fresh)
        data = bytes(memoryview(encoded)[offset : offset + self.chunk_bytes])
        if data:
            self._sending[transmissionID] = (encoded, offset + len(data), index)
        else:
            self._sending.pop(transmissionID, None)
            self._awaited[transmissionID] = index
        return data, offset == 0, not data

    def cancelTransmisstion(self, id: Any) -> None:
        """Do nothing: PySyncObj also calls this for a peer that is only paused for one step."""

    def acknowledged(self, peer: Any, index: int) -> None:
        """Stop retaining the log for `peer` if `index` shows that it installed its snapshot."""
        if self._awaited.get(peer, index + 1) <= index:
            del self._awaited[peer]

    def restart(self, peer: Any) -> None:
        """Reset the transfer to `peer` after its link closed."""
        self._sending.pop(peer, None)
        self._awaited.pop(peer, None)

    def cancel_transfers(self) -> None:
        """Cancel all outgoing transfers."""
        self._sending.clear()
        self._awaited.clear()

    # Receiving.

    def setTransmissionData(self, data: Chunk | None) -> bool:
        """Accept a chunk. Return True if it completes the snapshot."""
        if data is None:
            return False
        chunk, is_first, is_last = data
        if is_first:
            self._incoming = _IncomingSnapshot()
        incoming = self._incoming
        if incoming is None:
            return False
        if not incoming.is_received:
            incoming.add_chunk(chunk)
            incoming.is_received = is_last
        return is_last

    def discard_incoming(self) -> None:
        """Drop a snapshot that is not installed yet, because its entries may no longer count."""
        self._incoming = None

    @property
    def covered(self) -> Entry | None:
        """The last entry of the incoming snapshot, or None unless it is complete and intact."""
        incoming = self._incoming
        if incoming is None or incoming.error is not None or not incoming.reader.is_closed:
            return None
        entries = incoming.reader.entries
        return None if entries is None else entries[1]

    @property
    def is_reading(self) -> bool:
        """Whether a snapshot has been received but not fully read."""
        incoming = self._incoming
        return incoming is not None and incoming.is_received and incoming.install is None

    @property
    def is_received(self) -> bool:
        """Whether all chunks of an incoming snapshot have arrived."""
        return self._incoming is not None and self._incoming.is_received

    @property
    def is_read(self) -> bool:
        """Whether an incoming snapshot is ready to install."""
        return self._incoming is not None and self._incoming.install is not None

    def read_slice(self) -> None:
        """Read one slice of the received snapshot, and discard the snapshot if it is invalid."""
        incoming = self._incoming
        if incoming is None or not incoming.is_received:
            return
        try:
            self._read_next(incoming)
        except SnapshotRefused:
            self._incoming = None

    def _read_next(self, incoming: _IncomingSnapshot) -> None:
        if incoming.error is None and not incoming.reader.is_closed:
            incoming.error = "corrupt: truncated"
        if incoming.error is not None:
            logger.error("snapshot_refused why=%r", incoming.error)
            raise SnapshotRefused(incoming.error)
        if incoming.reading is None:
            incoming.reading = self._machine.prepare(incoming.reader.parts())
        try:
            next(incoming.reading)
        except StopIteration as done:
            incoming.install = done.value
        except UnknownEntry as unknown:
            self.on_unknown(f"a snapshot cannot be read: {unknown}")
            raise SnapshotRefused(str(unknown)) from unknown
        except Exception as error:
            logger.exception("snapshot_refused why='not restored'")
            raise SnapshotRefused("not restored") from error

    def deserialize(self) -> tuple[None, Entry, Entry, tuple[()]]:
        """Install the received snapshot and return its last entries. Raises SnapshotRefused."""
        if self.covered is not None and not self.should_install(self.covered):
            self._incoming = None
            raise SnapshotRefused("already in the log")
        incoming, self._incoming = self._incoming, None
        if incoming is None:
            raise SnapshotRefused("no snapshot was received")
        while incoming.install is None:
            self._read_next(incoming)
        try:
            incoming.install()
        except Exception as error:
            logger.exception("snapshot_refused why='not restored'")
            raise SnapshotRefused("not restored") from error
        previous, last = incoming.reader.covered()
        self._pending = None  # finishing it would compact the replaced log
        self.cancel_transfers()
        self._set_current(incoming.encoded, last[1])
        # PySyncObj replaces the log and acknowledges in this step, so persist in this step too.
        self.snapshot_storage.put(incoming.encoded, last[1], at_once=True)
        return None, last, previous, ()

    def restore(self, encoded: bytes) -> tuple[Entry, Entry]:
        """Install a snapshot from disk and return its last two entries. Raises SnapshotRefused."""
        incoming = _IncomingSnapshot(is_received=True)
        incoming.add_chunk(encoded)
        while incoming.install is None:
            self._read_next(incoming)
        incoming.install()
        previous, last = incoming.reader.covered()
        self._set_current(incoming.encoded, last[1])
        return previous, last
