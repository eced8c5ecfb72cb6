"""Marks by which the processes that use `local://` see each other. Each ends with its process.

Later versions must keep these names.

A node skips the claim window and the restart hold only if it can read the marks and finds none,
because a new or old journal may lack leases that are in use.
"""

import contextlib
import fcntl
import hashlib
import os
import secrets
import socket
import sys
import time
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from shard_coordinator._support.forks import register_after_fork
from shard_coordinator.network.local.local_folder import open_folder

# No variable changes this path. `open_folder` checks its owner.
_RECORDS: Final = "/tmp/shard-coordinator-clients-{user}"  # noqa: S108
_SOCKETS: Final = Path("/proc/self/net/unix")  # `ProcSubset=pid` hides /proc/net
_LOCK_WAIT_S: Final = 2.0  # the holder may be paused


class Mark:
    """Keeps a descriptor open until this object is dropped. Forked children do not keep it."""

    def __init__(self, descriptor: int) -> None:
        self._close: Final = weakref.finalize(self, os.close, descriptor)
        self._close.atexit = False  # shards can still be stopping then
        register_after_fork(self, Mark.close)

    def close(self) -> None:
        """Remove the mark at once."""
        self._close()


class Record(NamedTuple):
    """Says that a running process uses the node in `folder`."""

    folder: str
    namespace: str = ""
    chosen_as: str = ""
    """The value of SHARDCTL_LOCAL_DIR, if that chose the folder."""


class Records:
    """The records of one user. Each is a file that its process has locked."""

    def __init__(self, folder: int | None) -> None:
        self._folder: Final = folder

    def read(self, kind: str) -> list[Record]:
        """Return the records of running processes, and delete the others. Raises OSError."""
        if self._folder is None:
            raise OSError("the folder of the records is unusable")
        names = sorted(os.listdir(self._folder))  # noqa: PTH208 - a descriptor
        found = (self._read(name) for name in names if name.startswith(f"{kind}-"))
        return [record for record in found if record is not None]

    def _read(self, name: str) -> Record | None:
        with open(os.open(name, os.O_RDONLY, dir_fd=self._folder), "rb") as file:  # noqa: PTH123
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return Record(*os.fsdecode(file.read()).split("\0")[: len(Record._fields)])
        os.unlink(name, dir_fd=self._folder)
        return None

    def add(self, kind: str, record: Record) -> Mark | None:
        """Publish a record. Returns None if that is impossible."""
        if self._folder is None:
            return None
        name, flags = f"{kind}-{secrets.token_hex(8)}", os.O_WRONLY | os.O_CREAT | os.O_EXCL
        with contextlib.suppress(OSError):
            file = os.open(name, flags, 0o600, dir_fd=self._folder)
            mark = Mark(file)
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.write(file, os.fsencode("\0".join(record)))
            return mark
        return None


@contextlib.contextmanager
def lock_records() -> Iterator[Records]:
    """Yield the records. No other process adds one during the block."""
    with contextlib.ExitStack() as resources:
        folder = None
        with contextlib.suppress(OSError):
            folder = open_folder(Path(_RECORDS.format(user=os.geteuid())))
            resources.callback(os.close, folder)
            _lock(folder)
            resources.callback(fcntl.flock, folder, fcntl.LOCK_UN)  # another thread may fork
        yield Records(folder)


def _lock(folder: int) -> None:
    deadline = time.monotonic() + _LOCK_WAIT_S
    while time.monotonic() < deadline:
        with contextlib.suppress(BlockingIOError):
            return fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
        time.sleep(0.001)
    return None


def mark_client(folder: Path) -> Mark | None:
    """Show later nodes that this process may hold a lease. Deleting `folder` does not hide that."""
    if _has_abstract_sockets():
        with socket.socket(socket.AF_UNIX) as mark:
            mark.bind(f"\0{_socket_prefix(folder)}{secrets.token_hex(8)}")
            return Mark(mark.detach())
    with lock_records() as records:
        return records.add("lease", Record(str(folder)))


def may_have_clients(folder: Path) -> bool:
    """Whether a process that used an earlier node in this folder may still be running."""
    try:
        if _has_abstract_sockets():
            return f"@{_socket_prefix(folder)}".encode() in _SOCKETS.read_bytes()
        with lock_records() as records:
            return Record(str(folder)) in records.read("lease")
    except OSError:
        return True


def digest(text: str) -> str:
    """Return a short name for a text."""
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:12]


def _socket_prefix(folder: Path) -> str:
    return f"shard-coordinator-client-{digest(str(folder))}-"


def _has_abstract_sockets() -> bool:
    return sys.platform == "linux"
