"""Says how to install an extra."""

import importlib.metadata
import shlex


def install_advice(extra: str) -> str:
    """Return a command that lists the extra's packages, because no index has this distribution."""
    try:
        requirements = importlib.metadata.requires("shard-coordinator") or []
    except importlib.metadata.PackageNotFoundError:
        return f"pip install '.[{extra}]' in the source folder"
    parts = (line.replace('"', "'").partition(";") for line in requirements)
    packages = [name.strip() for name, _, marker in parts if f"extra == '{extra}'" in marker]
    return f"pip install {shlex.join(packages)}"
