"""Fuzz targets for a node's journal: its database, write-ahead file and commit record.

Random bytes would never pass as a SQLite file, so an input is a list of `EDIT`s that damage a real
journal. The journal must then be refused, or load as it was after one of its commits. With an
undamaged commit record, that must be the last commit.
"""

import contextlib
import enum
import functools
from dataclasses import replace
from struct import Struct
from typing import Final

from coordinator.consensus.base.codec import Malformed
from coordinator.consensus.storage.disk import Batch, JournalRefused, RecoveredState
from coordinator.consensus.storage.snapshot_format import SnapshotReader, SnapshotWriter
from coordinator.consensus.storage.sqlite import FILE_NAME, RECORD_NAME, read_notes
from tests.consensus.storage.journals import make_entries, opened_journal
from tests.fuzz.target import Target, scratch_folder

FILES: Final = (FILE_NAME, f"{FILE_NAME}-wal", RECORD_NAME)
EDIT: Final = Struct("<BBHB")
"""The index in `FILES`, the `Damage`, a position and a value."""
EDITS_MAX: Final = 4
SECTOR_BYTES: Final = 512
PAGE_BYTES: Final = 4096

Files = dict[str, bytes]


class Damage(enum.IntEnum):
    FLIP_USED_BYTE = 0  # most of a small database is zeros
    FLIP_BYTE = 1
    ZERO_SECTOR = 2
    COPY_PAGE = 3
    OUTDATED_PAGE = 4  # a lost write
    TRUNCATE = 5
    DELETE = 6


def batches() -> list[Batch]:
    """Return one commit of each kind."""
    writer = SnapshotWriter((*make_entries(3, 2),))
    writer.add(b"state")
    writer.close()
    chunks = {(4, 0): bytes(writer.encoded[:40]), (4, 1): bytes(writer.encoded[40:])}
    return [
        Batch(entries=make_entries(1, 5), term_and_vote=(1, "n2"), notes={"nonce": "a"}),
        Batch(chunks=chunks, snapshot=(4, 2), delete_before=3, notes={"members": "{}"}),
        Batch(entries=make_entries(6, 2, size=2500)),
        Batch(delete_from=7, entries=make_entries(7, 2, term=2), term_and_vote=(2, None)),
        Batch(entries=make_entries(9, 1, term=2)),
    ]


@functools.cache
def history() -> tuple[list[Files], list[RecoveredState]]:
    """Return the files after each commit and after closing, and the state that each loads as."""
    with scratch_folder() as folder:

        def files() -> Files:
            return {
                name: (folder / name).read_bytes() for name in FILES if (folder / name).exists()
            }

        with opened_journal(folder) as (journal, _):
            versions = [files()]
            for batch in batches():
                journal.commit(batch)
                versions.append(files())
        versions.append(files())
    return versions, [load(version) for version in versions]


def load(files: Files) -> RecoveredState:
    """Load a journal as a node does. Raises JournalRefused, or Malformed for its snapshot."""
    with scratch_folder() as folder:
        for name, content in files.items():
            (folder / name).write_bytes(content)
        with contextlib.suppress(JournalRefused):
            read_notes(str(folder))
        with opened_journal(folder) as (_, state):
            if state.snapshot is not None:
                reader = SnapshotReader()
                reader.feed(state.snapshot)
                reader.covered()
            return replace(state, stale=())  # these chunks are only deleted


@functools.lru_cache(maxsize=16)
def used_positions(content: bytes) -> list[int]:
    """Judge eight bytes at a time, so that SQLite's random salts do not change the result."""
    words = (start for start in range(0, len(content), 8) if any(content[start : start + 8]))
    return [at for start in words for at in range(start, min(start + 8, len(content)))] or [0]


def damaged(content: bytes, older: bytes, damage: Damage, position: int, value: int) -> bytes:
    result = bytearray(content)
    anywhere = position * len(content) >> 16
    page = anywhere - anywhere % PAGE_BYTES
    match damage:
        case Damage.FLIP_USED_BYTE:
            used = used_positions(content)
            result[used[position % len(used)]] ^= value
        case Damage.FLIP_BYTE:
            result[anywhere] ^= value
        case Damage.ZERO_SECTOR:
            sector = anywhere - anywhere % SECTOR_BYTES
            result[sector : sector + SECTOR_BYTES] = bytes(SECTOR_BYTES)
        case Damage.COPY_PAGE:
            source = value * PAGE_BYTES % len(content)
            result[page : page + PAGE_BYTES] = content[source : source + PAGE_BYTES]
        case Damage.OUTDATED_PAGE:
            result[page : page + PAGE_BYTES] = older[page : page + PAGE_BYTES].ljust(
                PAGE_BYTES, b"\0"
            )
        case _:
            del result[anywhere:]
    return bytes(result[: len(content)])


def fuzz_journal(version: int, data: bytes) -> None:
    versions, states = history()
    files = dict(versions[version])
    count = min(len(data) // EDIT.size, EDITS_MAX)
    for file, kind, position, value in EDIT.iter_unpack(data[: count * EDIT.size]):
        name, damage = FILES[file % len(FILES)], Damage(kind % len(Damage))
        if damage is Damage.DELETE:
            files.pop(name, None)
        elif files.get(name):
            older = versions[value % (len(versions) - 1)][name]
            files[name] = damaged(files[name], older, damage, position, value)
    try:
        state = load(files)
    except JournalRefused, Malformed:
        assert files != versions[version]
        return
    if files.get(RECORD_NAME) == versions[version][RECORD_NAME]:
        assert state == states[-1], "acknowledged commits were lost or changed"
    else:
        assert state in states, "the journal never had this state"


def seeds() -> list[bytes]:
    lost_record = EDIT.pack(2, Damage.DELETE, 0, 0)
    edits = [
        EDIT.pack(file, damage, position, 1)
        for file in (0, 1)
        for damage in Damage
        for position in (20_000, 65_000)
    ]
    # The name of the record's table gets a capital letter, and the page with the term is outdated.
    renamed = EDIT.pack(0, Damage.FLIP_USED_BYTE, 385, 0x20) + EDIT.pack(
        0, Damage.OUTDATED_PAGE, 8193, 1
    )
    return [b"", renamed, *edits, *(lost_record + edit for edit in edits[1::2])]


MODULES: Final = ("coordinator.consensus.storage",)
TARGETS: Final = {
    "journal_killed": Target(functools.partial(fuzz_journal, -2), MODULES, seeds()),
    "journal_closed": Target(functools.partial(fuzz_journal, -1), MODULES, seeds()),
}
