"""A commit that the disk refuses changes nothing in the SQLite journal, and can be retried.

A journal is a node's Raft state on disk. Each Raft step commits one `Batch` to it. `opened_journal`
yields the file and the state recovered from it.

`copy_as_if_killed` copies the files of an open journal, as a crash would leave them.
"""

import contextlib
import subprocess

import pytest

from coordinator.consensus.storage.disk import Batch, DiskFailed, DiskUnwritable, JournalRefused
from tests.consensus.storage.journals import (
    copy_as_if_killed,
    make_entries,
    open_and_load,
    opened_journal,
)


def test_a_commit_on_a_full_disk_is_atomic_and_retryable(tmp_path):
    with opened_journal(tmp_path) as (file, _):
        file.commit(Batch(entries=make_entries(first=1, count=3), term_and_vote=(1, None)))
        # Simulate a full disk, by letting the database grow by only two pages.
        (pages,) = file._db.execute("pragma page_count").fetchone()
        file._db.execute(f"pragma max_page_count = {pages + 2}")
        large = Batch(entries=make_entries(first=4, count=300, size=500), term_and_vote=(2, "n2"))
        for _ in range(2):  # a retry fails in the same way
            with pytest.raises(DiskUnwritable, match="full"):
                file.commit(large)
        copy = copy_as_if_killed(tmp_path, tmp_path.with_name("full"))
        with opened_journal(copy) as (_, recovered):
            assert (recovered.term, len(recovered.entries)) == (1, 3)
        file._db.execute("pragma max_page_count = 1000000")
        file.commit(large)
    with opened_journal(tmp_path) as (_, recovered):
        assert (recovered.term, recovered.vote, len(recovered.entries)) == (2, "n2", 303)


def test_a_commit_on_a_read_only_disk_is_atomic_and_retryable(tmp_path):
    with opened_journal(tmp_path) as (file, _):
        file._db.execute("pragma query_only = on")
        with pytest.raises(DiskUnwritable, match="readonly"):
            file.commit(Batch(entries=make_entries(first=1, count=3), term_and_vote=(1, None)))
        file._db.execute("pragma query_only = off")
        file.commit(Batch(entries=make_entries(first=1, count=3), term_and_vote=(1, None)))
    with opened_journal(tmp_path) as (_, recovered):
        assert recovered.term == 1


def test_a_closed_journal_rejects_commits(tmp_path):
    with opened_journal(tmp_path) as (file, _):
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
                file.commit(Batch(entries=make_entries(first=1 + 10 * number, count=10, size=400)))
                written += 10
        assert written > 100
        with pytest.raises(DiskUnwritable):
            file.commit(Batch(entries=make_entries(first=1 + written, count=10, size=400)))
        with opened_journal(copy_as_if_killed(folder, tmp_path / "killed")) as (_, recovered):
            assert list(recovered.entries) == make_entries(first=1, count=written, size=400)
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
        with opened_journal(folder) as (file, recovered):
            assert len(recovered.entries) == written
            file.commit(Batch(entries=make_entries(first=1 + written, count=10, size=400)))
        with opened_journal(folder) as (_, recovered):
            assert len(recovered.entries) == written + 10
