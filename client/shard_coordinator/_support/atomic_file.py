"""Replaces a file without a moment in which it is missing or incomplete."""

import contextlib
import os
import tempfile
from collections.abc import Iterable
from pathlib import Path


def replace_file(
    path: str | os.PathLike[str], chunks: Iterable[bytes], *, keep_access: bool = False
) -> None:
    """Write a file. After an error or a crash, the previous file is intact.

    It gets mode 0600, or with `keep_access` the previous file's mode, owner and group.
    """
    target = Path(path).resolve()
    if target.exists() and not target.is_file():
        raise OSError(f"{path} is not a regular file")
    handle, temporary = tempfile.mkstemp(prefix=f".{target.name}.", dir=target.parent)
    try:
        with os.fdopen(handle, "wb") as file:
            if keep_access:
                previous = target.stat()
                os.fchown(handle, previous.st_uid, previous.st_gid)
                os.fchmod(handle, previous.st_mode & 0o777)
            file.writelines(chunks)
            file.flush()
            os.fsync(file.fileno())  # otherwise a power loss could leave an empty file
        Path(temporary).replace(target)
    except BaseException:
        with contextlib.suppress(OSError):
            Path(temporary).unlink()
        raise
    with contextlib.suppress(OSError):  # Some systems cannot sync a directory.
        directory = os.open(target.parent, os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)
