"""Says how to install an extra."""

import importlib.metadata
import shlex


def install_advice(extra: str) -> str:
    """Name the extra, and a command that lists its packages: no index has this distribution."""
    needs = f"needs shard-coordinator[{extra}]. Run: pip install"
    try:
        requirements = importlib.metadata.requires("shard-coordinator") or []
    except importlib.metadata.PackageNotFoundError:
        return f"{needs} '.[{extra}]' in the source folder"
    parts = (line.replace('"', "'").partition(";") for line in requirements)
    packages = [name.strip() for name, _, marker in parts if f"extra == '{extra}'" in marker]
    return f"{needs} {shlex.join(packages)}"
