"""Takes the lock of an executor with tasks. Both the recorder and the tests run this."""

import contextlib
import os
import stat
import tempfile
from pathlib import Path
from unittest import mock

from shard_coordinator.executor.crashes import name_lock, task_lock

ENDPOINTS = ["http://n2:8080", "http://n1:8080"]


@contextlib.contextmanager
def fixed_machine():
    """Yield the lock folder, with the boot ID, device and inode that a record's checksum covers."""
    fstat = os.fstat

    def fixed_fstat(file):
        mode, _inode, _device, *others = fstat(file)
        return os.stat_result((mode, 1234, 56, *others))

    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.object(tempfile, "tempdir", folder),
        mock.patch.object(name_lock, "_BOOT_ID", Path(folder, "boot_id")),
        mock.patch.object(os, "fstat", fixed_fstat),
        mock.patch.object(os, "waitid", side_effect=ChildProcessError),  # it has no children
    ):
        Path(folder, "boot_id").write_text("boot\n")
        yield Path(folder, f"shard-coordinator-{os.geteuid()}", "tasks")


def task_lock_files():
    """Return the mode and the text of each file of a running executor, by name."""
    with (
        fixed_machine() as folder,
        contextlib.closing(task_lock.take_task_lock(ENDPOINTS, "jobs", "worker-1")) as lock,
    ):
        lock.write("incarnation-1")
        return {
            path.name: {
                "mode": stat.filemode(path.stat().st_mode),
                "text": path.read_text() if path.is_file() else None,
            }
            for path in sorted(folder.iterdir())
        }
