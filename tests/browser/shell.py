"""Runs a command that the dashboard suggests, as an operator would after pasting it."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

from tests.client.cli_run import CommandResult


async def run_as_shown(line: str, **variables: str) -> CommandResult:
    """Run a line in a real shell, so that its quoting counts. `variables` are exported there."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    process = await asyncio.create_subprocess_shell(
        line,
        env=os.environ | {"PATH": path} | variables,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    out, err = await process.communicate()
    return CommandResult(await process.wait(), out.decode(), err.decode())
