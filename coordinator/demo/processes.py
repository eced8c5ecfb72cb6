"""Manages the subprocesses of a demo, benchmark or test, so that none outlives it."""

import asyncio
import os
import signal
import sys
from collections.abc import Collection, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Self

DIE_WITH_PARENT_SCRIPT: Final = Path(__file__).with_name("tether.py")
STOP_S: Final = 5.0
"""A node waits up to 3 s for requests in progress; after that it is killed."""
LINE_BYTES_MAX: Final = 1 << 20
"""The maximum length of an output line. Longer lines raise an error."""


class Processes:
    """The subprocesses of one run, by name. All are killed when the context exits."""

    def __init__(self, log_dir: Path | None = None) -> None:
        self.running: dict[str, asyncio.subprocess.Process] = {}
        self._log_dir = log_dir

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        # Results are already collected, so a graceful shutdown would only add time.
        await self.kill_all()

    @property
    def pids(self) -> list[int]:
        """The ids of the running processes."""
        return [process.pid for process in self.running.values()]

    async def start(
        self,
        name: str,
        argv: Sequence[str],
        *,
        without: Collection[str] = (),
        has_output: bool = False,
    ) -> asyncio.subprocess.Process:
        """Start a program with stderr in its own file and, optionally, stdout piped.

        It inherits the environment except for the variables in `without`.
        """
        if name in self.running:
            raise RuntimeError(f"{name} is already running")
        log = self._log(name)
        try:
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-S",  # only the program that the tether executes needs site packages
                str(DIE_WITH_PARENT_SCRIPT),
                str(os.getpid()),
                *argv,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE if has_output else asyncio.subprocess.DEVNULL,
                stderr=log,
                env={key: value for key, value in os.environ.items() if key not in without},
                limit=LINE_BYTES_MAX,
                # Only the parent receives Ctrl-C, so it can stop the children in order.
                start_new_session=True,
            )
        finally:
            if log is not None:
                os.close(log)
        self.running[name] = process
        return process

    def _log(self, name: str) -> int | None:
        if self._log_dir is None:
            return None
        path = self._log_dir / f"{name}.log"
        return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    async def kill(self, name: str) -> None:
        """Send SIGKILL to simulate a crash."""
        await self._end(name, signal.SIGKILL)

    async def terminate(self, name: str) -> int:
        """Send SIGTERM and return the exit status."""
        return await self._end(name, signal.SIGTERM)

    def send_signal(self, name: str, number: signal.Signals) -> None:
        """Send a signal without waiting."""
        self.running[name].send_signal(number)

    async def close_stdin_and_wait(self, name: str, timeout_s: float) -> int:
        """Close a program's stdin and return its exit status."""
        process = self.running[name]
        if process.stdin is not None:
            process.stdin.close()
        try:
            async with asyncio.timeout(timeout_s):
                return await process.wait()
        finally:
            await self._end(name, signal.SIGKILL)

    async def _end(self, name: str, number: signal.Signals) -> int:
        process = self.running.pop(name)
        if process.returncode is None:
            process.send_signal(number)
        try:
            async with asyncio.timeout(STOP_S):
                status = await process.wait()
        except TimeoutError:
            process.kill()
            status = await process.wait()
        if process.stdin is not None:
            process.stdin.close()
        return status

    async def kill_all(self) -> None:
        """Kill all processes."""
        await asyncio.gather(*[self.kill(name) for name in list(self.running)])
