"""Entry point of `shardctl`."""

import importlib
import sys

from shard_coordinator._support.extras import install_advice

_CLI_DEPENDENCIES = {"click", "rich"}


def main() -> None:
    """Run `shardctl`, or explain how to install its missing dependencies."""
    try:
        root = importlib.import_module("shard_coordinator.cli.commands.root")
    except ModuleNotFoundError as missing:
        package = (missing.name or "").partition(".")[0]
        if package not in _CLI_DEPENDENCIES:
            raise
        sys.stderr.write(
            f"shardctl: cannot start — {package} is not installed — it {install_advice('cli')}\n"
        )
        sys.exit(2)
    sys.exit(root.run(sys.argv[1:]))


if __name__ == "__main__":
    main()
