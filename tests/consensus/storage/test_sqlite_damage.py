"""After a crash, the SQLite journal recovers complete steps. It refuses damaged or foreign files.

A journal is a node's Raft state on disk. Each Raft step commits one `Batch` to it. `opened_journal`
yields the file and the state recovered from it. Its tables are `entry` (the log), `promise` (the
term and vote), `note` (node metadata) and `chunk` (snapshots). WAL is SQLite's write-ahead file.

`journal_after_crash` returns a folder as a kill leaves it after six steps, in which step n stored
term n and three entries. `ram_dir` is a temporary folder whose syncs cost nothing.
"""

import contextlib
import sqlite3
import subprocess
import sys

import pytest

from coordinator.consensus.storage import sqlite, wal_check
from coordinator.consensus.storage.disk import Batch, JournalRefused, RecoveredState
from coordinator.consensus.storage.sqlite import FILE_NAME, FORMAT, RECORD_NAME
from tests.consensus.storage.journals import (
    copy_as_if_killed,
    journal_after_crash,
    make_entries,
    open_and_load,
    opened_journal,
)


def refusal_message(folder, node="n1"):
    """Check that opening is refused in one line that names the folder, and return that line."""
    with pytest.raises(JournalRefused) as raised:
        open_and_load(folder, node)
    message = str(raised.value)
    assert str(folder) in message
    assert "\n" not in message
    return message


# Crashes.


def test_a_torn_wal_recovers_only_complete_steps(ram_dir):
    crashed = journal_after_crash(ram_dir / "a")
    (crashed / RECORD_NAME).unlink()  # it would prove that all six steps were synced
    wal = crashed / f"{FILE_NAME}-wal"
    content = wal.read_bytes()
    recovered_step_counts = set()
    # A prime, so the cuts fall at varied offsets in a frame.
    for length in range(len(content), 0, -997):
        torn = copy_as_if_killed(crashed, ram_dir / "torn")
        (torn / wal.name).write_bytes(content[:length])
        with opened_journal(torn) as (_, recovered):
            steps, rest = divmod(len(recovered.entries), 3)
            assert rest == 0
            assert recovered.term == steps
            assert list(recovered.entries) == make_entries(first=1, count=3 * steps)
            recovered_step_counts.add(steps)
    assert recovered_step_counts == set(range(7))  # every prefix of the six steps occurred


def test_without_a_commit_record_only_damage_before_the_last_step_is_noticed(tmp_path):
    crashed = journal_after_crash(tmp_path / "a")
    (crashed / RECORD_NAME).unlink()
    wal = crashed / f"{FILE_NAME}-wal"
    content = bytearray(wal.read_bytes())
    frame_bytes = wal_check.FRAME_HEADER_BYTES + 4096  # a WAL frame holds one page
    last = copy_as_if_killed(crashed, tmp_path / "last")
    end = bytearray(content)
    end[-100] ^= 1
    (last / wal.name).write_bytes(end)
    with opened_journal(last) as (_, recovered):
        assert recovered.term == 5  # step 6 was dropped
    content[wal_check.HEADER_BYTES + frame_bytes // 2] ^= 1  # inside the first frame
    wal.write_bytes(content)
    assert "write-ahead file is damaged at frame 0" in refusal_message(crashed)


def test_a_half_created_file_is_ignored(tmp_path):
    (tmp_path / "journal.new").write_bytes(b"half of it")
    with opened_journal(tmp_path) as (_, recovered):
        assert recovered == RecoveredState()


# Refused files.


@pytest.mark.parametrize("length", [0, 50, 100, 4096, 12_000])
def test_a_truncated_file_is_refused_with_advice(tmp_path, length):
    with opened_journal(tmp_path) as (file, _):
        file.commit(
            Batch(entries=make_entries(first=1, count=200, size=200), term_and_vote=(1, None))
        )
    path = tmp_path / FILE_NAME
    path.write_bytes(path.read_bytes()[:length])
    message = refusal_message(tmp_path)
    assert "truncated" in message or "damaged" in message
    assert "move the directory aside" in message


def test_flipped_bytes_are_detected_or_harmless(ram_dir):
    with opened_journal(ram_dir / "a") as (file, recovered):
        file.commit(
            Batch(
                entries=make_entries(first=1, count=60, size=300),
                term_and_vote=(1, "n2"),
                notes={"nonce": "a"},
            )
        )
    with opened_journal(ram_dir / "a") as (_, recovered):
        original = recovered
    content = (ram_dir / "a" / FILE_NAME).read_bytes()
    rejected = 0
    for at in range(0, len(content), 401):
        flipped = copy_as_if_killed(ram_dir / "a", ram_dir / "turned")
        data = bytearray(content)
        data[at] ^= 0x55
        (flipped / FILE_NAME).write_bytes(data)
        try:
            with opened_journal(flipped) as (_, recovered):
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
    assert "is not a SQLite file" in refusal_message(tmp_path)
    path.unlink()
    with contextlib.closing(sqlite3.connect(path)) as foreign:
        foreign.execute("create table theirs (x)")
    assert "belongs to another program" in refusal_message(tmp_path)


def test_the_file_of_another_node_is_refused(tmp_path):
    with opened_journal(tmp_path, "n1"):
        pass
    message = refusal_message(tmp_path, "n2")
    assert "belongs to node 'n1', not 'n2'" in message
    assert "correct node.name or storage.dir" in message


def test_a_newer_format_is_refused_and_the_newer_version_named_as_the_remedy(tmp_path):
    with opened_journal(tmp_path):
        pass
    execute_sql(tmp_path, f"pragma user_version = {FORMAT + 1}")
    message = refusal_message(tmp_path)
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
    with opened_journal(tmp_path) as (file, _):
        file.commit(
            Batch(
                entries=make_entries(first=1, count=5),
                term_and_vote=(7, "n2"),
                notes={"nonce": "a"},
            )
        )
        # A snapshot at log index 3, in two chunks with the numbers 0 and 1.
        file.commit(Batch(chunks={(3, 0): b"one", (3, 1): b"two"}, snapshot=(3, 2)))
    execute_sql(tmp_path, statement)
    assert expected in refusal_message(tmp_path)


def test_a_schema_that_is_not_utf8_is_refused(tmp_path):
    with opened_journal(tmp_path):
        pass
    path = tmp_path / FILE_NAME
    path.write_bytes(path.read_bytes().replace(b"CREATE TABLE chunk", b"CREATE \xffABLE chunk"))
    with pytest.raises(JournalRefused, match="cannot be read"):
        sqlite.read_notes(str(tmp_path))
    assert "is damaged" in refusal_message(tmp_path)


def test_a_missing_wal_is_an_error_only_after_a_crash(tmp_path):
    crashed = journal_after_crash(tmp_path / "a")
    (crashed / f"{FILE_NAME}-wal").unlink()
    assert "write-ahead file is missing" in refusal_message(crashed)
    assert not (tmp_path / "a" / f"{FILE_NAME}-wal").exists()  # clean shutdown
    with opened_journal(tmp_path / "a") as (_, recovered):
        assert recovered.term == 6


def test_a_lost_main_file_is_noticed(tmp_path):
    crashed = journal_after_crash(tmp_path / "a")
    (crashed / FILE_NAME).unlink()
    assert "is missing, but its write-ahead file exists" in refusal_message(crashed)


def test_a_main_file_that_is_lost_after_a_clean_stop_is_noticed(tmp_path):
    with opened_journal(tmp_path):
        pass
    (tmp_path / FILE_NAME).unlink()
    assert f"is missing, but {RECORD_NAME} exists" in refusal_message(tmp_path)


def test_a_start_under_the_wrong_name_after_a_crash_does_no_harm(tmp_path):
    crashed = journal_after_crash(tmp_path / "a")
    assert "belongs to node 'n1'" in refusal_message(crashed, "n2")
    with opened_journal(crashed) as (_, recovered):
        assert recovered.term == 6


def test_an_unwritable_commit_record_is_refused(tmp_path):
    with opened_journal(tmp_path):
        pass
    (tmp_path / RECORD_NAME).unlink()
    (tmp_path / RECORD_NAME).mkdir()
    assert f"{RECORD_NAME}: cannot be written" in refusal_message(tmp_path)


def test_only_one_process_can_open_a_folder(tmp_path):
    with opened_journal(tmp_path):
        assert "in use by another process" in refusal_message(tmp_path)
        program = (
            "import sys; from coordinator.consensus.storage.sqlite import open_journal\n"
            f"open_journal({str(tmp_path)!r}, 'n1')"
        )
        result = subprocess.run(
            [sys.executable, "-c", program], capture_output=True, text=True, check=False, timeout=30
        )
        assert "in use by another process" in result.stderr
    with opened_journal(tmp_path):
        pass


def test_a_file_that_another_program_has_open_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite, "BUSY_S", 0.01)  # how long it waits for the lock
    with opened_journal(tmp_path):
        pass
    with contextlib.closing(sqlite3.connect(tmp_path / FILE_NAME, isolation_level=None)) as db:
        db.execute("begin exclusive")
        assert "another program has it open" in refusal_message(tmp_path)


def test_a_path_that_is_not_a_directory_is_refused(tmp_path):
    (tmp_path / "file").write_text("")
    assert "cannot be used" in refusal_message(tmp_path / "file")
