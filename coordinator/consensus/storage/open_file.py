"""Notice that a file was deleted, moved or replaced. Writes to an open file still succeed.

A deleted journal is written again from the open files. One that was moved or replaced is only
reported, because a second copy could later be started with outdated votes.
"""

import os
from pathlib import Path


class OpenFile:
    """A read-only descriptor. Closing it releases this process's SQLite locks on the file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    @property
    def is_in_place(self) -> bool:
        """Whether the path still leads to this file."""
        try:
            return os.path.samestat(self.path.stat(), os.fstat(self.descriptor))
        except OSError:
            return False

    @property
    def is_deleted(self) -> bool:
        """Whether the file has no name any more, and no other file has taken its place."""
        return os.fstat(self.descriptor).st_nlink == 0 and not self.path.exists()
