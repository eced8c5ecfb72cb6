"""The transport for `local://`, which starts this user's node whenever none is running.

Many clients can find no node at the same moment, and only one may start it. Checking the socket is
not enough, because a node listens only some time after its launch. A client therefore takes the
folder's lock first, and passes it to the node, which holds it until it exits.

The node is no child of the client, so the client sees no exit status. If the lock is free again
before the client has connected, the launch has failed, and the end of the node's log says why.
"""

import asyncio
import contextlib
import fcntl
import importlib.util
import math
import os
import re
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import BinaryIO, Final
from urllib.parse import unquote

from shard_coordinator import errors
from shard_coordinator._support.extras import install_advice
from shard_coordinator._support.forks import register_after_fork
from shard_coordinator._support.secret_values import HiddenFrames, hidden_environment
from shard_coordinator._support.tasks import shielded
from shard_coordinator._support.user_code.child_processes import kits_own_child
from shard_coordinator.network.endpoints import LOCAL
from shard_coordinator.network.local import local_folder
from shard_coordinator.network.local.local_choice import FolderChoice
from shard_coordinator.network.local.local_marks import Mark, mark_client
from shard_coordinator.network.transport import AiohttpTransport, Response, TransportFailed

_NAMESPACE: Final = re.compile(rf"{LOCAL}/v1/namespaces/([^/?]+)")
_POLL_S: Final = 0.02
_RETRY_S: Final = 2.0  # after a start that failed
_LOG_BYTES_MAX: Final = 1 << 20  # a longer log is emptied at the next start
# The fork takes the node out of the caller's process tree, so nothing has to wait for it.
_PROGRAM: Final = """import os
if not os.fork():
    from coordinator.command import import_command
    import_command("coordinator.command.local").main()
"""


class _Lock:
    """An attempt to take the folder's lock, which a node holds from its launch until its exit."""

    def __init__(self, folder: Path) -> None:
        self.descriptor = local_folder.open_folder(folder)
        register_after_fork(self, _Lock.close)  # another thread's child would keep the lock
        try:
            fcntl.flock(self.descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            self.close()
            if not isinstance(error, BlockingIOError):
                raise

    @property
    def is_held(self) -> bool:
        return self.descriptor >= 0

    def close(self) -> None:
        descriptor, self.descriptor = self.descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)


class _Launch:
    """A node that this client has started, and to which it has not connected yet."""

    def __init__(self, log: BinaryIO) -> None:
        self._log_offset: Final = log.seek(0, os.SEEK_END)  # where this node's output begins
        self.retry_at = math.inf

    def note_failure(self, now: float) -> None:
        """Note that the node has ended. The wait for a retry begins at the first call."""
        self.retry_at = min(self.retry_at, now + _RETRY_S)

    def last_line(self, log: BinaryIO) -> str:
        """Return the last line that the node has logged, or an empty text."""
        log.seek(self._log_offset)
        lines = log.read(_LOG_BYTES_MAX).strip().splitlines()
        return lines[-1].decode(errors="replace") if lines else ""


class _Link:
    """The connections to one run of the node. The constructor raises OSError if none listens."""

    def __init__(self, folder: Path) -> None:
        with contextlib.ExitStack() as resources:
            descriptor = local_folder.open_folder(folder)
            resources.callback(os.close, descriptor)
            path = local_folder.socket_path(folder, descriptor)
            self.identity: Final = local_folder.socket_identity(path.parent)
            local_folder.probe(path)
            self.http: Final = AiohttpTransport(socket_path=str(path))
            self.resources: Final = resources.pop_all()

    async def close(self) -> None:
        with self.resources:
            await self.http.close()


class LocalTransport:
    """Sends every request to the local node.

    The constructor raises `ShardCoordinatorError` if the node could never start.
    """

    def __init__(self) -> None:
        try:
            self._choice: Final = FolderChoice()
        except OSError as error:
            raise errors.ShardCoordinatorError(
                f"{LOCAL} needs a private folder ({error}); correct that, or set"
                f" {local_folder.FOLDER_VARIABLE} to another"
            ) from None
        self._link: _Link | None = None
        self._mark: Mark | None = None
        self._last_launch: _Launch | None = None
        if not _has_server() and not local_folder.is_listening(self._folder):
            raise errors.ShardCoordinatorError(f"{LOCAL} {install_advice('server')}")

    @property
    def _folder(self) -> Path:
        return self._choice.folder

    async def request(
        self,
        method: str,
        url: str,
        *,
        headers: Mapping[str, str],
        body: bytes | None,
        timeout_s: float,
    ) -> Response:
        """Send a request, once the node is running."""
        deadline = time.monotonic() + timeout_s
        named = _NAMESPACE.match(url)
        link = await self._connect(deadline, unquote(named[1]) if named else "")
        try:
            return await link.http.request(
                method,
                f"http://localhost{url.removeprefix(LOCAL)}",
                headers=headers,
                body=body,
                timeout_s=max(deadline - time.monotonic(), _POLL_S),
            )
        except TransportFailed as failure:
            if link is self._link and not failure.was_sent:
                await self._disconnect()
            raise

    async def start(self, timeout_s: float, namespace: str = "") -> None:
        """Wait for the node, at most so long. Raises `Unreachable` if it fails to start."""
        try:
            await self._connect(time.monotonic() + timeout_s, namespace)
        except TransportFailed as failure:
            if not failure.has_timed_out:
                raise errors.Unreachable(f"coordinator {LOCAL}: {failure}") from None

    async def close(self) -> None:
        """Close all connections. The node ends by itself."""
        self._mark = None
        self._choice.close()
        await self._disconnect()

    async def _disconnect(self) -> None:
        link, self._link = self._link, None
        if link is not None:
            await link.close()

    async def _connect(self, deadline: float, namespace: str) -> _Link:
        self._choice.settle(namespace)
        # A node whose socket was deleted may have a successor, so it must renew no more leases.
        while not self._link or self._link.identity != local_folder.socket_identity(self._folder):
            if self._link:
                await self._disconnect()
                continue
            try:
                if self._try_link():
                    continue
                await self._launch()
            except OSError as error:
                raise TransportFailed(f"cannot start the node: {error}", was_sent=False) from error
            if time.monotonic() >= deadline:
                what = f"the node has not started yet; see {self._folder / local_folder.LOG}"
                raise TransportFailed(what, was_sent=False, has_timed_out=True)
            await asyncio.sleep(_POLL_S)
        return self._link

    def _try_link(self) -> bool:
        try:
            self._link = _Link(self._folder)
        except FileNotFoundError, ConnectionRefusedError, BlockingIOError:
            return False
        self._mark = mark_client(self._folder)
        self._last_launch = None
        return True

    async def _launch(self) -> None:
        """Start a node, unless one has the lock. Raises OSError if the last start failed."""
        path = self._folder / local_folder.LOG
        with contextlib.closing(_Lock(self._folder)) as lock:
            if not lock.is_held:
                return
            if not _has_server():
                raise OSError(f"it {install_advice('server')}")
            with path.open("a+b") as log:
                if (failed := self._last_launch) is not None:  # or it would still hold the lock
                    now = time.monotonic()
                    failed.note_failure(now)
                    if now < failed.retry_at:
                        if line := failed.last_line(log):
                            raise OSError(f"{line} (see {path})")
                        return
                if log.tell() > _LOG_BYTES_MAX:
                    log.truncate(0)
                self._last_launch = _Launch(log)
                if self._mark is not None:  # it may have been a file that was deleted
                    self._mark = mark_client(self._folder)
                parent = _spawn(self._choice, lock.descriptor, log)
        await shielded(asyncio.get_running_loop().run_in_executor(None, parent.wait))


def _has_server() -> bool:
    return importlib.util.find_spec("pysyncobj") is not None


@kits_own_child()
def _spawn(choice: FolderChoice, lock: int, log: BinaryIO) -> subprocess.Popen[bytes]:
    """Run the node in its own session. Of the caller's descriptors, it gets only the lock."""
    environment = hidden_environment()
    # The node must not report to systemd in the name of the caller's service.
    environment.pop("NOTIFY_SOCKET", None)
    environment[local_folder.FOLDER_VARIABLE] = choice.chosen_as
    with HiddenFrames():
        return subprocess.Popen(  # noqa: S603 - this interpreter
            [sys.executable, "-P", "-c", _PROGRAM, str(choice.folder), str(lock)],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=[lock],
            env=environment,
            start_new_session=True,
        )
