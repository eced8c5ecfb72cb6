"""A file lock with which a restarted executor proves that its previous process is dead.

Without that proof, the new process gets its shards only when the old lease has expired.

Each executor name has one file. The running process locks the file and writes the ID of its
incarnation into it. The kernel releases the lock when the process ends, however it ends. The next
process that gets the lock therefore knows that the incarnation named in the file is dead.

Three rules apply:

- Only the process that holds the lock writes to the file, and only after the coordinator has
  acknowledged its incarnation. Before that it owns no shards. If it crashes earlier, the file still
  names the previous incarnation, which is the one that the coordinator is waiting for.
- Child processes do not inherit the lock, except as in `TaskLock`. They may still be working when
  the lock is free.
- An executor that closes while some of its shards still run keeps the lock until its process ends.

`NameLock` trusts that its folder is on a local disk and is never copied. `MachineLock` does not
need that. It also lets an executor detect the crashes of other executors on the same machine.

Its record's checksum covers the boot ID, the device and the inode, so neither a copy nor another
kernel's view of the file is a proof. If the file is deleted or replaced, the next heartbeat creates
a new one. The old one stays locked, so no copy can get its inode. A forked child closes its copies
of the lock and the lease.
"""

import contextlib
import errno
import logging
import os
import re
import stat
import zlib
from pathlib import Path
from typing import Final

from shard_coordinator._support.forks import register_after_fork
from shard_coordinator._support.parsing.values import expand_home

try:
    import fcntl
except ImportError:  # pragma: no cover - not a POSIX system
    fcntl = None  # type: ignore[assignment]

_log: Final = logging.getLogger("shard_coordinator.name_lock")

# The record has a fixed width, so each write replaces it completely. The checksum detects torn or
# foreign data. No fsync is needed: an older record found after a power loss also names a dead
# incarnation.
_RECORD: Final = re.compile(rb"([A-Za-z0-9-]{1,64}) *([0-9a-f]{8})\n")
_WIDTH: Final = 64 + 8 + 1
# Names cannot contain "+", so each executor has its own file.
_FILE_NAME: Final = "{namespace}+{name}.lock"
_REPLACED_MAX: Final = 16  # after so many lost files, a crash waits for the lease
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


class NameLock:
    """The lock file of one executor name. If another process has the lock, no method waits."""

    def __init__(self, folder: str | os.PathLike[str], namespace: str, name: str) -> None:
        self._path: Final = Path(expand_home(folder)) / _FILE_NAME.format(
            namespace=namespace, name=name
        )
        self._file: int | None = None  # descriptor, while the lock is held
        self._identity: tuple[int, int] | None = None
        self._written = ""
        self._has_warned = False
        self.predecessor = ""  # the incarnation proven dead, if any
        register_after_fork(self, type(self).close)

    @property
    def is_held(self) -> bool:
        """Whether this process holds the lock."""
        return self._file is not None

    def take(self) -> bool:
        """Try to acquire the lock, and return whether this process holds it.

        On success, `predecessor` is the dead incarnation that the file names, if any.
        Raises OSError if the folder or file is unusable.
        """
        if self._file is not None:
            return True
        if fcntl is None:
            raise OSError(
                errno.ENOTSUP, "lock_dir needs flock, which this system lacks", str(self._path)
            )
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        file = _open(self._path, os.O_RDWR | os.O_CREAT)
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(file)
            if not self._has_warned:
                self._has_warned = True
                _log.warning("name_lock_held_elsewhere path=%s", self._path)
            return False
        except OSError:
            os.close(file)
            raise
        self._file, self._identity = file, _identity(file)
        self.predecessor = self._read(file)
        return True

    def notice(self) -> str:
        """Return what the operator should know about the lock, if anything."""
        return ""

    def try_take(self) -> None:
        """Like `take`, but log errors instead of raising them."""
        try:
            self.take()
        except OSError as error:
            _log.warning("name_lock_not_taken path=%s error=%s", self._path, error)

    def write(self, incarnation: str) -> None:
        """Write an acknowledged incarnation to the file, acquiring the lock first if necessary.

        Errors are only logged: at worst, the next process waits for the lease to expire.
        """
        self.predecessor = ""
        if self._written == incarnation:
            return
        try:
            if not self.take():
                return
            if self._file is None or _identity(self._file) != self._identity:
                raise OSError(errno.EBADF, "other code closed the lock file")  # noqa: TRY301
            name = incarnation.encode()
            os.pwrite(self._file, b"%-64s%08x\n" % (name, self._checksum(name, self._file)), 0)
        except OSError as error:
            _log.warning("name_lock_not_written path=%s error=%s", self._path, error)
        self.predecessor, self._written = "", incarnation

    def close(self) -> None:
        """Release the lock. No shard may still be running in this process."""
        file, self._file = self._file, None
        self.predecessor = self._written = ""
        if file is not None and _identity(file) == self._identity:
            os.close(file)

    def _read(self, file: int) -> str:
        record = _RECORD.fullmatch(os.pread(file, _WIDTH + 1, 0))
        if record is None or int(record[2], 16) != self._checksum(record[1], file):
            return ""
        return record[1].decode()

    def _checksum(self, incarnation: bytes, file: int) -> int:  # noqa: ARG002 - for `MachineLock`
        return zlib.crc32(incarnation)


class MachineLock(NameLock):
    """A `NameLock` that is safe even if its folder is copied or shared between machines.

    A copy of the file is not locked, although the process that it names is alive. The file can also
    look unlocked from another machine, if the network file system does not share locks. To detect
    both cases, the checksum in the file covers the file's inode and the kernel's boot ID. A reader
    ignores the file if the checksum does not match.
    """

    grace_s = 1.25
    """How long siblings delay a report. A replacement that joins by then inherits the shards."""

    def __init__(self, folder: str | os.PathLike[str], namespace: str, name: str) -> None:
        super().__init__(folder, namespace, name)
        self._replaced: Final[list[tuple[int, tuple[int, int] | None]]] = []
        self._siblings: Final = re.compile(rf"{re.escape(namespace)}\+(.+)\.lock")
        try:
            self._boot_id = _BOOT_ID.read_bytes()
        except OSError:
            self._boot_id = os.urandom(16)  # no other process accepts these records

    def write(self, incarnation: str) -> None:
        """Record the incarnation, in a new file if the previous one was deleted or replaced."""
        is_lost = _identity(self._path) != self._identity
        if self._file is not None and is_lost and len(self._replaced) < _REPLACED_MAX:
            # It stays locked: it may be moved back, or a copy may get its inode number.
            self._replaced.append((self._file, self._identity))
            self._file, self._written = None, ""
        super().write(incarnation)

    def close(self) -> None:
        """Release the lock, and the locks on files that were deleted or replaced."""
        super().close()
        while self._replaced:
            self._file, self._identity = self._replaced.pop()
            super().close()

    def erase(self) -> None:
        """Empty the file, as after a clean exit, so that no other executor reports a crash."""
        for file in self._open_files():
            with contextlib.suppress(OSError):
                os.ftruncate(file, 0)

    def _open_files(self) -> list[int]:
        files = [(self._file, self._identity), *self._replaced]
        return [file for file, known in files if file is not None and _identity(file) == known]

    def exited_siblings(self) -> dict[str, str]:
        """Return the name and incarnation of each sibling whose process has died.

        Siblings are the other executors of the namespace that have a file in the folder.
        """
        exited: dict[str, str | None] = {}
        with contextlib.suppress(OSError):
            for path in sorted(os.listdir(self._path.parent)):  # noqa: PTH208 - much faster
                if path != self._path.name and (match := self._siblings.fullmatch(path)):
                    exited[match[1]] = self._probe(self._path.with_name(path))
        return {name: incarnation for name, incarnation in exited.items() if incarnation}

    async def wait_for_exit(self, timeout_s: float) -> bool:  # noqa: ARG002 - for `TaskLock`
        """Wait until a sibling may have exited, at most so long. False if the caller must poll."""
        return False

    def forget(self, name: str, incarnation: str) -> None:
        """Note that the leader has removed a sibling. Its file stays, because its name returns."""

    def _probe(self, path: Path) -> str | None:
        """Return the incarnation in another executor's file, or None if its process may be alive.

        A live process holds an exclusive lock, so taking a shared lock succeeds only after its end.
        """
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            file = _open(path, os.O_RDONLY)
            stack.callback(os.close, file)
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            stack.callback(fcntl.flock, file, fcntl.LOCK_UN)  # another thread may have forked
            return self._read(file)
        return None

    def _checksum(self, incarnation: bytes, file: int) -> int:
        info = os.fstat(file)
        return zlib.crc32(b"%s %s %d %d" % (incarnation, self._boot_id, info.st_dev, info.st_ino))


def _open(path: Path, flags: int) -> int:
    file = os.open(path, flags | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
    info = os.fstat(file)
    if not stat.S_ISREG(info.st_mode) or info.st_uid != os.geteuid():
        os.close(file)
        # Another user could write a record that declares a live executor dead.
        raise PermissionError(
            errno.EPERM, "the lock must be a regular file owned by this user", str(path)
        )
    return file


def _identity(file: int | Path) -> tuple[int, int] | None:
    """Return the file's device and inode, or None if it is closed or missing."""
    try:
        info = os.stat(file)  # noqa: PTH116 - also takes a descriptor
    except OSError:
        return None
    return (info.st_dev, info.st_ino)
