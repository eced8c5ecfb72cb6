"""The SQLite journal recovers all committed data and refuses damaged files.

The journal is a node's Raft state on disk: log entries as (command, index, term), the term and vote
(table `promise`), notes (node metadata), and snapshot chunks keyed by (snapshot index, chunk
number). Each Raft step commits one `Batch`. `snapshot=(index, chunk count)` makes a snapshot the
current one. WAL is SQLite's write-ahead file.
"""

import contextlib
import functools
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from coordinator.consensus.storage.disk import (
    Batch,
    DiskFailed,
    DiskUnwritable,
    JournalRefused,
    RecoveredState,
)
from coordinator.consensus.storage.journal import CHUNK_BYTES, Journal
from coordinator.consensus.storage.sqlite import FILE_NAME, FORMAT, open_journal
from tests.sim.disk import SimDisk


@pytest.fixture
def fast_dir(tmp_path):
    """A folder whose syncs cost nothing, for tests of many commits."""
    memory = Path("/dev/shm")  # noqa: S108 - a private folder is made in it
    with tempfile.TemporaryDirectory(dir=memory if memory.is_dir() else tmp_path) as folder:
        yield Path(folder)


def open_and_load(folder, node="n1"):
    """Return the open file and its recovered state."""
    file = open_journal(str(folder), node)
    try:
        return file, file.load()
    except BaseException:
        file.close()
        raise


@contextlib.contextmanager
def journal(folder, node="n1"):
    file, recovered = open_and_load(folder, node)
    try:
        yield file, recovered
    finally:
        file.close()


def entries(first, count, term=1, size=20):
    return [
        (b"\0" + bytes([index % 251]) * size, index, term) for index in range(first, first + count)
    ]


def copy_as_if_killed(folder, to):
    """Copy the files as a killed process would leave them."""
    shutil.rmtree(to, ignore_errors=True)
    shutil.copytree(folder, to)
    return to


def journal_after_crash(folder, commits=6):
    """Return a journal folder as a kill leaves it. Step n stores term n and three entries."""
    with journal(folder) as (file, _):
        for number in range(commits):
            batch = Batch(
                entries=entries(first=1 + 3 * number, count=3),
                term_and_vote=(number + 1, f"v{number}"),
            )
            file.commit(batch)
        return copy_as_if_killed(folder, folder.with_name("crashed"))


def open_error(folder, node="n1"):
    """Check that opening is refused in one line that names the folder, and return that line."""
    with pytest.raises(JournalRefused) as raised:
        open_and_load(folder, node)
    message = str(raised.value)
    assert str(folder) in message
    assert "\n" not in message
    return message


# Recovery.


def test_a_new_journal_is_empty_and_then_returns_its_commits(tmp_path):
    folder = tmp_path / "not" / "there"
    with journal(folder) as (file, recovered):
        assert recovered == RecoveredState()
        file.commit(
            Batch(entries=entries(first=1, count=5), term_and_vote=(3, "n2"), notes={"nonce": "a"})
        )
        file.commit(
            Batch(
                delete_from=4,
                entries=entries(first=4, count=1, term=3),
                delete_before=2,
                term_and_vote=(4, None),
            )
        )
    with journal(folder) as (_, recovered):
        assert (recovered.term, recovered.vote, recovered.notes) == (4, None, {"nonce": "a"})
        assert list(recovered.entries) == [
            *entries(first=2, count=2),
            *entries(first=4, count=1, term=3),
        ]


def test_commits_survive_a_kill(tmp_path):
    crashed = journal_after_crash(tmp_path / "a")
    with journal(crashed) as (_, recovered):
        assert (recovered.term, recovered.vote) == (6, "v5")
        assert list(recovered.entries) == entries(first=1, count=18)


def test_a_snapshot_is_current_from_its_last_chunk_on(tmp_path):
    with journal(tmp_path) as (file, _):
        file.commit(
            Batch(entries=entries(first=1, count=1), chunks={(9, 0): b"one", (9, 1): b"two"})
        )
        file.commit(Batch(chunks={(9, 2): b"three"}, snapshot=(9, 3)))
        file.commit(Batch(chunks={(20, 0): b"half"}))
    with journal(tmp_path) as (file, recovered):
        assert recovered.snapshot == b"onetwothree"
        assert recovered.snapshot_id == (9, 3)
        assert recovered.stale == ((20, 0),)  # the chunk of an unfinished snapshot
        file.commit(Batch(drops=list(recovered.stale)))
    with journal(tmp_path) as (_, recovered):
        assert recovered.stale == ()


operations = st.lists(
    st.one_of(
        st.tuples(st.just("add"), st.integers(1, 4)),
        st.tuples(st.just("cut_end"), st.integers(0, 6)),
        st.tuples(st.just("cut_front"), st.integers(0, 6)),
        st.tuples(st.just("install"), st.integers(5, 9)),
        st.tuples(st.just("vote"), st.integers(0, 3)),
        st.tuples(st.just("snapshot"), st.integers(0, 3 * CHUNK_BYTES)),
        st.tuples(st.just("sync"), st.just(0)),
    ),
    max_size=40,
)


def apply_script(journal_file, script):
    """Apply changes as PySyncObj would, then sync."""
    term = 0
    journal_file.keep_head, journal_file.keep_tail = 1, 2
    if not len(journal_file):
        journal_file.add(b"\1", 1, 0)
    for action, number in script:
        last = journal_file[-1][1]
        if action == "add":
            for offset in range(number):
                journal_file.add(b"\0" + bytes(offset), last + 1 + offset, term)
        elif action == "cut_end":
            journal_file.deleteEntriesFrom(max(1, len(journal_file) - number))
        elif action == "cut_front":
            journal_file.deleteEntriesTo(number)
        elif action == "install":
            journal_file.clear()
            journal_file.add(b"\0f", last + number, term)
            journal_file.add(b"\0l", last + number + 1, term)
            journal_file.snapshot_storage.put(b"i" * number, last + number + 1, at_once=True)
            journal_file.sync()
        elif action == "vote":
            term += number
            journal_file.setCurrentTerm(term, f"n{number}" if number else None)
        elif action == "snapshot" and not journal_file.snapshot_storage.is_busy:
            journal_file.snapshot_storage.put(b"s" * (number + 1), last, at_once=False)
        elif action == "sync":
            journal_file.sync()
    while journal_file.is_behind:
        journal_file.sync()
    journal_file.sync()


@settings(
    max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(script=operations)
def test_the_file_matches_the_simulated_disk_for_any_changes(fast_dir, script):
    folder = fast_dir / "journal"
    shutil.rmtree(folder, ignore_errors=True)
    sim = SimDisk("n1")
    simulated_journal = Journal(sim, sim.load())
    apply_script(simulated_journal, script)
    with journal(folder) as (file, recovered):
        file_journal = Journal(file, recovered)
        apply_script(file_journal, script)
        crashed = copy_as_if_killed(folder, folder.with_name(folder.name + "-left"))
    with journal(crashed) as (_, recovered):
        assert recovered == sim.load()
        assert recovered.entries == tuple(file_journal[:])
        assert (recovered.term, recovered.vote) == (
            file_journal.getCurrentTerm(),
            file_journal.getVotedForNodeId(),
        )


def test_every_commit_is_synced_and_the_file_is_locked_exclusively(tmp_path):
    with journal(tmp_path) as (file, _):
        pragmas = [
            file._db.execute(f"pragma {name}").fetchone()[0]
            for name in ("journal_mode", "synchronous", "locking_mode")
        ]
        assert pragmas == ["wal", 2, "exclusive"]  # 2: full, so the write-ahead file is synced
        assert not (tmp_path / f"{FILE_NAME}-shm").exists()


def test_a_large_snapshot_leaves_no_large_write_ahead_file(tmp_path):
    with journal(tmp_path) as (file, _):
        chunks = {(9, number): bytes(CHUNK_BYTES) for number in range(80)}
        file.commit(Batch(chunks=chunks, snapshot=(9, 80)))
        wal = tmp_path / f"{FILE_NAME}-wal"
        assert wal.stat().st_size > 20_000_000  # 80 chunks of 256 KiB
        file.commit(Batch(term_and_vote=(1, None)))
        assert wal.stat().st_size <= 8 << 20


# Crashes.


def test_a_torn_wal_recovers_only_complete_steps(fast_dir):
    crashed = journal_after_crash(fast_dir / "a")
    wal = crashed / f"{FILE_NAME}-wal"
    content = wal.read_bytes()
    recovered_step_counts = set()
    # A prime, so the cuts fall at varied offsets in a frame.
    for length in range(len(content), 0, -997):
        torn = copy_as_if_killed(crashed, fast_dir / "torn")
        (torn / wal.name).write_bytes(content[:length])
        with journal(torn) as (_, recovered):
            steps, rest = divmod(len(recovered.entries), 3)
            assert rest == 0
            assert recovered.term == steps
            assert list(recovered.entries) == entries(first=1, count=3 * steps)
            recovered_step_counts.add(steps)
    assert recovered_step_counts == set(range(7))  # every prefix of the six steps occurred


def test_a_damaged_last_step_is_dropped_and_a_damaged_middle_is_rejected(tmp_path):
    crashed = journal_after_crash(tmp_path / "a")
    wal = crashed / f"{FILE_NAME}-wal"
    content = bytearray(wal.read_bytes())
    frame_bytes = 24 + 4096  # a frame header and a page
    last = copy_as_if_killed(crashed, tmp_path / "last")
    end = bytearray(content)
    end[-100] ^= 1
    (last / wal.name).write_bytes(end)
    with journal(last) as (_, recovered):
        assert recovered.term == 5  # step 6 was dropped
    content[32 + frame_bytes // 2] ^= 1  # inside the first frame, after the 32-byte file header
    wal.write_bytes(content)
    assert "write-ahead file is damaged at frame 0" in open_error(crashed)


def test_a_half_created_file_is_ignored(tmp_path):
    (tmp_path / "journal.new").write_bytes(b"half of it")
    with journal(tmp_path) as (_, recovered):
        assert recovered == RecoveredState()


# Refused files.


@pytest.mark.parametrize("length", [0, 50, 100, 4096, 12_000])
def test_a_truncated_file_is_refused_with_advice(tmp_path, length):
    with journal(tmp_path) as (file, _):
        file.commit(Batch(entries=entries(first=1, count=200, size=200), term_and_vote=(1, None)))
    path = tmp_path / FILE_NAME
    path.write_bytes(path.read_bytes()[:length])
    message = open_error(tmp_path)
    assert "truncated" in message or "damaged" in message
    assert "move the directory aside" in message


def test_flipped_bytes_are_detected_or_harmless(fast_dir):
    with journal(fast_dir / "a") as (file, recovered):
        file.commit(
            Batch(
                entries=entries(first=1, count=60, size=300),
                term_and_vote=(1, "n2"),
                notes={"nonce": "a"},
            )
        )
    with journal(fast_dir / "a") as (_, recovered):
        original = recovered
    content = (fast_dir / "a" / FILE_NAME).read_bytes()
    rejected = 0
    for at in range(0, len(content), 401):
        flipped = copy_as_if_killed(fast_dir / "a", fast_dir / "turned")
        data = bytearray(content)
        data[at] ^= 0x55
        (flipped / FILE_NAME).write_bytes(data)
        try:
            with journal(flipped) as (_, recovered):
                assert (recovered.term, recovered.vote, recovered.entries) == (
                    original.term,
                    original.vote,
                    original.entries,
                )
        except JournalRefused:
            rejected += 1
    assert rejected > 50  # the entries alone fill 18 kB, and every 401st byte was flipped


def test_a_file_that_is_not_a_journal_is_refused(tmp_path):
    path = tmp_path / FILE_NAME
    path.write_bytes(b"something else " * 100)
    assert "is not a SQLite file" in open_error(tmp_path)
    path.unlink()
    with contextlib.closing(sqlite3.connect(path)) as foreign:
        foreign.execute("create table theirs (x)")
    assert "belongs to another program" in open_error(tmp_path)


def test_the_file_of_another_node_is_refused(tmp_path):
    with journal(tmp_path, "n1"):
        pass
    message = open_error(tmp_path, "n2")
    assert "belongs to node 'n1', not 'n2'" in message
    assert "correct node.name or storage.dir" in message


def test_a_newer_format_is_refused_and_the_newer_version_named_as_the_remedy(tmp_path):
    with journal(tmp_path):
        pass
    execute_sql(tmp_path, f"pragma user_version = {FORMAT + 1}")
    message = open_error(tmp_path)
    assert f"has format {FORMAT + 1}" in message
    assert "start the newer version" in message


def execute_sql(folder, *statements):
    with contextlib.closing(sqlite3.connect(folder / FILE_NAME, isolation_level=None)) as db:
        for statement in statements:
            db.execute(statement)


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("update entry set command = x'00ff' where number = 3", "its entry 3 is damaged"),
        ("update entry set term = 9 where number = 4", "its entry 4 is damaged"),
        ("delete from entry where number = 2", "its entries after 1 are missing"),
        ("update promise set term = 1", "its term and vote are damaged"),
        ("update promise set vote = null", "its term and vote are damaged"),
        ("update note set value = 'n3' where name = 'nonce'", "its note 'nonce' is damaged"),
        ("update entry set command = 'text' where number = 3", "is damaged (a bytes-like"),
        ("update entry set term = 'text' where number = 3", "is damaged ("),
        ("delete from chunk where number = 0", "1 parts of its snapshot are missing"),
    ],
)
def test_a_changed_row_is_refused(tmp_path, statement, expected):
    with journal(tmp_path) as (file, _):
        file.commit(
            Batch(entries=entries(first=1, count=5), term_and_vote=(7, "n2"), notes={"nonce": "a"})
        )
        file.commit(Batch(chunks={(3, 0): b"one", (3, 1): b"two"}, snapshot=(3, 2)))
    execute_sql(tmp_path, statement)
    assert expected in open_error(tmp_path)


def test_a_missing_wal_is_an_error_only_after_a_crash(tmp_path):
    crashed = journal_after_crash(tmp_path / "a")
    (crashed / f"{FILE_NAME}-wal").unlink()
    assert "write-ahead file is missing" in open_error(crashed)
    assert not (tmp_path / "a" / f"{FILE_NAME}-wal").exists()  # clean shutdown
    with journal(tmp_path / "a") as (_, recovered):
        assert recovered.term == 6


def test_a_lost_main_file_is_noticed(tmp_path):
    crashed = journal_after_crash(tmp_path / "a")
    (crashed / FILE_NAME).unlink()
    assert "is missing, but its write-ahead file exists" in open_error(crashed)


def test_only_one_process_can_open_a_folder(tmp_path):
    with journal(tmp_path):
        assert "in use by another process" in open_error(tmp_path)
        program = (
            "import sys; from coordinator.consensus.storage.sqlite import open_journal\n"
            f"open_journal({str(tmp_path)!r}, 'n1')"
        )
        result = subprocess.run(
            [sys.executable, "-c", program], capture_output=True, text=True, check=False, timeout=30
        )
        assert "in use by another process" in result.stderr
    with journal(tmp_path):
        pass


def test_a_file_that_another_program_has_open_is_refused(tmp_path):
    with journal(tmp_path):
        pass
    with contextlib.closing(sqlite3.connect(tmp_path / FILE_NAME, isolation_level=None)) as db:
        db.execute("begin exclusive")
        assert "another program has it open" in open_error(tmp_path)


def test_a_path_that_is_not_a_directory_is_refused(tmp_path):
    (tmp_path / "file").write_text("")
    assert "cannot be used" in open_error(tmp_path / "file")


# Unwritable disk.


def test_a_commit_on_a_full_disk_is_atomic_and_retryable(tmp_path):
    with journal(tmp_path) as (file, _):
        file.commit(Batch(entries=entries(first=1, count=3), term_and_vote=(1, None)))
        (pages,) = file._db.execute("pragma page_count").fetchone()
        file._db.execute(f"pragma max_page_count = {pages + 2}")
        large = Batch(entries=entries(first=4, count=300, size=500), term_and_vote=(2, "n2"))
        for _ in range(2):
            with pytest.raises(DiskUnwritable, match="full"):
                file.commit(large)
        with journal(copy_as_if_killed(tmp_path, tmp_path.with_name("full"))) as (_, recovered):
            assert (recovered.term, len(recovered.entries)) == (1, 3)
        file._db.execute("pragma max_page_count = 1000000")
        file.commit(large)
    with journal(tmp_path) as (_, recovered):
        assert (recovered.term, recovered.vote, len(recovered.entries)) == (2, "n2", 303)


def test_a_commit_on_a_read_only_disk_is_atomic_and_retryable(tmp_path):
    with journal(tmp_path) as (file, _):
        file._db.execute("pragma query_only = on")
        with pytest.raises(DiskUnwritable, match="readonly"):
            file.commit(Batch(entries=entries(first=1, count=3), term_and_vote=(1, None)))
        file._db.execute("pragma query_only = off")
        file.commit(Batch(entries=entries(first=1, count=3), term_and_vote=(1, None)))
    with journal(tmp_path) as (_, recovered):
        assert recovered.term == 1


def test_a_closed_journal_rejects_commits(tmp_path):
    with journal(tmp_path) as (file, _):
        pass
    with pytest.raises(DiskFailed, match="closed"):
        file.commit(Batch(term_and_vote=(1, None)))
    file.close()  # a second time does nothing


@contextlib.contextmanager
def small_filesystem(folder, kilobytes):
    folder.mkdir()
    mount = ["/bin/mount", "-t", "tmpfs", "-o", f"size={kilobytes}k", "tmpfs", str(folder)]
    try:
        result = subprocess.run(mount, capture_output=True, check=False, timeout=10)
    except OSError as error:
        pytest.skip(f"no mount here: {error}")
    if result.returncode:
        pytest.skip(f"mounting is not permitted: {result.stderr.decode().strip()}")
    try:
        yield folder
    finally:
        subprocess.run(["/bin/umount", "-l", str(folder)], check=True, timeout=10)


def test_a_full_filesystem_loses_no_accepted_commit(tmp_path):
    with small_filesystem(tmp_path / "small", 600) as folder:
        file, _ = open_and_load(folder)
        written = 0
        with pytest.raises(DiskUnwritable):  # noqa: PT012 - which commit is refused is not known
            for number in range(200):
                file.commit(Batch(entries=entries(first=1 + 10 * number, count=10, size=400)))
                written += 10
        assert written > 100
        with pytest.raises(DiskUnwritable):
            file.commit(Batch(entries=entries(first=1 + written, count=10, size=400)))
        with journal(copy_as_if_killed(folder, tmp_path / "killed")) as (_, recovered):
            assert list(recovered.entries) == entries(first=1, count=written, size=400)
        # With no space at all, opening is refused with advice.
        file.close()
        with contextlib.suppress(OSError), (folder / "filler").open("wb") as filler:
            while filler.write(bytes(4096)):
                filler.flush()
        with pytest.raises(JournalRefused, match=r"cannot be written.*free disk space"):
            open_and_load(folder)
        # With more space, the journal opens with every accepted commit, and takes new ones.
        subprocess.run(
            ["/bin/mount", "-o", "remount,size=4000k", str(folder)], check=True, timeout=10
        )
        with journal(folder) as (file, recovered):
            assert len(recovered.entries) == written
            file.commit(Batch(entries=entries(first=1 + written, count=10, size=400)))
        with journal(folder) as (_, recovered):
            assert len(recovered.entries) == written + 10


def test_freed_pages_are_reused(fast_dir):
    with journal(fast_dir) as (file, _):
        for turn in range(20):
            first = 1 + 2000 * turn
            for at in range(first, first + 2000, 100):
                file.commit(Batch(entries=entries(first=at, count=100, size=100)))
            file.commit(Batch(delete_before=first + 1990))
        wal = (fast_dir / f"{FILE_NAME}-wal").stat().st_size
    # Five megabytes were written, a quarter of a megabyte at a time.
    assert (fast_dir / FILE_NAME).stat().st_size < 1_000_000
    assert wal < 6_000_000


def test_every_connection_flushes_the_drive_cache(tmp_path, monkeypatch):
    """On macOS a plain fsync leaves the data in that cache, where a power cut loses it."""
    pragmas = []

    class Recording(sqlite3.Connection):
        def close(self):
            names = ("synchronous", "fullfsync")
            pragmas.append([self.execute(f"pragma {name}").fetchone()[0] for name in names])
            super().close()

    monkeypatch.setattr(sqlite3, "connect", functools.partial(sqlite3.connect, factory=Recording))
    with journal(tmp_path / "data") as (file, _):
        file.commit(Batch(entries=entries(first=1, count=1)))
    # Each pair is synchronous=FULL and fullfsync=ON.
    assert pragmas == [[2, 1], [2, 1]]  # one connection creates the file, one uses it
