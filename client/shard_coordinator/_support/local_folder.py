"""What the `local://` node and its clients share. Later versions must keep these names.

The node holds a lock on its folder and listens only on a socket in it, so the folder's permissions
decide who can control the node and who can stand in for it.
"""

import hashlib
import os
import secrets
import socket
import sys
import tempfile
from pathlib import Path
from typing import Final

from shard_coordinator._support.values import expand_home

FOLDER_VARIABLE: Final = "SHARDCTL_LOCAL_DIR"
SOCKET: Final = "api.sock"
PID: Final = "pid"
LOG: Final = "node.log"


def find_folder() -> Path:
    """Return the folder of this user's node on this machine. It may not exist yet."""
    if chosen := os.environ.get(FOLDER_VARIABLE):
        return Path(expand_home(chosen)).resolve()
    name = f"local-{_digest(f'{_machine()} {os.geteuid()}')}"  # machines can share a home folder
    if state_home := os.environ.get("XDG_STATE_HOME"):
        return Path(expand_home(state_home)).resolve() / "shard-coordinator" / name
    home = Path(expand_home("~"))
    if os.access(home, os.W_OK) and home.stat().st_uid == os.geteuid():
        return home.resolve() / ".local/state/shard-coordinator" / name
    return Path(tempfile.gettempdir()).resolve() / f"shard-coordinator-{name}"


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


def mark_client(folder: Path) -> socket.socket:
    """Show later nodes that this process may hold a lease, until the result is closed.

    The mark is the name of an abstract socket, so deleting files does not remove it.
    """
    mark = socket.socket(socket.AF_UNIX)
    if sys.platform == "linux":
        mark.bind(f"\0{_mark_prefix(folder)}{secrets.token_hex(8)}")
    return mark


def may_have_clients(folder: Path) -> bool:
    """Whether a process that used an earlier node in this folder may still be running."""
    try:
        return f"@{_mark_prefix(folder)}".encode() in Path("/proc/net/unix").read_bytes()
    except OSError:
        return True


def _mark_prefix(folder: Path) -> str:
    return f"shard-coordinator-client-{_digest(str(folder))}-"


def _machine() -> str:
    try:
        return Path("/etc/machine-id").read_text().strip() or socket.gethostname()
    except OSError:
        return socket.gethostname()


def _digest(text: str) -> str:
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:12]
