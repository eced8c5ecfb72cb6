"""Installs other versions of packages than the environment has. It needs a package index."""

import subprocess
import sys


def install(folder, *arguments):
    """Run `uv pip install` into a folder, and return that for PYTHONPATH."""
    command = [sys.executable, "-m", "uv", "pip", "install", "--python", sys.executable]
    subprocess.run([*command, "--target", folder, *arguments], check=True)
    return str(folder)
