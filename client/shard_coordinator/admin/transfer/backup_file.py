"""The backup file: JSON lines with a header, the parts, and the SHA-256 of all earlier lines."""

import gzip
import hashlib
import zlib
from collections.abc import Collection, Iterator
from itertools import chain
from pathlib import Path
from typing import Final, Literal

import msgspec

from shard_coordinator._support.atomic_file import replace_file
from shard_coordinator.admin.transfer.records import Backup, BackupSummary, Part
from shard_coordinator.errors import BadFile
from shard_coordinator.wire.protocol import decoded, encoded

VERSION: Final = 1
_LINE_BYTES_MAX: Final = 2 << 20  # A part fits in a request body of 1 MiB.
_UNREADABLE: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)


class _Identity(msgspec.Struct, frozen=True):
    """The header fields that every version has."""

    format: Literal["shard-coordinator-backup"]
    version: int


class _Header(_Identity, frozen=True):
    cluster_id: str
    saved_at: str
    next_epoch: int


def write_backup(path: Path, backup: Backup, *, force: bool) -> BackupSummary:
    """Replace the file atomically. Without `force`, only a backup of the same cluster is replaced.

    Otherwise a scheduled save would replace the last good backup just after a total loss.
    """
    summary = backup.summary()
    if not force and path.is_file() and path.stat().st_size:
        advice = "choose another name, or force the save to replace it"
        try:
            with path.open("rb") as file:
                earlier = _read_header(path, file.readline(_LINE_BYTES_MAX))
        except BadFile:
            raise BadFile(f"{path} exists and is not a backup of this version: {advice}") from None
        if earlier.cluster_id != backup.cluster_id:
            raise BadFile(
                f"{path} is a backup of cluster {earlier.cluster_id}, but this is cluster"
                f" {backup.cluster_id}, which may have lost its state: {advice}"
            )
    replace_file(path, _lines(backup))
    return summary


def read_backup(path: Path, only: Collection[str] = ()) -> tuple[Backup, BackupSummary]:
    """Read and verify a whole file, keeping all namespaces or `only` some. Raises `BadFile`."""
    damaged = BadFile(f"{path} is damaged or incomplete: use another copy of the backup")
    with path.open("rb") as file:
        first = file.readline(_LINE_BYTES_MAX)
        header, digest = _read_header(path, first), hashlib.sha256(first)
        backup = Backup(header.cluster_id, header.saved_at, header.next_epoch, [])
        try:
            while (line := file.readline(_LINE_BYTES_MAX)) != _trailer(digest.hexdigest()):
                part = decoded(line, Part)
                if not only or part.namespace in only:
                    backup.parts.append(part)
                digest.update(line)
            if file.read(1):
                raise damaged
            summary = backup.summary()
        except _UNREADABLE:
            raise damaged from None
    if missing := set(only).difference(summary.namespaces):
        raise BadFile(f"{path} has no namespace {min(missing)!r}")
    return backup, summary


def is_backup(path: Path) -> bool:
    """Whether the file starts like a backup of any version, even a compressed one."""
    if not path.is_file():
        return False
    with path.open("rb") as file:
        is_compressed = file.read(2) == b"\x1f\x8b"
    try:
        with gzip.open(path) if is_compressed else path.open("rb") as stream:
            decoded(stream.readline(_LINE_BYTES_MAX), _Identity)
    except (*_UNREADABLE, gzip.BadGzipFile, EOFError, zlib.error):
        return False
    return True


def _read_header(path: Path, line: bytes) -> _Header:
    try:
        version = decoded(line, _Identity).version
        if version != VERSION:
            raise BadFile(
                f"{path} has backup version {version}, but this program reads version {VERSION}:"
                " use the program version that saved it"
            )
        return decoded(line, _Header)
    except _UNREADABLE:
        raise BadFile(f"{path} is not a backup, or it is compressed or damaged") from None


def _lines(backup: Backup) -> Iterator[bytes]:
    header = _Header(
        "shard-coordinator-backup", VERSION, backup.cluster_id, backup.saved_at, backup.next_epoch
    )
    digest = hashlib.sha256()
    for record in chain([header], backup.parts):
        line = encoded(record) + b"\n"
        digest.update(line)
        yield line
    yield _trailer(digest.hexdigest())


def _trailer(checksum: str) -> bytes:
    return encoded({"sha256": checksum}) + b"\n"
