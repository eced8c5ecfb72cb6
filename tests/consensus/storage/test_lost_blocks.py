"""A journal with a zeroed, stale or misplaced disk block is refused, or has lost nothing.

`history` holds the files after each commit, as a kill would leave them, and at last after a clean
stop. A stale block has the content that it had after an earlier commit.
"""

import itertools
import shutil
import sqlite3
from contextlib import closing
from dataclasses import replace
from typing import NamedTuple

import pytest

from coordinator.consensus.storage import sqlite
from coordinator.consensus.storage.disk import Batch, JournalRefused, RecoveredState
from coordinator.consensus.storage.sqlite import FILE_NAME, RECORD_NAME
from tests.consensus.storage.journals import make_entries, opened_journal
from tests.sim.disk import SimDisk

BLOCK_BYTES = 4096
WAL_NAME = f"{FILE_NAME}-wal"


def append(first, count, term, **changes):
    return Batch(entries=make_entries(first, count, term, size=500), **changes)


BATCHES = [
    append(1, 10, 1, term_and_vote=(1, "n1"), notes={"nonce": "a"}),
    *(append(index, 2, 1) for index in range(11, 21, 2)),
    Batch(chunks={(5, 0): b"old"}, snapshot=(5, 1)),
    Batch(term_and_vote=(2, None)),
    Batch(term_and_vote=(2, "n2")),
    append(15, 1, 2, delete_from=15),
    *(append(index, 1, 2) for index in range(16, 21)),  # the same indexes and sizes as before
    Batch(notes={"nonce": "b"}),
    Batch(chunks={(9, 0): b"new"}, snapshot=(9, 1)),
    Batch(delete_before=9),
    Batch(term_and_vote=(3, "n3")),
    *(append(index, 1, 3) for index in range(21, 29)),
]


class Moment(NamedTuple):
    files: dict[str, bytes]
    state: RecoveredState


def read_files(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def acknowledged(state):
    """Obsolete snapshot chunks are no part of what the node has promised to keep."""
    return replace(state, stale=())


@pytest.fixture
def history(ram_dir, monkeypatch):
    monkeypatch.setattr(sqlite, "CHECKPOINT_PAGES", 16)  # so that the WAL is reused several times
    model, moments = SimDisk("n1"), []
    with opened_journal(ram_dir / "original") as (file, _):
        for batch in BATCHES:
            file.commit(batch)
            model.commit(batch)
            moments.append(Moment(read_files(ram_dir / "original"), acknowledged(model.load())))
    return [*moments, Moment(read_files(ram_dir / "original"), moments[-1].state)]


@pytest.fixture
def load(ram_dir):
    """A function that returns the state in these files, or None if they are refused."""
    folder = ram_dir / "damaged"

    def load_once():
        try:
            with opened_journal(folder) as (_, recovered):
                return acknowledged(recovered)
        except JournalRefused:
            return None

    def load_files(files):
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        for name, data in files.items():
            (folder / name).write_bytes(data)
        return load_once() or load_once()  # a supervisor restarts a node that has refused

    return load_files


def blocks_of(data):
    return [data[offset : offset + BLOCK_BYTES] for offset in range(0, len(data), BLOCK_BYTES)]


def damaged_copies(files, earlier, kind):
    """Yield a description and the files, for each way to damage one block."""
    for name, data in files.items():
        blocks = blocks_of(data)
        versions = [blocks_of(moment.files.get(name, b"")) for moment in earlier]
        for number, block in enumerate(blocks):
            candidates = {
                "zeroed": [b""],
                "stale": [version[number] for version in versions if number < len(version)],
                "misplaced": blocks[max(0, number - 2) : number + 3],
            }[kind]
            fitted = {other.ljust(len(block), b"\0")[: len(block)] for other in candidates}
            for other in fitted - {block}:
                damaged = b"".join([*blocks[:number], other, *blocks[number + 1 :]])
                yield f"block {number} of {name}", files | {name: damaged}


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["zeroed", "stale", "misplaced"])
@pytest.mark.parametrize("step", [8, 14, 18, -2, -1])
def test_a_damaged_block_is_refused_or_harmless(history, load, kind, step):
    files, state = history[step]
    assert load(files) == state
    refusals = 0
    for where, damaged in damaged_copies(files, history[:step], kind):
        loaded = load(damaged)
        if loaded is None:
            refusals += 1
        else:
            # The layer above verifies the snapshot's own checksum.
            assert replace(loaded, snapshot=state.snapshot) == state, where
    assert refusals > 0


def test_stale_pages_after_a_clean_stop_are_noticed_without_the_record_file(history, load):
    files, state = history[-1]
    for where, damaged in damaged_copies({FILE_NAME: files[FILE_NAME]}, history[:-1], "stale"):
        loaded = load(damaged)
        assert loaded is None or loaded.entries == state.entries, where


def test_a_lost_write_stays_detectable_while_the_node_keeps_running(ram_dir, load):
    folder = ram_dir / "running"
    with opened_journal(folder) as (file, _):
        file.commit(append(1, 1, 1, term_and_vote=(1, "n1")))
        file._db.execute("delete from promise")  # as SQLite sees it after reading an older page
        file.commit(Batch(notes={"nonce": "a"}))
    assert load(read_files(folder)) is None


def test_a_changed_generation_does_not_hide_a_lost_wal(history, load, ram_dir):
    files = history[-2].files | {WAL_NAME: b""}
    assert load(files) is None
    (ram_dir / "copy").write_bytes(files[FILE_NAME])
    with closing(sqlite3.connect(ram_dir / "copy")) as db:
        query = "select rootpage from sqlite_master where name = 'commit_record'"
        end = db.execute(query).fetchone()[0] * BLOCK_BYTES
    for offset in range(end - 32, end):  # a page is filled from its end
        main = bytearray(files[FILE_NAME])
        main[offset] ^= 0x40
        assert load(files | {FILE_NAME: main}) is None, offset


@pytest.mark.heavy
def test_a_stale_or_shortened_file_is_refused_or_harmless(history, load):
    for step in (14, -2, -1):
        files, state = history[step]
        for name, data in files.items():
            versions = {moment.files[name] for moment in history[:step]}
            versions |= {data[:length] for length in range(0, len(data), BLOCK_BYTES)}
            for version in versions:
                assert load(files | {name: version}) in (None, state), (step, name)


@pytest.mark.parametrize("record", [b"", bytes(36), b"garbage" * 9, "older"])
def test_a_journal_needs_no_current_record_file(history, load, record):
    """A power failure can leave any of these, because the file is not synced."""
    files, state = history[-2]
    for data in [one.files[RECORD_NAME] for one in history[:-2]] if record == "older" else [record]:
        assert load(files | {RECORD_NAME: data}) == state


def test_a_torn_last_write_is_accepted(history, load):
    """Any one block of the write is missing, or is the only one that arrived."""
    outcomes = set()
    for before, after in itertools.pairwise(history[:-1]):
        new = blocks_of(after.files[WAL_NAME])
        old = blocks_of(before.files[WAL_NAME].ljust(len(after.files[WAL_NAME]), b"\0"))
        # SQLite syncs a new header before it writes frames.
        old[0] = new[0][:32] + old[0][32:]
        for number in (number for number, block in enumerate(new) if block != old[number]):
            for most, one in ((new, old), (old, new)):
                torn = b"".join([*most[:number], one[number], *most[number + 1 :]])
                state = load(before.files | {WAL_NAME: torn})
                assert state in (before.state, after.state)
                outcomes.add(state == after.state)
    assert False in outcomes


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["zeroed", "stale", "misplaced"])
def test_after_a_power_failure_only_damage_to_the_last_writes_can_go_unnoticed(history, load, kind):
    """The record file is then out of date. One block can hold the ends of two commits."""
    for step in range(4, len(history) - 1, 4):
        files = history[step].files
        recent_states = [moment.state for moment in history[step - 3 : step + 1]]
        for where, damaged in damaged_copies({WAL_NAME: files[WAL_NAME]}, history[:step], kind):
            state = load(files | damaged | {RECORD_NAME: b""})
            assert state is None or state in recent_states, (step, where)
