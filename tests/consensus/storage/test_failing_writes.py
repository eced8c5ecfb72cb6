"""Whichever write fails in a journal's life, a node restarts with every acknowledged entry.

The test runs this file in a process that has `failing_disk.c` preloaded.
"""

import contextlib
import ctypes
import errno
import itertools
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from coordinator.consensus.storage import sqlite
from coordinator.consensus.storage.disk import Batch, DiskFailed, DiskUnwritable, JournalRefused
from tests.consensus.harness import Harness
from tests.consensus.storage.journals import copy_as_if_killed, make_entries, opened_journal

RUNS = [
    [Batch(entries=make_entries(first=1, count=2), term_and_vote=(1, "n2"))],
    [
        Batch(entries=make_entries(first=3, count=40, size=300)),
        Batch(entries=make_entries(first=43, count=1)),
        Batch(entries=make_entries(first=44, count=1), notes={"moved": "{}"}),
    ],
]
"""The batches of the process that creates the journal, and of the next one."""


def use_journal(folder, killed, error_number):
    """Return the entries acknowledged before the first lasting error.

    `killed` gets the files as they were before the journal was last closed.
    """
    acknowledged = []
    for batches in RUNS:
        try:
            with opened_journal(folder) as (file, _), contextlib.ExitStack() as before_closing:
                before_closing.callback(copy_as_if_killed, folder, killed)
                for batch in batches:
                    try:
                        file.commit(batch)
                    except DiskUnwritable:
                        file.commit(batch)
                    acknowledged += batch.entries
        except (JournalRefused, DiskUnwritable, DiskFailed) as error:
            assert "damaged" not in str(error), error  # noqa: PT017 - most runs have no error
            assert "aside" not in str(error), error  # noqa: PT017
            assert error_number != errno.EIO or "free disk" not in str(error), error  # noqa: PT017
            break
    return acknowledged


def fail_each_write(root, error, length):
    """Fail `length` calls from each position on, and return the number of positions."""
    sqlite.CHECKPOINT_PAGES = 5
    fail_calls = ctypes.CDLL(os.environ["LD_PRELOAD"]).fail_calls
    folders = (root / "stopped", root / "killed")
    for first in itertools.count(1):
        fail_calls(first, first + length - 1, error)
        acknowledged = use_journal(*folders, error)
        calls = fail_calls(0, 0, 0)
        for folder in folders:
            log = Harness(disk=sqlite.open_journal(str(folder), "n1")).engine.log
            log.close()
            assert log[: len(acknowledged)] == acknowledged, (first, folder)
            shutil.rmtree(folder)
        if calls < first:
            break
    return calls


@pytest.fixture(scope="module")
def failing_disk(tmp_path_factory):
    compiler = shutil.which("cc")
    if compiler is None or sys.platform != "linux":
        pytest.skip("needs Linux and a C compiler")
    library = tmp_path_factory.mktemp("disk") / "failing_disk.so"
    source = Path(__file__).with_name("failing_disk.c")
    subprocess.run([compiler, "-shared", "-fPIC", "-o", library, source], check=True, timeout=120)
    return library


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("length", [1, 10**6], ids=["once", "until the restart"])
@pytest.mark.parametrize("error", ["ENOSPC", "EDQUOT", "EIO"])
def test_no_failed_write_loses_an_entry_or_is_called_damage(failing_disk, ram_dir, error, length):
    result = subprocess.run(
        [sys.executable, "-m", __name__, ram_dir, error, str(length)],
        env={**os.environ, "LD_PRELOAD": str(failing_disk)},
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert int(result.stdout) > 100  # otherwise the library has missed SQLite's writes


if __name__ == "__main__":
    _, root, error_name, length = sys.argv
    sys.stdout.write(str(fail_each_write(Path(root), getattr(errno, error_name), int(length))))
