"""Runs `shardctl` command lines from async tests."""

import asyncio
import contextlib
import shlex
import sys

from tests.client.cli_run import CommandResult, run_shardctl


async def shardctl_at(endpoints: str, line: str) -> CommandResult:
    """Run a command in a thread, so that servers on the test's event loop can respond."""
    return await asyncio.to_thread(run_shardctl, "--endpoints", endpoints, *shlex.split(line))


@contextlib.asynccontextmanager
async def shardctl_process(endpoints: str, line: str):
    """Run a command as a process with piped output, for tests that send it a signal."""
    program = [sys.executable, "-m", "shard_coordinator.cli.main", "--endpoints", endpoints]
    process = await asyncio.create_subprocess_exec(
        *program, *shlex.split(line), stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(60):
            yield process
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
