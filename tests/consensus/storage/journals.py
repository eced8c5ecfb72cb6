"""Open SQLite journals (a node's Raft state on disk), fill them and copy them.

The tests of the SQLite storage use these to prepare journals, which they then reopen or damage.
"""

import contextlib
import shutil

from coordinator.consensus.storage.disk import Batch
from coordinator.consensus.storage.sqlite import open_journal


def open_and_load(folder, node="n1"):
    """Return the open file and its recovered state."""
    file = open_journal(str(folder), node)
    try:
        return file, file.load()
    except BaseException:
        file.close()
        raise


@contextlib.contextmanager
def opened_journal(folder, node="n1"):
    """Yield the open file and the state recovered from it."""
    file, recovered = open_and_load(folder, node)
    try:
        yield file, recovered
    finally:
        file.close()


def make_entries(first, count, term=1, size=20):
    """Build consecutive log entries, whose payload of `size` bytes depends on the index.

    An entry is (command, index, term). A command's first byte is its type, 0 for a regular one.
    """
    return [
        (b"\0" + bytes([index % 251]) * size, index, term) for index in range(first, first + count)
    ]


def copy_as_if_killed(folder, to):
    """Copy the files as a killed process would leave them."""
    shutil.rmtree(to, ignore_errors=True)
    shutil.copytree(folder, to)
    return to


def journal_after_crash(folder):
    """Return a journal folder as a kill leaves it after six commits.

    Commit n stores term n, a vote for "v{n - 1}" and three entries.
    """
    with opened_journal(folder) as (file, _):
        for number in range(6):
            batch = Batch(
                entries=make_entries(first=1 + 3 * number, count=3),
                term_and_vote=(number + 1, f"v{number}"),
            )
            file.commit(batch)
        return copy_as_if_killed(folder, folder.with_name("crashed"))
