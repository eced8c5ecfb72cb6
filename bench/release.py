"""Unpacks the last release from git history, to compare or run it with the current code."""

import subprocess
from pathlib import Path
from typing import Final

COMMIT: Final = "0f3641fd0f929ee8e7504a02b756cf990acedfc3"
ROOT: Final = Path(__file__).parents[1]


class ReleaseUnavailableError(Exception):
    """The source tree has no git history that contains the release."""


def unpack_release(folder: Path) -> Path:
    """Write the release's source tree into the folder, and return the folder."""
    archive = subprocess.run(
        ["/usr/bin/env", "git", "archive", COMMIT],
        cwd=ROOT,
        capture_output=True,
        check=False,
        timeout=60,
    )
    if archive.returncode:
        raise ReleaseUnavailableError(
            f"cannot read commit {COMMIT[:7]}; use a full clone: {archive.stderr.decode().strip()}"
        )
    folder.mkdir(exist_ok=True)
    subprocess.run(
        ["/usr/bin/env", "tar", "-x"], cwd=folder, input=archive.stdout, check=True, timeout=60
    )
    return folder


def module_arguments(release: Path, module: str) -> tuple[str, str]:
    """Python arguments that run a module with the release first on the import path."""
    script = (
        f"import runpy, sys; sys.path.insert(0, {str(release)!r}); "
        f"runpy.run_module({module!r}, run_name='__main__', alter_sys=True)"
    )
    return ("-c", script)
