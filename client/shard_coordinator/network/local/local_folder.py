"""What the `local://` node and its clients share. Later versions must keep these names.

The node holds a lock on its folder and listens only on a socket in it, so the folder's permissions
decide who can control the node and who can stand in for it.
"""

import os
import socket
from pathlib import Path
from typing import Final

FOLDER_VARIABLE: Final = "SHARDCTL_LOCAL_DIR"
SOCKET: Final = "api.sock"
PID: Final = "pid"
LOG: Final = "node.log"
TEST_PREFIX: Final = "shard-node-"  # of the folders that `shard_node` creates


def open_folder(folder: Path) -> int:
    """Create the folder if necessary, and return a descriptor. Raises OSError unless private."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    info = os.fstat(descriptor)
    if info.st_uid != os.geteuid() or info.st_mode & 0o077:
        os.close(descriptor)
        raise PermissionError(f"{folder} must belong to this user and have mode 700")
    return descriptor


def socket_identity(folder: Path) -> tuple[int, int] | None:
    """Return what tells a running node's socket from its successor's, or None if it is missing."""
    try:
        info = os.stat(f"{folder}/{SOCKET}")  # noqa: PTH116 - faster; runs for each request
    except OSError:
        return None
    return info.st_dev, info.st_ino


def socket_path(folder: Path, descriptor: int) -> Path:
    """Return the path to connect to, given the result of `open_folder`."""
    # This path is short enough for a socket, and stays with the folder that was checked.
    alias = Path(f"/proc/self/fd/{descriptor}")
    return (alias if alias.exists() else folder) / SOCKET


def probe(path: Path) -> None:
    """Raise OSError unless a node listens on this socket."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.setblocking(False)
        connection.connect(str(path))


def is_listening(folder: Path) -> bool:
    """Whether a node is running in this folder."""
    try:
        descriptor = open_folder(folder)
        try:
            probe(socket_path(folder, descriptor))
        finally:
            os.close(descriptor)
    except OSError:
        return False
    return True
