"""One process of the user's command: its environment, output, signals and end.

An executor that runs a process for each shard, such as `shardctl run`, may kill it to meet a
deadline. No `stop` line follows then, and the executor itself keeps stdout open. So its stdout is a
socket, on which Linux names the writer of each line, and the end of that writer ends its shard.
Other executors get a pipe, because Linux cannot open a socket as `/dev/stdout`.
"""

import asyncio
import contextlib
import enum
import io
import math
import os
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from coordinator.conformance.output import Output, Run
from shard_coordinator.command import kernel

_KEEPER: Final = Path(__file__).with_name("keeper.py")
_READ_BYTES: Final = 1 << 16
_KILL_S: Final = 10.0
_CREDENTIALS: Final = struct.Struct("iII")  # `struct ucred`: process, user and group

_Stream = io.FileIO | socket.socket


class Stdout(enum.Enum):
    """What an executor's stdout is."""

    PIPE = enum.auto()
    SOCKET = enum.auto()
    """Shows whether each shard has a process of its own."""
    SOCKET_OF_SHARDS = enum.auto()
    """Each shard is known to have one, so the end of a writer ends its shard."""


def environment(inherited: Mapping[str, str], own: Mapping[str, str]) -> dict[str, str]:
    """Return an executor's variables, without any that would lead it to another cluster."""
    kept = {name: value for name, value in inherited.items() if not name.startswith("SHARDCTL_")}
    # Without these, curl and many libraries would send their requests to the user's `http_proxy`.
    for name, other in (("no_proxy", "NO_PROXY"), ("NO_PROXY", "no_proxy")):
        hosts = inherited.get(name) or inherited.get(other)
        kept[name] = hosts if hosts == "*" else ",".join(filter(None, (hosts, "127.0.0.1")))
    return kept | dict(own)


def _open(stdout: Stdout) -> tuple[_Stream, _Stream]:
    """Return the end to read from, and the end to write to."""
    if stdout is Stdout.PIPE:
        pipe = os.pipe()
        return io.FileIO(pipe[0]), io.FileIO(pipe[1], "w")
    reading, writing = socket.socketpair()
    if sys.platform == "linux":
        reading.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
    return reading, writing


def _read(stream: _Stream) -> tuple[bytes, int]:
    """Return the next data and the ID of the process that wrote it, or 0 if that is unknown."""
    if isinstance(stream, io.FileIO):
        return stream.read(_READ_BYTES), 0
    data, extras, _, _ = stream.recvmsg(_READ_BYTES, socket.CMSG_SPACE(_CREDENTIALS.size))
    return data, _CREDENTIALS.unpack(extras[0][2])[0] if extras else 0


class Process:
    """A running command with all its descendants."""

    def __init__(
        self, command: Sequence[str], env: Mapping[str, str], output: Output, stdout: Stdout
    ) -> None:
        self.output = output
        self.started_at = time.monotonic()
        self.ended_at = math.inf
        """When its stdout closed. Until then, a descendant may be running shards."""
        self.status: int | None = None
        """The exit status of its first process."""
        self.start_error = ""
        self._is_per_shard = stdout is Stdout.SOCKET_OF_SHARDS
        self._writers: set[int] = set()
        """A file descriptor for the process of each running shard."""
        self._socket, its_stdin = socket.socketpair()
        self._stdout, its_stdout = _open(stdout)
        self._stderr, its_stderr = os.pipe()
        with its_stdin, its_stdout, os.fdopen(its_stderr, "wb"):
            self._keeper = subprocess.Popen(  # noqa: S603 - the user's own command
                [sys.executable, "-I", "-S", str(_KEEPER), kernel.__file__, *command],
                env=env,
                stdin=its_stdin.fileno(),
                stdout=its_stdout.fileno(),
                stderr=its_stderr,
                start_new_session=True,  # Ctrl-C then reaches only the check
            )
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._socket.fileno(), self._read_status)
        self._loop.add_reader(self._stdout.fileno(), self._read_stdout)
        self._loop.add_reader(self._stderr, self._read_stderr)

    def _read_stdout(self) -> None:
        data, writer = _read(self._stdout)
        now = time.monotonic()
        for run in self.output.add_stdout(data, now, writer):
            if self._is_per_shard:
                self._end_with_writer(run)
        if not data:
            self._loop.remove_reader(self._stdout.fileno())
            self.ended_at = now

    def _read_stderr(self) -> None:
        data = os.read(self._stderr, _READ_BYTES)
        self.output.add_stderr(data, time.monotonic())
        if not data:
            self._loop.remove_reader(self._stderr)

    def _end_with_writer(self, run: Run) -> None:
        try:
            writer = kernel.open_process(run.started_by)
        except OSError:  # this kernel cannot do it, or the writer has ended
            return

        def end() -> None:
            run.stopped_at = min(run.stopped_at, time.monotonic())
            self._writers.remove(writer)
            self._loop.remove_reader(writer)
            os.close(writer)

        self._writers.add(writer)
        self._loop.add_reader(writer, end)

    def _read_status(self) -> None:
        self._loop.remove_reader(self._socket.fileno())
        line = self._socket.recv(_READ_BYTES).decode().strip()
        try:
            self.status = int(line)
        except ValueError:
            self.start_error = line

    @property
    def has_ended(self) -> bool:
        """Whether none of its processes is left that could print a line."""
        return self.ended_at < math.inf

    def describe_end(self) -> str:
        """Say how it ended, as the predicate of a sentence."""
        if self.status is None:
            return "closed its stdout"
        if self.status < 0:
            return f"was ended by signal {-self.status}"
        return f"exited with status {self.status}"

    def send(self, number: signal.Signals) -> None:
        """Send SIGTERM to the first process while it runs, and any other signal to all."""
        with contextlib.suppress(OSError):
            self._socket.send(bytes([number]))

    async def close(self) -> None:
        """Kill its processes, and wait until they have ended."""
        self._loop.remove_reader(self._stdout.fileno())
        self._stdout.close()
        for file in (self._socket.detach(), self._stderr, *self._writers):
            self._loop.remove_reader(file)
            os.close(file)
        deadline = time.monotonic() + _KILL_S
        try:
            while self._keeper.poll() is None and time.monotonic() < deadline:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        finally:  # also after Ctrl-C, because its files are deleted next
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._keeper.wait(max(0.0, deadline - time.monotonic()))
