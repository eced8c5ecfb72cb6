"""The lock that an executor with tasks takes by default, to prove its exit after a crash.

Its user has promised nothing about child processes, so the first one ends the proof for good: even
a child that has exited may have left its own children behind. C code starts its children unseen, so
those inherit the lock.
"""

import asyncio
import contextlib
import logging
import mmap
import os
import threading
import zlib
from bisect import bisect_right
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from shard_coordinator._support.private_folder import private_folder
from shard_coordinator._support.user_code import child_processes
from shard_coordinator.executor.session.exit_pipe import ExitPipe, wait_for_close
from shard_coordinator.executor.session.name_lock import MachineLock

_log: Final = logging.getLogger("client.name_lock")


def take_task_lock(endpoints: Sequence[str], namespace: str, name: str) -> "TaskLock | None":
    """Return the executor's lock, or None if there is no usable folder."""
    cluster = zlib.crc32(",".join(sorted(endpoints)).encode())
    try:
        lock = TaskLock(private_folder() / "tasks", f"{namespace}+{cluster:08x}", name)
        lock.take()
    except OSError as error:
        _log.info("crash_waits_for_lease why=%s", error)
        return None
    child_processes.watch(lock)
    return lock


class TaskLock(MachineLock):
    """Its siblings have any name. Names may never return, so files are deleted after use."""

    grace_s = 0.3  # a task moves cheaply, so its worker's replacement gets little time

    def __init__(self, folder: Path, group: str, name: str) -> None:
        super().__init__(folder, group, name)
        self._prefix: Final = f"{group}+"
        self._is_withdrawn = False
        self._is_shared = False
        self._writing: Final = threading.RLock()  # no child may start during a write
        self._pipe: Final = ExitPipe(_pipe_of(self._path))
        self._mappings: Final[dict[int, mmap.mmap]] = {}  # by descriptor
        self._next_live: Path | None = None

    def take(self) -> bool:
        """Try to acquire the lock, and let children inherit it."""
        if self.is_held:
            return True
        if self._is_shared:
            self.withdraw()  # the running commands would not hold the new lock
            return False
        # After a clean-up of TMPDIR, the user's folder must be private again whatever the umask.
        self._path.parent.parent.mkdir(mode=0o700, exist_ok=True)
        super().take()
        self._set_inheritable()
        self._keep_pipe_open()
        return self.is_held

    def write(self, incarnation: str) -> None:
        """Record the incarnation, unless a process without the lock could be working for it."""
        with self._writing:
            if not self._is_withdrawn:
                super().write(incarnation)
                self._map_file()
        self._keep_pipe_open()

    def withdraw(self) -> None:
        """Prove nothing from now on."""
        with self._writing:
            was_withdrawn, self._is_withdrawn = self._is_withdrawn, True
            self.erase()
            self._set_inheritable()
        if not was_withdrawn:
            _log.info("crash_waits_for_lease why=%s", "a child process could outlive this one")

    def share(self) -> list[int]:
        """Return the descriptors with which a child process keeps the lock held."""
        self._is_shared = True
        return self._open_files()

    def _map_file(self) -> None:
        """Keep the lock held even if user code closes every descriptor, as a daemon may."""
        if self._file is not None and self._file not in self._mappings:
            with contextlib.suppress(OSError, ValueError):  # such as after a failed write
                self._mappings[self._file] = mmap.mmap(self._file, 0, prot=mmap.PROT_READ)

    def _set_inheritable(self) -> None:
        for file in self._open_files():
            os.set_inheritable(file, not self._is_withdrawn)

    def _keep_pipe_open(self) -> None:
        if self.is_held:
            self._pipe.keep_open()

    def close(self) -> None:
        """Release the lock, and delete its file if that proves nothing."""
        child_processes.unwatch(self)
        for file in self._mappings.keys() & self._open_files():
            self._mappings.pop(file).close()
        super().close()
        self._inspect(self._path)
        self._pipe.close()

    async def wait_for_exit(self, timeout_s: float) -> bool:
        """Wait for the live sibling that the last check has found."""
        if self._next_live is None:
            await asyncio.sleep(timeout_s)
            return True
        return await wait_for_close(_pipe_of(self._next_live), timeout_s)

    def exited_siblings(self) -> dict[str, str]:
        """Check the following names, in a ring, up to the first live one, which checks the rest."""
        child_processes.check()  # this regular call also keeps this process's own proof true
        self._next_live = None
        try:
            names = os.listdir(self._path.parent)  # noqa: PTH208 - much faster
        except OSError:
            return {}
        files = sorted(name for name in names if name.endswith(".lock"))
        after = bisect_right(files, self._path.name)
        exited = {}
        for file in files[after:] + files[:after]:
            if file.startswith(self._prefix) and file != self._path.name:
                path = self._path.with_name(file)
                incarnation = self._inspect(path)
                if incarnation is None:
                    self._next_live = path
                    break
                if incarnation:
                    exited[file.removeprefix(self._prefix).removesuffix(".lock")] = incarnation
        return exited

    def forget(self, name: str, incarnation: str) -> None:
        """Delete the file of an incarnation that the leader has removed."""
        path = self._path.with_name(f"{self._prefix}{name}.lock")
        if self._probe(path) == incarnation:
            _delete(path)

    def _inspect(self, path: Path) -> str | None:
        """Like `_probe`, and delete a free file without a valid record."""
        incarnation = self._probe(path)
        if incarnation == "":
            _delete(path)
        return incarnation


def _pipe_of(lock: Path) -> Path:
    return lock.with_suffix(".pipe")


def _delete(path: Path) -> None:
    """If a process has just locked the file, its next heartbeat creates a new one."""
    with contextlib.suppress(OSError):
        path.unlink()
        _pipe_of(path).unlink()
