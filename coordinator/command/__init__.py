"""The subcommands of `shard-coordinator`, and an entry point that needs no `server` extra."""

import gc
import importlib
import importlib.util
import sys
from types import ModuleType

_NEEDED = {"msgpack", "prometheus_client", "pysyncobj", "tomlkit", "uvloop"}


def import_command(module: str) -> ModuleType:
    """Import a module without garbage collections, which would add a tenth to the time."""
    gc.disable()
    try:
        return importlib.import_module(module)
    finally:
        gc.enable()


def main() -> None:
    """Run the command, or explain how to install its missing dependencies."""
    # Without the extra, aiohttp may be too old for the server and fail with another error.
    for package in sorted(_NEEDED):
        if importlib.util.find_spec(package) is None:
            from shard_coordinator._support.extras import install_advice  # noqa: PLC0415 - slow

            sys.stderr.write(
                f"shard-coordinator: cannot start: {package} is not installed. "
                f"It {install_advice('server')}\n"
            )
            sys.exit(2)
    importlib.import_module("coordinator.__main__").main()
