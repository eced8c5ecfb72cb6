"""Reads key and token files, rejecting unsafe owners and permissions.

The checks use the open file descriptor, so the file cannot be replaced between check and read.
"""

import logging
import os
import stat
from pathlib import Path
from typing import Final

log = logging.getLogger("coordinator.secure_files")

WRITABLE_BY_OTHERS: Final = stat.S_IWGRP | stat.S_IRWXO
"""Mode bits forbidden for files of token hashes. The group may read them."""
ACCESSIBLE_BY_OTHERS: Final = stat.S_IRWXG | stat.S_IRWXO
"""Mode bits forbidden for private keys. See `forbidden_bits` for an exception."""
RETRY_REFUSED_S: Final = 10.0
"""How often a refused file is read again. It can become usable without changing, when its validity
period begins or its folder's permissions are corrected."""


class SecureFileError(Exception):
    """The file is unreadable, too large or unsafe. The message includes its path."""


def read_secure_file(path: str, *, forbidden: int, bytes_max: int) -> bytes:
    """Read a file that has none of the `forbidden` mode bits. Raises SecureFileError."""
    try:
        with Path(path).open("rb") as file:
            problem = _check_permissions(path, os.fstat(file.fileno()), forbidden)
            data = b"" if problem else file.read(bytes_max + 1)
    except OSError as error:
        raise SecureFileError(f"{path} cannot be read: {error.strerror or error}") from None
    if problem:
        raise SecureFileError(problem)
    if len(data) > bytes_max:
        raise SecureFileError(f"{path} is larger than {bytes_max} bytes")
    return data


def forbidden_bits(status: os.stat_result, forbidden: int) -> int:
    """Return the mode bits forbidden for this file.

    A non-root process accepts a group-readable file owned by root. That is how Kubernetes mounts
    secrets, and how several services share a key.
    """
    is_provided_by_root = status.st_uid == 0 and os.geteuid() != 0
    return forbidden & ~stat.S_IRGRP if is_provided_by_root else forbidden


def has_safe_mode(path: str, status: os.stat_result, forbidden: int) -> bool:
    """Whether the file's mode is acceptable.

    On a read-only mount, read access for others is only a warning. Kubernetes and Docker mount
    secrets that way by default, and `chmod` cannot change them.
    """
    excess = status.st_mode & forbidden_bits(status, forbidden)
    if not excess:
        return True
    if excess & ~(stat.S_IRGRP | stat.S_IROTH) or not _is_mounted_read_only(path):
        return False
    mode = f"{stat.S_IMODE(status.st_mode):04o}"
    log.warning("secret_readable_by_others path=%s mode=%s", path, mode)
    return True


def _is_mounted_read_only(path: str) -> bool:
    try:
        return bool(os.statvfs(path).f_flag & os.ST_RDONLY)
    except OSError:
        return False


def file_stamp(path: str) -> object:
    """Return a value that changes when the file does, or None if the file is inaccessible."""
    try:
        status = Path(path).stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino, status.st_mode, status.st_uid


def _check_permissions(path: str, status: os.stat_result, forbidden: int) -> str | None:
    if not stat.S_ISREG(status.st_mode):
        return f"{path} is not a regular file"
    if status.st_uid not in {0, os.geteuid()}:
        return (
            f"{path} belongs to user {status.st_uid}, but this process runs as user {os.geteuid()}."
            " Run the command as the service user (runuser -u USER -- COMMAND), and make sure "
            "that the service user owns the file"
        )
    mode = stat.S_IMODE(status.st_mode)
    forbidden = forbidden_bits(status, forbidden)
    if not has_safe_mode(path, status, forbidden):
        safe_mode = mode & ~forbidden & 0o777
        return f"{path} is open to others (mode {mode:04o}): chmod {safe_mode:o} {path}"
    return None
