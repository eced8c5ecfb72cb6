"""The folder in which the processes of one user and machine keep their lock files."""

import os
import stat
import tempfile
from pathlib import Path
from typing import Final

_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108 - `private_folder` checks its folder there


def private_folder() -> Path:
    """Return this user's folder for lock files. A read-only container still has /dev/shm."""
    try:
        parent = tempfile.gettempdir()
    except FileNotFoundError:
        parent = _SHARED_MEMORY
    folder = Path(parent) / f"shard-coordinator-{os.geteuid()}"
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise OSError(
            f"workers need a writable folder for lock files ({error}); set TMPDIR to one"
        ) from None
    info = folder.lstat()
    if not stat.S_ISDIR(info.st_mode) or info.st_uid != os.geteuid() or info.st_mode & 0o022:
        raise PermissionError(
            f"{folder} must be a folder that only this user can write to; remove it or set TMPDIR"
        )
    return folder
