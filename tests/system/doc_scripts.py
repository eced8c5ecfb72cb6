"""Extracts bash blocks from the manual and runs them, so that tests execute what users read."""

import asyncio
import os
import re
import sys
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"


def documented_script(page: str, section: str, *, containing: str) -> str:
    """Return the first bash block in this section of a page that contains the given text."""
    _, _, rest = (DOCS / page).read_text().partition(f"\n## {section}\n")
    text, _, _ = rest.partition("\n## ")
    blocks = re.findall(r"```bash\n(.*?)```", text, re.DOTALL)
    return next(block for block in blocks if containing in block)


async def run_script(text: str, folder: Path, **environ: str) -> str:
    """Run a script in bash and return its output. Fail if the script fails."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    process = await asyncio.create_subprocess_exec(
        *("/bin/bash", "-euo", "pipefail", "-c", text),
        cwd=folder,
        env={**os.environ, "PATH": path, **environ},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(120):  # each command starts a new process
            output, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode == 0, errors.decode()
    return output.decode()
