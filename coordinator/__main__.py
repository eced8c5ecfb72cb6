"""The `shard-coordinator` command: runs one node until SIGTERM or SIGINT.

Exit status: 0 after a clean stop, 1 if the node or `--ping` failed, 2 for invalid usage,
settings, tokens or certificates.
"""

import argparse
import importlib.util
import logging
import os
import sys
from collections.abc import Callable, Sequence
from typing import Final

import uvloop
from msgspec.structs import replace

from coordinator import __version__
from coordinator.command import cert, dev, init, token
from coordinator.command.healthcheck import is_alive
from coordinator.config.environment import misspelled_variables
from coordinator.config.reachability import check_addresses
from coordinator.config.settings import LogLevel, Settings, SettingsError, load_settings
from coordinator.logs import set_up_logs
from coordinator.process import StartOptions, run
from coordinator.validation import validate
from shard_coordinator._support.extras import install_advice
from shard_coordinator._support.parsing.values import (
    normalize_choice,
)

log = logging.getLogger("coordinator.process")

_DESCRIPTION: Final = """Run a Shard Coordinator node.

commands:
  dev        run one local node, without a settings file
  demo       run a cluster through balancing, a drain and crashes
  init       write the settings, certificates and tokens of a new cluster
  cert       renew or issue certificates in the folder that init wrote
  token new  create an API token
"""


def _demo(argv: Sequence[str]) -> int:
    if importlib.util.find_spec("rich") is None:
        sys.stderr.write(f"shard-coordinator: the demo {install_advice('cli')}\n")
        return 2
    from coordinator.demo import command  # noqa: PLC0415 - needs the `cli` extra

    return command.main(argv)


_COMMANDS: Final[dict[str, Callable[[Sequence[str]], int]]] = {
    "cert": cert.main,
    "demo": _demo,
    "dev": dev.main,
    "init": init.main,
    "token": token.main,
}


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
        choices=[level.value for level in LogLevel],
        help="override log.level, including after a reload (SIGHUP)",
    )
    parser.add_argument("--version", action="version", version=f"%(prog)s {__version__}")
    return parser


def main() -> None:
    """Parse the arguments, then run a node or a one-off command."""
    if len(sys.argv) == 1:
        _parser().print_help(sys.stderr)
        sys.exit(2)
    if sys.argv[1] in _COMMANDS:
        sys.exit(_COMMANDS[sys.argv[1]](sys.argv[2:]))
    arguments = _parser().parse_args()

    def load() -> Settings:
        settings = load_settings(arguments.config, os.environ)
        if arguments.log_level is None:
            return settings
        level = LogLevel(arguments.log_level)
        return replace(settings, log=replace(settings.log, level=level))

    try:
        settings = load()
    except SettingsError as error:
        _warn_about_variables()
        for message in error.errors:
            sys.stderr.write(f"{arguments.config}: {message}\n")
        sys.exit(2)
    set_up_logs(settings.log.level, settings.log.format)
    _warn_about_variables()
    if arguments.check:
        sys.exit(_check(settings))
    if arguments.ping:
        sys.exit(0 if is_alive(settings) else 1)
    options = StartOptions(
        settings=settings,
        load=load,
        bootstrap=arguments.bootstrap,
        former_id=arguments.force_new_cluster,
    )
    sys.exit(uvloop.run(run(options)))


def _warn_about_variables() -> None:
    for name, correct in misspelled_variables(os.environ).items():
        log.warning("variable_ignored name=%s rename_to=%s", name, correct)


def _check(settings: Settings) -> int:
    """Print what is wrong with the files and addresses in the settings. Return the exit status."""
    findings, problems = validate(settings), check_addresses(settings)
    errors = [*findings.errors, *(one.text for one in problems if one.is_error)]
    warnings = [*findings.warnings, *(one.text for one in problems if not one.is_error)]
    for message in (*errors, *(f"warning: {text}" for text in warnings)):
        sys.stderr.write(f"shard-coordinator: {message}\n")
    return 2 if errors else 0


if __name__ == "__main__":
    main()
