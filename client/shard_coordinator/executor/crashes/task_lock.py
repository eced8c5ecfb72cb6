"""The lock that an executor with tasks takes by default, to prove its exit after a crash.

Its user has promised nothing about child processes, so the lock proves nothing from the start of
one until all its descendants have ended. C code starts its children unseen, so those inherit the
lock, and end the proof for good once they are noticed.

A child that is older than the executor also ends it for good. The fork server of `multiprocessing`
is a child too, so a crash waits for the lease for as long as that server runs.
"""

import asyncio
import contextlib
import logging
import mmap
import os
import threading
import zlib
from bisect import bisect_right
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from shard_coordinator._support.private_folder import private_folder
from shard_coordinator._support.user_code import child_processes
from shard_coordinator.executor.crashes import descendants
from shard_coordinator.executor.crashes.exit_pipe import ExitPipe, wait_for_close
from shard_coordinator.executor.crashes.name_lock import MachineLock

_log: Final = logging.getLogger("shard_coordinator.name_lock")

# The sooner a short child is found gone, the fewer unrelated processes can be mistaken for its own.
_CHECK_MIN_S: Final = 0.02
_CHECK_MAX_S: Final = 5.0
_PAUSE_S: Final = 0.5  # limits the cost for a program that keeps starting children
_CHILD_MAY_OUTLIVE: Final = "a child process could outlive this one"


def take_task_lock(endpoints: Sequence[str], namespace: str, name: str) -> TaskLock | None:
    """Return the executor's lock, or None if there is no usable folder."""
    cluster = zlib.crc32(",".join(sorted(endpoints)).encode())
    try:
        lock = TaskLock(private_folder() / "tasks", f"{namespace}+{cluster:08x}", name)
        lock.take()
    except OSError as error:
        _log.info("crash_waits_for_lease why=%s", error)
        return None
    lock.watch_children()
    return lock


class TaskLock(MachineLock):
    """Its siblings have any name. Names may never return, so files are deleted after use."""

    grace_s = 0.3  # a task moves cheaply, so its worker's replacement gets little time

    def __init__(self, folder: Path, group: str, name: str) -> None:
        super().__init__(folder, group, name)
        self._prefix: Final = f"{group}+"
        self._incarnation = ""  # to write when the proof is restored
        self._is_withdrawn = False
        self._suspended_at: int | None = None  # in ticks; None unless the proof can be restored
        self._child_count = 0
        self._children_usage = descendants.ended_children_usage()
        self._on_suspension: Callable[[], object] = lambda: None
        self._has_logged = False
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
            self._incarnation = incarnation
            if not self._is_withdrawn:
                super().write(incarnation)
                self._map_file()
        self._keep_pipe_open()

    def erase(self) -> None:
        """Empty the file after a clean exit."""
        self._incarnation = ""
        super().erase()

    def watch_children(self) -> None:
        """Keep the proof true from now on, whatever children this process starts."""
        child_processes.watch(self)
        if descendants.has_child():
            self.withdraw()

    def withdraw(self) -> None:
        """Prove nothing from now on."""
        with self._writing:
            self._is_withdrawn, self._suspended_at = True, None
            super().erase()
            self._written = ""
            self._set_inheritable()

    def suspend(self) -> None:
        """Prove nothing until the child that starts now, and all its descendants, have ended."""
        with self._writing:
            self._child_count += 1
            if self._is_withdrawn:
                return
            now = descendants.ticks_since_boot()
            self.withdraw()
            if not self._has_had_unseen_child():
                self._suspended_at = now
        with contextlib.suppress(RuntimeError):  # the event loop has closed
            self._on_suspension()

    async def keep_restoring(self) -> None:
        """End each suspension as soon as that is safe, until cancelled."""
        loop, is_suspended = asyncio.get_running_loop(), asyncio.Event()
        self._on_suspension = lambda: loop.call_soon_threadsafe(is_suspended.set)
        while True:
            is_suspended.clear()
            delay_s = _CHECK_MIN_S
            while self._suspended_at is not None:
                if await self.try_restore():
                    await asyncio.sleep(_PAUSE_S)
                    delay_s = _CHECK_MIN_S
                else:
                    await asyncio.sleep(delay_s)
                    delay_s = min(2 * delay_s, _CHECK_MAX_S)
            await is_suspended.wait()

    async def try_restore(self) -> bool:
        """Write the record again if no descendant is left. Return whether it was written."""
        child_count, since = self._child_count, self._suspended_at
        if since is None or child_processes.starts or _has_users_child():
            return False
        usage, have_ended = descendants.ended_children_usage(), False
        with contextlib.suppress(RuntimeError):  # no thread can be started
            have_ended = await asyncio.to_thread(descendants.have_all_ended, since)
        with self._writing:
            if not have_ended or (child_count, since) != (self._child_count, self._suspended_at):
                return False
            self._is_withdrawn, self._suspended_at, self._children_usage = False, None, usage
            self._set_inheritable()
            self._check_children()
            if self._incarnation:
                self.write(self._incarnation)
            return not self._is_withdrawn

    def notice(self) -> str:
        """Tell the operator while the lock proves nothing."""
        return f"a crash waits for the lease: {_CHILD_MAY_OUTLIVE}" if self._is_withdrawn else ""

    def _has_had_unseen_child(self) -> bool:
        if _has_users_child():
            return True
        if child_processes.has_kits_children.is_set():
            return False
        return descendants.ended_children_usage() != self._children_usage

    def _check_children(self) -> None:
        with self._writing:
            if not self._is_withdrawn and self._has_had_unseen_child():
                self.withdraw()
        if self._is_withdrawn and not self._has_logged:
            self._has_logged = True
            _log.info("crash_waits_for_lease why=%s", _CHILD_MAY_OUTLIVE)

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
        self._suspended_at = None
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
        self._check_children()  # this regular call also keeps this process's own proof true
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


def _has_users_child() -> bool:
    """The kit's own children are in other process groups."""
    return descendants.has_child(in_own_group=child_processes.has_kits_children.is_set())


def _pipe_of(lock: Path) -> Path:
    return lock.with_suffix(".pipe")


def _delete(path: Path) -> None:
    """If a process has just locked the file, its next heartbeat creates a new one."""
    with contextlib.suppress(OSError):
        path.unlink()
        _pipe_of(path).unlink()
