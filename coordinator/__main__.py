"""The `shard-coordinator` command: runs one node until SIGTERM or SIGINT.

Exit status: 0 after a clean stop, 1 if the node or `--ping` failed, 2 for invalid usage,
settings, tokens or certificates.

A command is imported only once the arguments have selected it. Importing the server takes many
times as long as `--ping`, which a container runs every few seconds.
"""

import argparse
import importlib.util
import sys
from typing import Final

from coordinator import __version__
from coordinator.command import import_command
from shard_coordinator._support.parsing.values import normalize_choice

_DESCRIPTION: Final = """Run a Shard Coordinator node.

commands:
  dev          run one local node, without a settings file
  demo         run a cluster through balancing, a drain and crashes
  init         write the settings, certificates and tokens of a new cluster
  cert         renew or issue certificates in the folder that init wrote
  token new    create an API token
  conformance  check that an executor in any language is safe
"""
_COMMANDS: Final = {
    "cert": "coordinator.command.cert",
    "conformance": "coordinator.conformance.command",
    "demo": "coordinator.demo.command",
    "dev": "coordinator.command.dev",
    "init": "coordinator.command.init",
    "token": "coordinator.command.token",
}
_LOG_LEVELS: Final = ["debug", "info", "warning", "error"]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="shard-coordinator",
        description=_DESCRIPTION,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog="The environment variable SHARD_COORDINATOR__SECTION__KEY overrides a setting.",
    )
    parser.add_argument("--config", required=True, metavar="FILE", help="settings file (TOML)")
    parser.add_argument(
        "--check",
        action="store_true",
        help="validate the settings and the files they name, then exit (0 valid, 2 invalid)",
    )
    parser.add_argument(
        "--ping",
        action="store_true",
        help="check whether the local node responds, then exit (0 yes, 1 no)",
    )
    parser.add_argument(
        "--bootstrap",
        action="store_true",
        help="start a new cluster from a majority of empty nodes, without waiting for the rest",
    )
    parser.add_argument(
        "--force-new-cluster",
        metavar="CLUSTER_ID",
        help="start a new cluster from this node's journal, only if all other nodes of CLUSTER_ID"
        " are permanently lost; empty nodes with the same names can then join",
    )
    parser.add_argument(
        "--log-level",
        type=normalize_choice,
        choices=_LOG_LEVELS,
        help="override log.level, including after a reload (SIGHUP)",
    )
    parser.add_argument("--version", action="version", version=f"%(prog)s {__version__}")
    return parser


def main() -> None:
    """Parse the arguments, then run a node or a one-off command."""
    if len(sys.argv) == 1:
        _parser().print_help(sys.stderr)
        sys.exit(2)
    if sys.argv[1] == "demo" and importlib.util.find_spec("rich") is None:
        from shard_coordinator._support.extras import install_advice  # noqa: PLC0415 - slow

        sys.stderr.write(f"shard-coordinator: the demo {install_advice('cli')}\n")
        sys.exit(2)
    if sys.argv[1] in _COMMANDS:
        try:
            command = import_command(_COMMANDS[sys.argv[1]])
        except KeyboardInterrupt:  # the import takes a second, and has nothing to clean up
            sys.exit(130)
        sys.exit(command.main(sys.argv[2:]))
    arguments = _parser().parse_args()
    module = "healthcheck" if arguments.ping and not arguments.check else "serve"
    sys.exit(import_command(f"coordinator.command.{module}").main(arguments))


if __name__ == "__main__":
    main()
