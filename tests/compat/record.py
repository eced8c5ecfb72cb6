"""Rewrites the fixtures from the release: `python -m tests.compat.record`."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from bench.release import unpack_release
from tests.compat.release import FIXTURES

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        release = unpack_release(Path(folder))
        shutil.copytree(Path(__file__).parent, release / "tests" / "compat")
        subprocess.run(
            [sys.executable, "-m", "tests.compat.recorder", FIXTURES],
            cwd=release,
            check=True,
            timeout=300,
        )
