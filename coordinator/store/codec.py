"""The versioned msgpack encoding of log entries and snapshots.

An entry is `[format, tag, fields]`, with the oldest format that can express it. Fields added later
(`core/model/formats.py`) are omitted at their defaults, so older nodes see the bytes they know.

A snapshot is a sequence of small parts `[tag, fields]`, so it can be written and read in slices.
"""

import zlib
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any, Final, get_type_hints

import msgspec

from coordinator.core import commands
from coordinator.core.commands import Applied, Command, Entry, Once, Outcome, Refused
from coordinator.core.model.actions import Cordon, Drain
from coordinator.core.model.balance_series import BalancePoint
from coordinator.core.model.drained import (
    DRAIN_RESULTS_FORMAT,
    FAILED_PARTS_FORMAT,
    DrainedShard,
    FailureMark,
)
from coordinator.core.model.events import Event
from coordinator.core.model.formats import (
    BASE_FORMAT,
    CALLS_FORMAT,
    CLEAN_STOPS_FORMAT,
    FIRST_FORMAT,
    UNSAVED_FORMAT,
)
from coordinator.core.model.jobs import JOBS_FORMAT, JobRecords
from coordinator.core.model.load_checkpoint import LoadCheckpoint, SavedLoads
from coordinator.core.model.ownership_history import OwnershipRecord
from coordinator.core.model.shard import (
    NO_MARKS,
    SHARD_FIELDS,
    UNMARKED,
    Marks,
    Shard,
    values_of,
)
from coordinator.core.model.types import CloseCause, Executor, Namespace, Reservation
from coordinator.core.model.wakes import Wake
from coordinator.core.state.namespace import NamespaceImage, NamespaceState
from coordinator.core.state_machine import ClusterImage, ClusterState, MovedMember
from coordinator.store import added_fields

FORMAT: Final = FIRST_FORMAT
"""The oldest supported format. A change that an older node would misread needs a new format."""

_COMMANDS: Final[dict[str, type[Command]]] = {
    "Bootstrap": commands.Bootstrap,
    "ForceNewCluster": commands.ForceNewCluster,
    "CreateNamespace": commands.CreateNamespace,
    "DeleteNamespace": commands.DeleteNamespace,
    "MoveMember": commands.MoveMember,
    "ChangeMembers": commands.ChangeMembers,
    "RecoverCluster": commands.RecoverCluster,
    "JoinExecutor": commands.JoinExecutor,
    "UpdateExecutor": commands.UpdateExecutor,
    "InheritShards": commands.InheritShards,
    "EvictExecutor": commands.EvictExecutor,
    "CloseIncarnation": commands.CloseIncarnation,
    "ContinueEnding": commands.ContinueRemoval,
    "EndReservation": commands.EndReservation,
    "AdoptClaims": commands.AdoptClaims,
    "CloseWindow": commands.CloseWindow,
    "AssignShards": commands.AssignShards,
    "StartHandoffs": commands.StartHandoffs,
    "AbortHandoffs": commands.AbortHandoffs,
    "MarkOverdue": commands.MarkOverdue,
    "FinishOverdue": commands.FinishOverdue,
    "Acknowledge": commands.Acknowledge,
    "MoveShard": commands.MoveShard,
    "DeclareShards": commands.DeclareShards,
    "RetireShard": commands.RetireShard,
    "ParkShard": commands.ParkShard,
    "ParkPoison": commands.ParkPoison,
    "ForgetStrikes": commands.ForgetStrikes,
    "NoteStrays": commands.NoteStrays,
    "UnparkShard": commands.UnparkShard,
    "PinShard": commands.PinShard,
    "UnpinShard": commands.UnpinShard,
    "RecordLoads": commands.RecordLoads,
    "RecordMemory": commands.RecordMemory,
    "RaiseMassFailure": commands.RaiseMassFailure,
    "ProceedMassFailure": commands.ProceedMassFailure,
    "EndMassFailure": commands.EndMassFailure,
    "SetPolicy": commands.SetPolicy,
    "SettleLease": commands.SettleLease,
    "StartDrain": commands.StartDrain,
    "EndDrain": commands.EndDrain,
    "StartCordon": commands.StartCordon,
    "EndCordon": commands.EndCordon,
    "PauseBalancer": commands.PauseBalancer,
    "ResumeBalancer": commands.ResumeBalancer,
    "FinishDrains": commands.FinishDrains,
    "ExpireOrders": commands.ExpireActions,
    "UndoOrder": commands.UndoAction,
    "ImportShards": commands.ImportShards,
    "BeginRestore": commands.BeginRestore,
    "RestoreRecords": commands.RestoreRecords,
    "EndRestore": commands.EndRestore,
    "RaiseEpochFloor": commands.RaiseEpochFloor,
    "ReissueEpochs": commands.ReissueEpochs,
    "SettleReserved": commands.SettleReserved,
    "PrepareShards": commands.PrepareShards,
    "MarkSilent": commands.MarkSilent,
    "EndShards": commands.EndShards,
    "RecordFailedStops": commands.RecordFailedStops,
    "RecordJobs": commands.RecordJobs,
    "MarkFailures": commands.MarkFailures,
    "MarkBackoffs": commands.MarkBackoffs,
    "MarkUnsaved": commands.MarkUnsaved,
    "ForgetCleanStops": commands.ForgetCleanStops,
    "RenewCallKey": commands.RenewCallKey,
}
"""Commands by log tag. Tags are stored, so a tag stays the same when its class is renamed."""

_FORMAT_2: Final[tuple[type[Command], ...]] = (
    commands.ChangeMembers,
    commands.RecoverCluster,
    commands.RaiseEpochFloor,
    commands.ImportShards,
    commands.BeginRestore,
    commands.RestoreRecords,
    commands.EndRestore,
    commands.ReissueEpochs,
    commands.MarkSilent,
    commands.SettleReserved,
    commands.PrepareShards,
    commands.EndShards,
)
"""The commands that format 2 introduced."""

_FORMAT_3: Final[tuple[type[Command], ...]] = (commands.RecordFailedStops,)
"""The commands that format 3 introduced."""

COMMAND_TAGS: Final = {kind: tag for tag, kind in _COMMANDS.items()}
_ONCE: Final = "Once"
_COMPRESSED: Final = "Compressed"
"""The tag of a format 2 entry whose fields are another entry, compressed with zlib."""
_COMPRESSED_FORMAT: Final = 2
_COMPRESSED_BYTES: Final = range(8 << 10, 128 << 10)
"""The sizes of the entries that are compressed."""


class UnknownFormatError(ValueError):
    """The data is from a newer version, or malformed."""


class MalformedError(UnknownFormatError):
    """The data is invalid in every version, so all nodes reject it."""


class NotReadableYetError(Exception):
    """The command needs a format that some node is not known to support."""


# Deeply nested data raises RecursionError. It counts as malformed and must not stop the node.
_UNREADABLE: Final = (msgspec.MsgspecError, RecursionError, zlib.error)

_encode = msgspec.msgpack.Encoder().encode
_envelope = msgspec.msgpack.Decoder(tuple[int, str, msgspec.Raw])
_once = msgspec.msgpack.Decoder(tuple[str, str, str, msgspec.Raw])
_decoders: Final = {tag: msgspec.msgpack.Decoder(kind) for tag, kind in _COMMANDS.items()}


class Formats:
    """The entry codec of one program version, given the format that introduced each command."""

    def __init__(
        self, formats: Mapping[type[Command], int], field_format: int = FORMAT, base: int = FORMAT
    ) -> None:
        """`field_format` is the newest format of the added fields that this version reads.

        `base` is the oldest format at which it runs a cluster. It still reads older entries.
        """
        self.base = base
        self._since = {COMMAND_TAGS[kind]: since for kind, since in formats.items()}
        self.oldest = FORMAT
        self.newest = max(*self._since.values(), field_format)

    def encode(self, entry: Entry, readable: int) -> bytes:
        """Encode an entry. Raises NotReadableYetError if it needs a format above `readable`."""
        command = entry.command if isinstance(entry, Once) else entry
        tag = COMMAND_TAGS[type(command)]
        since, subject = max([(self._since[tag], tag), *added_fields.added_parts(command)])
        if since > readable:
            raise NotReadableYetError(
                f"{subject} needs format {since}, but a node is down or runs an older version"
                f" (the cluster supports format {readable}). Upgrade every node first"
            )
        body = added_fields.without_added_defaults(command)
        if isinstance(entry, Once):
            return _encode((since, _ONCE, (entry.key, entry.digest, tag, body)))
        return _encode((since, tag, body))

    def decode(self, payload: bytes) -> tuple[int, Entry]:
        """Return an entry's format and content. Raises UnknownFormatError."""
        try:
            version, tag, body = _envelope.decode(payload)
            if not self.oldest <= version <= self.newest:
                raise UnknownFormatError(
                    f"entry format {version}, this version reads {self.oldest} to {self.newest}"
                )
            if tag == _COMPRESSED:
                packed = msgspec.msgpack.decode(body, type=bytes)
                inner = zlib.decompressobj().decompress(packed, _COMPRESSED_BYTES.stop)
                _, tag, body = _envelope.decode(inner)
            if tag == _ONCE:
                key, digest, tag, body = _once.decode(body)
                return version, Once(key=key, digest=digest, command=self._command(tag, body))
            return version, self._command(tag, body)
        except _UNREADABLE as error:
            raise MalformedError(f"not a readable entry: {error}") from error

    def _command(self, tag: str, body: msgspec.Raw) -> Command:
        if tag not in self._since:
            raise UnknownFormatError(f"unknown command {tag!r}")
        return _decoders[tag].decode(body)


def in_format(payload: bytes, version: int) -> bytes:
    """Label an entry with a newer format than it needs, which puts that format in force."""
    return _encode((version, *_envelope.decode(payload)[1:]))


def compress_entry(payload: bytes) -> bytes:
    """Compress a large entry. Nodes keep the log in memory."""
    if len(payload) not in _COMPRESSED_BYTES:
        return payload
    version = max(_COMPRESSED_FORMAT, _envelope.decode(payload)[0])
    return _encode((version, _COMPRESSED, zlib.compress(payload, 1)))


FORMATS: Final = Formats(
    dict.fromkeys(_COMMANDS.values(), FORMAT)
    | dict.fromkeys(_FORMAT_2, 2)
    | dict.fromkeys(_FORMAT_3, 3)
    | {commands.RecordJobs: JOBS_FORMAT, commands.MarkFailures: DRAIN_RESULTS_FORMAT}
    | {commands.MarkBackoffs: FAILED_PARTS_FORMAT, commands.MarkUnsaved: UNSAVED_FORMAT}
    | {commands.ForgetCleanStops: CLEAN_STOPS_FORMAT, commands.RenewCallKey: CALLS_FORMAT},
    added_fields.newest_format(Command),
    BASE_FORMAT,
)
"""The codec of this version."""


# Snapshots.

SLICE_RECORDS: Final = 512
"""Records per snapshot part. For typical shards: 25 KB, 1 ms to write and 4 ms to read."""


class _Header(msgspec.Struct, frozen=True):
    """The first part of a snapshot."""

    format: int
    cluster_id: str
    next_epoch: int
    next_revision: int
    former_id: str = ""


class _OnceRow(msgspec.Struct, frozen=True):
    """An idempotency key with its outcome: either `applied` or `refused`."""

    key: str
    digest: str
    applied: Applied | None
    refused: Refused | None


@dataclass(frozen=True, slots=True)
class _NamespaceHeader:
    """Starts a namespace. The parts up to the next such header belong to it."""

    info: Namespace
    revision: int
    forgotten: int = 0
    forgotten_ms: int | None = None


class _LoadChunk(msgspec.Struct, frozen=True):
    """One chunk of a load checkpoint. Chunks are large, so each is a part of its own."""

    at_ms: int
    is_whole: bool
    """Whether it belongs to the complete checkpoint rather than the partial one."""
    chunk: bytes

    def append_to(self, saved: SavedLoads) -> SavedLoads:
        """Return `saved` with this chunk appended."""
        before = saved.complete if self.is_whole else saved.partial
        chunks = (*(() if before is None else before.chunks), self.chunk)
        checkpoint = LoadCheckpoint(self.at_ms, chunks)
        return (
            replace(saved, complete=checkpoint)
            if self.is_whole
            else replace(saved, partial=checkpoint)
        )


class _End(msgspec.Struct, frozen=True):
    """The last part of a snapshot, with the number of parts before it."""

    parts: int


# Most records are shards, so they are stored without field names, at a third of the size.
_shard_hints = get_type_hints(Shard) | get_type_hints(Marks)
_ShardRow: Any = tuple[tuple(_shard_hints[name] for name in SHARD_FIELDS)]  # type: ignore[misc]

_MARKS_AT: Final = len(SHARD_FIELDS) - len(NO_MARKS)
_SHARED_MAX: Final = 65_536

_Closed = tuple[str, str, CloseCause]
_PARTS: Final[dict[str, Any]] = {
    "head": _Header,
    "once": list[_OnceRow],
    "moved": list[MovedMember],
    "former": list[tuple[str, float]],
    "namespace": _NamespaceHeader,
    "executors": list[Executor],
    "drains": list[Drain],
    "cordons": list[Cordon],
    "closed": list[_Closed],
    "reservations": list[Reservation],
    "events": list[Event],
    "tenures": list[OwnershipRecord],
    "loads": _LoadChunk,
    "past": list[BalancePoint],
    "shards": list[_ShardRow],
    "memory": list[tuple[str, int]],
    "temporary": list[str],
    "jobs": list[tuple[str, JobRecords]],
    "drained": list[tuple[str, DrainedShard]],
    "failure_marks": list[tuple[str, FailureMark]],
    "clean_stops": list[tuple[str, int]],
    "park_ends": list[tuple[str, int]],
    "park_authors": list[tuple[str, str]],
    "never_started": list[tuple[str, int]],
    "wakes": list[tuple[str, Wake]],
    "doubted": int,
    "end": _End,
}
"""Snapshot part types by tag. Tags are stored and never change."""

_TABLE_LOADERS: Final[dict[str, Callable[[NamespaceState, Any], None]]] = {
    "executors": lambda namespace, rows: namespace.load_records(executors=rows),
    "drains": lambda namespace, rows: namespace.load_records(drains=rows),
    "cordons": lambda namespace, rows: namespace.load_records(cordons=rows),
    "closed": lambda namespace, rows: namespace.load_records(closed=rows),
    "reservations": lambda namespace, rows: namespace.load_records(reservations=rows),
    "events": lambda namespace, rows: namespace.load_records(events=rows),
    "memory": NamespaceState.load_memory,
    "temporary": NamespaceState.load_temporary,
    "jobs": lambda namespace, rows: namespace.jobs.update(rows),
    "drained": lambda namespace, rows: namespace.drained.update(rows),
    "failure_marks": lambda namespace, rows: namespace.failure_marks.update(rows),
    "clean_stops": NamespaceState.load_clean_stops,
    "park_ends": lambda namespace, rows: namespace.park_ends.update(rows),
    "park_authors": lambda namespace, rows: namespace.park_authors.update(rows),
    "never_started": lambda namespace, rows: namespace.never_started.epochs.update(rows),
    "wakes": NamespaceState.load_wakes,
    "doubted": lambda namespace, revision: setattr(namespace.wakes, "doubted_revision", revision),
}
_EXTENDED_PARTS: Final = {
    tag for tag, kind in _PARTS.items() if added_fields.newest_format(kind) > FORMAT
}
_part = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw])
_part_decoders: Final = {tag: msgspec.msgpack.Decoder(kind) for tag, kind in _PARTS.items()}


def encode_snapshot(image: ClusterImage) -> Iterator[bytes]:
    """Yield the parts of a snapshot. Equal states give equal bytes on every node."""
    count = 0
    for tag, body in _parts(image):
        yield _encode(
            (tag, added_fields.without_added_defaults(body) if tag in _EXTENDED_PARTS else body)
        )
        count += 1
    yield _encode(("end", _End(count)))


def _parts(image: ClusterImage) -> Iterator[tuple[str, Any]]:
    yield (
        "head",
        _Header(
            image.format,
            image.cluster_id,
            image.next_epoch,
            image.next_revision,
            image.former_id,
        ),
    )
    if image.moved:
        yield "moved", image.moved
    if image.former:
        yield "former", image.former
    for once in _slices(image.once):
        yield "once", [_once_row(*entry) for entry in once]
    for namespace in image.namespaces:
        yield (
            "namespace",
            _NamespaceHeader(
                namespace.info, namespace.revision, namespace.forgotten, namespace.forgotten_ms
            ),
        )
        tables: dict[str, Sequence[Any]] = {
            "executors": namespace.executors,
            "drains": namespace.drains,
            "cordons": namespace.cordons,
            "closed": namespace.closed,
            "reservations": namespace.reservations,
            "events": namespace.events,
            "tenures": namespace.tenures,
        }
        for tag, table in tables.items():
            for rows in _slices(table):
                yield tag, rows
        for is_whole, checkpoint in (
            (True, namespace.loads.complete),
            (False, namespace.loads.partial),
        ):
            if checkpoint is not None:
                for chunk in checkpoint.chunks:
                    yield "loads", _LoadChunk(checkpoint.at_ms, is_whole, chunk)
        for points in _slices(namespace.loads.past):
            yield "past", points
        yield from _lazy_parts("shards", map(values_of, namespace.shards))
        yield from _lazy_parts("memory", iter(namespace.memory.items()))
        yield from _lazy_parts("temporary", iter(namespace.temporary))
        yield from _lazy_parts("jobs", iter(namespace.jobs.items()))
        yield from _lazy_parts("drained", _drain_rows(namespace.drained))
        yield from _lazy_parts("failure_marks", _drain_rows(namespace.failure_marks))
        yield from _lazy_parts("clean_stops", iter(namespace.clean_stops.items()))
        yield from _lazy_parts("park_ends", iter(namespace.park_ends.items()))
        yield from _lazy_parts("park_authors", iter(namespace.park_authors.items()))
        yield from _lazy_parts("never_started", iter(namespace.never_started.items()))
        yield from _lazy_parts("wakes", ((key, wake.row()) for key, wake in namespace.wakes))
        if namespace.doubted_revision:
            yield "doubted", namespace.doubted_revision


def _drain_rows(records: Mapping[str, DrainedShard | FailureMark]) -> Iterator[tuple[str, Any]]:
    """Omit the last field, which format 7 added, if it is empty, as for any added field."""
    for key, record in records.items():
        row = msgspec.structs.astuple(record)
        yield key, row if row[-1] else row[:-1]


def _lazy_parts(tag: str, records: Iterator[Any]) -> Iterator[tuple[str, Any]]:
    while rows := [*islice(records, SLICE_RECORDS)]:
        yield tag, rows


def _slices[Row](rows: Sequence[Row]) -> Iterator[Sequence[Row]]:
    return (rows[start : start + SLICE_RECORDS] for start in range(0, len(rows), SLICE_RECORDS))


@dataclass(slots=True)
class _SnapshotBuilder:
    """Accumulates decoded snapshot parts. `newest` is the highest format accepted."""

    newest: int
    head: _Header | None = None
    once: list[tuple[str, str, Outcome]] = field(default_factory=list)
    moved: list[MovedMember] = field(default_factory=list)
    former: list[tuple[str, float]] = field(default_factory=list)
    namespaces: list[NamespaceState] = field(default_factory=list)
    shared: dict[Any, Any] = field(default_factory=dict)
    """One copy of each name and time, which saves 90 MB per million shards."""
    marks: dict[tuple[Any, ...], Marks] = field(default_factory=lambda: {NO_MARKS: UNMARKED})
    parts: int = 0
    is_complete: bool = False

    def add_part(self, tag: str, body: Any) -> None:
        """Add the next decoded part."""
        match tag:
            case "head":
                self._add_header(body)
            case "once":
                self.once += [(row.key, row.digest, _outcome_of(row)) for row in body]
            case "moved":
                self.moved += body
            case "former":
                self.former += body
            case "namespace":
                image = NamespaceImage(
                    *(body.info, body.revision, (), (), (), (), ()),
                    forgotten=body.forgotten,
                    forgotten_ms=body.forgotten_ms,
                )
                self.namespaces.append(NamespaceState.from_image(image))
            case "end":
                self.is_complete = body.parts == self.parts
            case "loads":
                self._namespace().saved_loads = body.append_to(self._namespace().saved_loads)
            case "tenures":
                self._namespace().tenures.load(map(self._ownership_record, body))
            case "past":
                self._namespace().saved_loads = self._namespace().saved_loads.with_points(body)
            case "shards":
                self._namespace().load_shards(map(self._shard, body))
            case _:
                _TABLE_LOADERS[tag](self._namespace(), body)
        self.parts += 1

    def _add_header(self, head: _Header) -> None:
        if self.head is not None:
            raise MalformedError("snapshot has two headers")
        if not FORMAT <= head.format <= self.newest:
            raise UnknownFormatError(
                f"snapshot format {head.format}, this version reads {FORMAT} to {self.newest}"
            )
        self.head = head

    def _namespace(self) -> NamespaceState:
        if not self.namespaces:
            raise MalformedError("snapshot has records before its first namespace")
        return self.namespaces[-1]

    def _ownership_record(self, record: OwnershipRecord) -> OwnershipRecord:
        return record._replace(executor=self.shared.setdefault(record.executor, record.executor))

    def _shard(self, row: Any) -> Shard:
        key, state, executor, epoch, cause, previous, since_ms, claimed_epoch = row[:_MARKS_AT]
        values, share = row[_MARKS_AT:], self.shared.setdefault
        marks = self.marks.get(values)
        if marks is None:
            marks = Marks(**dict(zip(SHARD_FIELDS[_MARKS_AT:], values, strict=True)))
            self.marks[values] = marks
        executor, previous = share(executor, executor), share(previous, previous)
        if len(self.shared) < _SHARED_MAX:
            since_ms = share(since_ms, since_ms)
        return Shard(key, state, executor, epoch, cause, previous, since_ms, claimed_epoch, marks)


def read_snapshot(
    parts: Iterable[bytes], newest: int = FORMATS.newest
) -> Generator[None, None, ClusterState]:
    """Build a new state from snapshot parts, yielding after each part.

    Raises UnknownFormatError if the snapshot is corrupt, incomplete or from a newer version.
    """
    builder = _SnapshotBuilder(newest)
    for part in parts:
        try:
            tag, raw = _part.decode(part)
            decoder = _part_decoders.get(tag)
            if decoder is None or (builder.head is None and tag != "head") or builder.is_complete:
                raise MalformedError(f"unexpected snapshot part {tag!r}")
            builder.add_part(tag, decoder.decode(raw))
        except _UNREADABLE as error:
            raise MalformedError(f"not a readable snapshot: {error}") from error
        yield
    head = builder.head
    if head is None or not builder.is_complete:
        raise MalformedError("snapshot is incomplete")
    image = ClusterImage(
        cluster_id=head.cluster_id,
        next_epoch=head.next_epoch,
        next_revision=head.next_revision,
        once=tuple(builder.once),
        namespaces=(),
        moved=tuple(builder.moved),
        former=tuple(builder.former),
        former_id=head.former_id,
        format=head.format,
    )
    return ClusterState.of(image, builder.namespaces)


def _once_row(key: str, digest: str, outcome: Outcome) -> _OnceRow:
    if isinstance(outcome, Applied):
        return _OnceRow(key, digest, outcome, None)
    return _OnceRow(key, digest, None, outcome)


def _outcome_of(row: _OnceRow) -> Outcome:
    outcome = row.applied or row.refused
    if outcome is None:
        raise MalformedError("snapshot has an idempotency key without an outcome")
    return outcome
