"""The subcommands of `shard-coordinator`, and an entry point that needs no `server` extra."""

import importlib
import sys

from shard_coordinator._support.extras import install_advice

_NEEDED = {"msgpack", "prometheus_client", "pysyncobj", "uvloop"}


def main() -> None:
    """Run the command, or explain how to install its missing dependencies."""
    try:
        # Without the extra, aiohttp may be too old for the server and fail with another error.
        for package in sorted(_NEEDED):
            importlib.import_module(package)
        node = importlib.import_module("coordinator.__main__")
    except ModuleNotFoundError as missing:
        package = (missing.name or "").partition(".")[0]
        if package not in _NEEDED:
            raise
        sys.stderr.write(
            f"shard-coordinator: cannot start: {package} is not installed. "
            f"It {install_advice('server')}\n"
        )
        sys.exit(2)
    node.main()
