"""One process of the user's command: its environment, output, signals and end."""

import asyncio
import contextlib
import math
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from coordinator.conformance.output import Output
from shard_coordinator.command import kernel

_KEEPER: Final = Path(__file__).with_name("keeper.py")
_READ_BYTES: Final = 1 << 16
_KILL_S: Final = 10.0


def environment(inherited: Mapping[str, str], own: Mapping[str, str]) -> dict[str, str]:
    """Return an executor's variables, without any that would lead it to another cluster."""
    kept = {name: value for name, value in inherited.items() if not name.startswith("SHARDCTL_")}
    # Without these, curl and many libraries would send their requests to the user's `http_proxy`.
    for name, other in (("no_proxy", "NO_PROXY"), ("NO_PROXY", "no_proxy")):
        hosts = inherited.get(name) or inherited.get(other)
        kept[name] = hosts if hosts == "*" else ",".join(filter(None, (hosts, "127.0.0.1")))
    return kept | dict(own)


class Process:
    """A running command with all its descendants."""

    def __init__(self, command: Sequence[str], env: Mapping[str, str], output: Output) -> None:
        self.output = output
        self.started_at = time.monotonic()
        self.ended_at = math.inf
        """When its stdout closed. Until then, a descendant may be running shards."""
        self.status: int | None = None
        """The exit status of its first process."""
        self.start_error = ""
        self._socket, keepers = socket.socketpair()
        with keepers:
            self._keeper = subprocess.Popen(  # noqa: S603 - the user's own command
                [sys.executable, "-I", "-S", str(_KEEPER), kernel.__file__, *command],
                env=env,
                stdin=keepers.fileno(),
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                start_new_session=True,  # Ctrl-C then reaches only the check
            )
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._socket.fileno(), self._read_status)
        self._pipes = [pipe for pipe in (self._keeper.stdout, self._keeper.stderr) if pipe]
        for pipe in self._pipes:
            self._loop.add_reader(pipe.fileno(), self._read, pipe.fileno(), pipe is self._pipes[1])

    def _read(self, descriptor: int, is_stderr: bool) -> None:  # noqa: FBT001 - a callback
        data, now = os.read(descriptor, _READ_BYTES), time.monotonic()
        self.output.add(data, now, is_stderr=is_stderr)
        if not data:
            self._loop.remove_reader(descriptor)
            if not is_stderr:
                self.ended_at = now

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
        for file in (self._socket, *self._pipes):
            self._loop.remove_reader(file.fileno())
            file.close()
        deadline = time.monotonic() + _KILL_S
        try:
            while self._keeper.poll() is None and time.monotonic() < deadline:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        finally:  # also after Ctrl-C, because its files are deleted next
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._keeper.wait(max(0.0, deadline - time.monotonic()))
