"""The script between the check and one executor: `python keeper.py KERNEL PROGRAM [ARG ...]`.

Its stdin is a socket. Each byte from it is a signal to send. When the socket closes, as it does
even if the check is killed, the keeper kills every descendant. Killing a process group would not
be enough, because executors such as `shardctl run` start groups of their own.

The keeper writes one line to the socket: the program's exit status, or why it could not start.
"""

import contextlib
import os
import runpy
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import Final

_SOCKET: Final = 0
_KILL_INTERVAL_S: Final = 0.02


class _Program:
    def __init__(self, command: list[str], descendants: Callable[[], list[int]]) -> None:
        self._process = subprocess.Popen(  # noqa: S603 - the user's own command
            command, stdin=subprocess.DEVNULL, start_new_session=True
        )
        self._descendants = descendants
        self._reaper = threading.Thread(target=self._reap)
        self._reaper.start()

    def _reap(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while True:
                pid, status = os.wait()
                if pid == self._process.pid:
                    self._process.returncode = os.waitstatus_to_exitcode(status)
                    _report(str(self._process.returncode))

    def send(self, number: int) -> None:
        """Send SIGTERM to the first process while it runs, and any other signal to all."""
        targets = {self._process.pid}
        if number != signal.SIGTERM or self._process.returncode is not None:
            targets = set(self._descendants()) or {-self._process.pid}  # the group, without /proc
        for target in targets:
            with contextlib.suppress(OSError):
                os.kill(target, number)

    def kill(self) -> None:
        """Return once no descendant is left."""
        while True:
            self.send(signal.SIGKILL)
            self._reaper.join(_KILL_INTERVAL_S)
            if not self._reaper.is_alive():
                return


def _report(line: str) -> None:
    with contextlib.suppress(OSError):
        os.write(_SOCKET, f"{line}\n".encode())


def main(kernel_path: str, command: list[str]) -> None:
    """Run the command. The kit's `kernel` is read by its path, because the kit is a slow import."""
    kernel = runpy.run_path(kernel_path)
    kernel["adopt_orphans"]()
    try:
        program = _Program(command, kernel["descendants"])
    except OSError as error:
        _report(error.strerror or str(error))
        return
    try:
        for stream in (sys.stdout, sys.stderr):  # so that they end with the executor
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
        with contextlib.suppress(ConnectionError):
            while data := os.read(_SOCKET, 1):
                program.send(data[0])
    finally:
        program.kill()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
