"""Says how to install a missing package."""

import importlib.metadata
import importlib.util
import shlex
import sys


def install_command(*packages: str) -> str:
    """Return a command that installs into this process's environment, which may not be active."""
    if importlib.util.find_spec("pip") is None:  # as in the environments of uv and `uv tool`
        return shlex.join(["uv", "pip", "install", "--python", sys.executable, *packages])
    return shlex.join([sys.executable, "-m", "pip", "install", *packages])


def install_advice(extra: str) -> str:
    """Name the extra, and a command that lists its packages: no index has this distribution."""
    needs = f"needs shard-coordinator[{extra}]. Run:"
    try:
        requirements = importlib.metadata.requires("shard-coordinator") or []
    except importlib.metadata.PackageNotFoundError:
        return f"{needs} {install_command(f'.[{extra}]')} in the source folder"
    parts = (line.replace('"', "'").partition(";") for line in requirements)
    packages = [name.strip() for name, _, marker in parts if f"extra == '{extra}'" in marker]
    return f"{needs} {install_command(*packages)}"
